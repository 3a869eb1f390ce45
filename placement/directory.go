package placement

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// Row is one row of the meta shard. Key is a routing key. Version is the version of the last write.
type Row struct {
	Key, Value []byte
	Version    uint64
}

// KV gives linearizable access to the meta shard from any node.
type KV interface {
	// Get returns version 0 if the key is absent.
	Get(ctx context.Context, key []byte) (value []byte, version uint64, err error)
	// Scan returns up to limit rows of [lo, hi), and fewer only if there are no more. limit 0 means all.
	Scan(ctx context.Context, lo, hi []byte, limit int, reverse bool) ([]Row, error)
	// Apply runs the steps atomically. ErrConflict means that a condition did not hold and nothing was written. After
	// any other error the steps may or may not have taken effect.
	Apply(ctx context.Context, steps []wire.Sub) error
}

// ErrConflict is what KV.Apply returns when a condition of the steps does not hold.
var ErrConflict = errors.New("the record was changed concurrently")

// ErrStale marks an update that is older than what the directory holds.
var ErrStale = errors.New("superseded by newer state in the meta shard")

// ErrNotFound marks a record that the directory does not have.
var ErrNotFound = errors.New("not found in the meta shard")

// maxConflicts limits the retries of one update. Each lost race means that another writer has succeeded.
const maxConflicts = 64

// Directory gives typed access to the contents of the meta shard. It is safe for concurrent use, and any number of
// directories may work on one meta shard.
type Directory struct {
	kv KV

	ids struct {
		sync.Mutex
		free map[IDKind]idRange
	}
}

// NewDirectory returns a directory over kv.
func NewDirectory(kv KV) *Directory {
	d := &Directory{kv: kv}
	d.ids.free = make(map[IDKind]idRange)
	return d
}

// Cluster returns the cluster's record.
func (d *Directory) Cluster(ctx context.Context) (Cluster, error) {
	c, ver, err := readRecord(ctx, d.kv, "cluster record", ClusterKey(), DecodeCluster)
	if err == nil && ver == 0 {
		err = fmt.Errorf("cluster record: %w", ErrNotFound)
	}
	return c, err
}

// Bootstrap returns the bootstrap record, or nil if all first nodes and shards exist.
func (d *Directory) Bootstrap(ctx context.Context) (*Bootstrap, error) {
	f, _, err := readRecord(ctx, d.kv, "bootstrap record", BootstrapKey(), DecodeBootstrap)
	return f, err
}

// FinishBootstrap removes the bootstrap record, once every first node and shard exists. It also records that this new cluster
// spreads by region. Repeating it is harmless.
func (d *Directory) FinishBootstrap(ctx context.Context) error {
	steps := []wire.Sub{
		{Code: wire.OpDelete, Key: BootstrapKey()},
		{Code: wire.OpPut, Key: tagKey(tagByRegion), Value: appendNumber(nil, 1)},
	}
	if err := d.kv.Apply(ctx, steps); err != nil {
		return fmt.Errorf("remove bootstrap record: %w", err)
	}
	return nil
}

// Nodes returns all node records in the order of their ids.
func (d *Directory) Nodes(ctx context.Context) ([]Node, error) {
	lo, hi := tagSpan(tagNode)
	rows, err := d.kv.Scan(ctx, lo, hi, 0, false)
	if err != nil {
		return nil, fmt.Errorf("read node records: %w", err)
	}
	return decodeRows(rows, DecodeNode)
}

// Node returns the record of one node, or ErrNotFound.
func (d *Directory) Node(ctx context.Context, id base.StoreID) (Node, error) {
	n, _, err := d.node(ctx, id)
	return n, err
}

// RegisterNode updates the record of a known node. It writes only if something has changed. ErrStale means that a
// later incarnation has registered, ErrNotFound that the id was never given out.
func (d *Directory) RegisterNode(ctx context.Context, n Node) error {
	if err := n.Validate(); err != nil {
		return fmt.Errorf("register: %w: %w", err, ErrInvalid)
	}
	key := NodeKey(n.ID)
	return d.retry(ctx, "register "+n.ID.String(), func() ([]wire.Sub, error) {
		old, ver, err := d.node(ctx, n.ID)
		if err != nil {
			return nil, err
		}
		if n.Incarnation < old.Incarnation {
			return nil, fmt.Errorf("the node has incarnation %d, but incarnation %d is already registered: %w",
				n.Incarnation, old.Incarnation, ErrStale)
		}
		if n.Equal(&old) {
			return nil, nil
		}
		return replace(key, ver, n.Append(nil)), nil
	})
}

