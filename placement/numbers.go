package placement

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// A node with a certificate comes with its number: the certificate names it. People make certificates for n1 to n5 in
// advance and start the nodes in any order, so a number above the counter may be taken before those between. These are kept
// as unused until their nodes come. Every other number below the counter was given out once and is never taken again: the
// node that had it may still have replicas somewhere.

// maxNumber bounds the numbers that a node may bring.
const maxNumber = math.MaxUint32

// NumberError says that a node cannot have the number that it asks for. It wraps ErrStale.
type NumberError struct {
	Node base.StoreID
	At   string       // where the node is, or was; empty: not known
	Next base.StoreID // the next one that nobody has had, and that no certificate was made for as far as is known
}

// Error names the command that makes the next certificate.
func (e *NumberError) Error() string {
	at := ""
	if e.At != "" {
		at = " at " + e.At
	}
	return fmt.Sprintf("%s is or was another member of the cluster%s, and node ids are never reused: "+
		"create a certificate for the next free id with `shardctl certs node %d`, and start the node with it", e.Node, at, e.Next)
}

// Unwrap returns ErrStale.
func (e *NumberError) Unwrap() error { return ErrStale }

// JoinAs is Join for a node that brings its number, n.ID. A *NumberError says that it cannot have it.
func (d *Directory) JoinAs(ctx context.Context, nonce []byte, n Node, supported clusterversion.Range) (base.StoreID, error) {
	if n.ID == 0 || n.ID > maxNumber {
		return 0, fmt.Errorf("cannot join as node %d: the id must be 1 to %d: %w", uint64(n.ID), uint64(maxNumber), ErrInvalid)
	}
	return d.join(ctx, nonce, n, d.versionCondition(ctx, n.Address, supported), func() (base.StoreID, []wire.Sub, error) {
		steps, err := d.claim(ctx, &n)
		return n.ID, steps, err
	})
}

// claim returns the steps that give a node its number, and the conditions under which that is right.
func (d *Directory) claim(ctx context.Context, n *Node) ([]wire.Sub, error) {
	v, ver, err := d.kv.Get(ctx, counterKey(NodeIDs))
	if err != nil {
		return nil, err
	}
	next, err := decodeNumber("counter", v)
	if err != nil {
		return nil, err
	}
	unused, unusedVer, err := d.unusedNumbers(ctx)
	if err != nil {
		return nil, err
	}
	used := &NumberError{Node: n.ID, Next: base.StoreID(next)}
	before, oldVer, err := getRecord(ctx, d.kv, NodeKey(n.ID), DecodeNode)
	if err != nil {
		return nil, err
	}
	steps := []wire.Sub{checkVersion(NodeKey(n.ID), oldVer)}
	if oldVer != 0 {
		// It may be the same node: one that has ended between the response and its first report. Nobody else has its address.
		_, marked, err := d.kv.Get(ctx, commissionKey(n.ID))
		if err != nil {
			return nil, err
		}
		if before.Incarnation != 0 || before.Address != n.Address || marked != 0 {
			used.At = before.Address
			return nil, used
		}
		return append(steps, checkVersion(commissionKey(n.ID), 0)), nil
	}
	if uint64(n.ID) >= next {
		if uint64(n.ID) > next {
			unused = append(unused, numbers{base.StoreID(next), n.ID})
		}
		steps = append(steps, checkVersion(counterKey(NodeIDs), ver),
			wire.Sub{Code: wire.OpPut, Key: counterKey(NodeIDs), Value: appendNumber(nil, uint64(n.ID)+1)})
	} else {
		i := slices.IndexFunc(unused, func(r numbers) bool { return r.from <= n.ID && n.ID < r.to })
		if i < 0 {
			return nil, used
		}
		unused = slices.Replace(unused, i, i+1, unused[i].without(n.ID)...)
	}
	return append(steps, checkVersion(unusedKey(), unusedVer),
		wire.Sub{Code: wire.OpPut, Key: unusedKey(), Value: appendNumbers(nil, unused)}), nil
}

// numbers are those from from on, below to.
type numbers struct{ from, to base.StoreID }

// without returns what is left of the range.
func (r numbers) without(id base.StoreID) (left []numbers) {
	for _, part := range []numbers{{r.from, id}, {id + 1, r.to}} {
		if part.from < part.to {
			left = append(left, part)
		}
	}
	return left
}

// unusedNumbers returns the numbers below the counter that nobody has had, in order.
func (d *Directory) unusedNumbers(ctx context.Context) ([]numbers, uint64, error) {
	return getRecord(ctx, d.kv, unusedKey(), decodeNumbers)
}

// appendNumbers encodes: u8 version | u32 ranges | ranges x { u64 first | u64 behind the last }.
func appendNumbers(buf []byte, all []numbers) []byte {
	buf = binary.BigEndian.AppendUint32(append(buf, recordVersion), uint32(len(all)))
	for _, r := range all {
		buf = binary.BigEndian.AppendUint64(buf, uint64(r.from))
		buf = binary.BigEndian.AppendUint64(buf, uint64(r.to))
	}
	return buf
}

func decodeNumbers(b []byte) ([]numbers, error) {
	r := newReader("unused node ids", b)
	var all []numbers
	for i := r.u32(); i > 0 && r.Err == nil; i-- {
		all = append(all, numbers{base.StoreID(r.u64()), base.StoreID(r.u64())})
	}
	if err := r.end(); err != nil {
		return nil, err
	}
	for i, n := range all {
		if n.from == 0 || n.from >= n.to || i > 0 && n.from <= all[i-1].to {
			return nil, fmt.Errorf("unused node ids: invalid range n%d to n%d at position %d: %w", n.from, n.to, i, base.ErrCorrupt)
		}
	}
	return all, nil
}

// NewNumberedBootstrap returns the record of a new cluster. A node keeps the id that it brings, and those with ID 0 get the lowest
// that are left. Errors wrap ErrInvalid.
func NewNumberedBootstrap(c Cluster, nodes []Node, splits [][]byte) (*Bootstrap, error) {
	taken := map[base.StoreID]string{}
	for _, n := range nodes {
		switch other, twice := taken[n.ID]; {
		case n.ID == 0:
			continue
		case n.ID > maxNumber:
			return nil, fmt.Errorf("node id %d is above the limit of %d: %w", uint64(n.ID), uint64(maxNumber), ErrInvalid)
		case twice:
			return nil, fmt.Errorf("%s and %s both have the certificate of %s, but each node needs its own certificate: %w",
				other, n.Address, n.ID, ErrInvalid)
		}
		taken[n.ID] = n.Address
	}
	f, err := newBootstrap(c, nodes, splits)
	if err != nil {
		return nil, err
	}
	next := base.StoreID(1)
	for i := range f.Nodes {
		id := nodes[i].ID
		for ; id == 0; next++ {
			if _, ok := taken[next]; !ok {
				id = next
			}
		}
		f.Nodes[i].ID = id
	}
	return f, nil
}

// numbering returns the first number that comes after those of the first nodes, and the numbers between them.
func (f *Bootstrap) numbering() (next base.StoreID, unused []numbers) {
	next = 1
	for _, n := range slices.SortedFunc(slices.Values(f.Nodes), func(a, b Node) int { return cmp.Compare(a.ID, b.ID) }) {
		if n.ID > next {
			unused = append(unused, numbers{next, n.ID})
		}
		next = n.ID + 1
	}
	return next, unused
}