// Join gives a new node an id and a record. The same nonce always gets the same id, so a node may repeat the call
// until it gets a response. The nonce has 8 to 64 random bytes.
//
// ErrInvalid means that the node does not support the cluster's version. If the version rises at the same time, either the node
// sees the new version here, or the writer of the version sees the node.
func (d *Directory) Join(ctx context.Context, nonce []byte, n Node, supported clusterversion.Range) (base.StoreID, error) {
	return d.join(ctx, nonce, n, d.versionCondition(ctx, n.Address, supported), d.nextNumber(ctx))
}

// nextNumber gives a node the next id.
func (d *Directory) nextNumber(ctx context.Context) func() (base.StoreID, []wire.Sub, error) {
	return func() (base.StoreID, []wire.Sub, error) {
		id, err := d.AllocIDs(ctx, NodeIDs, 1)
		return base.StoreID(id), []wire.Sub{checkVersion(NodeKey(base.StoreID(id)), 0)}, err
	}
}

// join is Join with further conditions, and with the steps that give the node its id. Both are asked for again for each
// attempt.
func (d *Directory) join(ctx context.Context, nonce []byte, n Node, conditions func() ([]wire.Sub, error),
	number func() (base.StoreID, []wire.Sub, error)) (base.StoreID, error) {
	if len(nonce) < 8 || len(nonce) > 64 {
		return 0, fmt.Errorf("the join nonce has %d bytes, but must have 8 to 64: %w", len(nonce), ErrInvalid)
	}
	if err := n.Validate(); err != nil {
		return 0, fmt.Errorf("join: %w: %w", err, ErrInvalid)
	}
	key := nonceKey(nonce)
	var id base.StoreID
	err := d.retry(ctx, "join", func() ([]wire.Sub, error) {
		known, ver, err := d.number(ctx, "nonce record", key)
		if err != nil || ver != 0 {
			id = base.StoreID(known)
			return nil, err
		}
		steps, err := conditions()
		if err != nil {
			return nil, err
		}
		given, claim, err := number()
		if err != nil {
			return nil, err
		}
		id = given
		n.ID, n.Incarnation = id, 0
		return append(append(steps, claim...),
			checkVersion(key, 0),
			wire.Sub{Code: wire.OpPut, Key: key, Value: appendNumber(nil, uint64(id))},
			wire.Sub{Code: wire.OpPut, Key: NodeKey(id), Value: n.Append(nil)},
		), nil
	})
	if err != nil {
		return 0, err
	}
	return id, nil
}

// retry calls plan and applies its steps until all conditions hold. No steps mean that there is nothing to do.
func (d *Directory) retry(ctx context.Context, what string, plan func() ([]wire.Sub, error)) error {
	for range maxConflicts {
		steps, err := plan()
		if err == nil && len(steps) > 0 {
			err = d.kv.Apply(ctx, steps)
		}
		if err == nil {
			return nil
		}
		if !errors.Is(err, ErrConflict) {
			return fmt.Errorf("%s: %w", what, err)
		}
	}
	return fmt.Errorf("%s: gave up after %d conflicts in a row: %w", what, maxConflicts, ErrConflict)
}

// checkVersion returns the condition that a key still has the version that was read. 0 stands for an absent key.
func checkVersion(key []byte, version uint64) wire.Sub {
	if version == 0 {
		return wire.Sub{Code: wire.OpCheckAbsent, Key: key}
	}
	return wire.Sub{Code: wire.OpCheckVersion, Key: key, Arg: version}
}

// replace returns the steps that write a value if the key still has the version that was read.
func replace(key []byte, version uint64, value []byte) []wire.Sub {
	return []wire.Sub{checkVersion(key, version), {Code: wire.OpPut, Key: key, Value: value}}
}

// IDKind names a sequence of ids. The numbers are part of the key format.
type IDKind byte

// Sequences.
const (
	ShardIDs IDKind = 1
	NodeIDs  IDKind = 2
	JobIDs   IDKind = 3
)

// String returns the word used in errors.
func (k IDKind) String() string {
	switch k {
	case ShardIDs:
		return "shard ids"
	case NodeIDs:
		return "node ids"
	case JobIDs:
		return "job ids"
	}
	return fmt.Sprintf("ids(%d)", byte(k))
}

// reserve returns how many ids of a kind one write takes in advance. People read the ids of nodes and jobs, so these
// have no gaps.
func (k IDKind) reserve() uint64 {
	if k == ShardIDs {
		return 64
	}
	return 1
}

type idRange struct{ next, end uint64 }

// AllocIDs returns the first of n consecutive new ids. No id is ever given out twice: the counter is raised,
// conditionally on its version, before an id below it is used. A crash, a change of the meta leader or a write with an
// unknown result can only leave ids unused.
func (d *Directory) AllocIDs(ctx context.Context, kind IDKind, n int) (first uint64, err error) {
	if n < 1 || n > 1<<20 {
		return 0, fmt.Errorf("cannot allocate %d %s: the count must be 1 to %d: %w", n, kind, 1<<20, ErrInvalid)
	}
	want := uint64(n)
	if first, ok := d.takeIDs(kind, want); ok {
		return first, nil
	}
	key, got := counterKey(kind), idRange{}
	err = d.retry(ctx, "allocate "+kind.String(), func() ([]wire.Sub, error) {
		next, ver, err := d.number(ctx, "counter", key)
		switch {
		case err != nil:
			return nil, err
		case ver == 0 && kind != JobIDs:
			return nil, fmt.Errorf("counter: %w", ErrNotFound)
		case ver == 0: // the first contents of the meta shard have no counter of jobs
			next = 1
		}
		take := max(want, kind.reserve())
		if next > math.MaxUint64-take {
			return nil, fmt.Errorf("the id counter is exhausted at %d", next)
		}
		got = idRange{next, next + take}
		return replace(key, ver, appendNumber(nil, got.end)), nil
	})
	if err != nil {
		return 0, err
	}
	first, got.next = got.next, got.next+want
	d.keepIDs(kind, got)
	return first, nil
}

func (d *Directory) takeIDs(kind IDKind, n uint64) (uint64, bool) {
	d.ids.Lock()
	defer d.ids.Unlock()
	r := d.ids.free[kind]
	if r.end-r.next < n {
		return 0, false
	}
	d.ids.free[kind] = idRange{r.next + n, r.end}
	return r.next, true
}

// keepIDs keeps the rest of a reservation for later calls. If there is another rest, the larger one is kept, and the
// ids of the smaller one are never used.
func (d *Directory) keepIDs(kind IDKind, r idRange) {
	d.ids.Lock()
	defer d.ids.Unlock()
	if old := d.ids.free[kind]; r.end-r.next > old.end-old.next {
		d.ids.free[kind] = r
	}
}

// getRecord reads and decodes a record, and returns its version. A missing record has the zero value and version 0.
func getRecord[T any](ctx context.Context, kv KV, key []byte, decode func([]byte) (T, error)) (rec T, ver uint64, err error) {
	v, ver, err := kv.Get(ctx, key)
	if err != nil || ver == 0 {
		return rec, 0, err
	}
	rec, err = decode(v)
	return rec, ver, err
}

// readRecord is getRecord for callers that add no context of their own: its errors say what was being read.
func readRecord[T any](ctx context.Context, kv KV, what string, key []byte, decode func([]byte) (T, error)) (T, uint64, error) {
	rec, ver, err := getRecord(ctx, kv, key, decode)
	if err != nil && ver == 0 { // the errors of a decoder already name the record
		err = fmt.Errorf("read %s: %w", what, err)
	}
	return rec, ver, err
}

// number is getRecord for a counter or an id. what names the record in errors.
func (d *Directory) number(ctx context.Context, what string, key []byte) (n, ver uint64, err error) {
	return getRecord(ctx, d.kv, key, func(b []byte) (uint64, error) { return decodeNumber(what, b) })
}

// node is getRecord for a node's record. It returns ErrNotFound if there is none.
func (d *Directory) node(ctx context.Context, id base.StoreID) (Node, uint64, error) {
	n, ver, err := getRecord(ctx, d.kv, NodeKey(id), DecodeNode)
	if err == nil && ver == 0 {
		err = ErrNotFound
	}
	return n, ver, err
}

// recordsByNode reads all records with a tag whose keys end in a node id. what names the records in errors.
func recordsByNode[T any](ctx context.Context, kv KV, tag byte, what string,
	decode func([]byte) (T, error)) (map[base.StoreID]T, error) {
	lo, hi := tagSpan(tag)
	rows, err := kv.Scan(ctx, lo, hi, 0, false)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", what, err)
	}
	out := make(map[base.StoreID]T, len(rows))
	for _, row := range rows {
		rec, err := decode(row.Value)
		if err != nil {
			return nil, err
		}
		if len(row.Key) != len(lo)+8 {
			return nil, fmt.Errorf("read %s: the key %x has the wrong length: %w", what, row.Key, base.ErrCorrupt)
		}
		out[base.StoreID(binary.BigEndian.Uint64(row.Key[len(lo):]))] = rec
	}
	return out, nil
}

func decodeRows[T any](rows []Row, decode func([]byte) (T, error)) ([]T, error) {
	out := make([]T, 0, len(rows))
	for _, r := range rows {
		rec, err := decode(r.Value)
		if err != nil {
			return nil, err
		}
		out = append(out, rec)
	}
	return out, nil
}
