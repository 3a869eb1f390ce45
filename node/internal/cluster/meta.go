package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
)

// localReplicas is what Meta asks the store about its replica of the meta shard.
type localReplicas interface {
	Descriptor(base.ShardID) (*base.Descriptor, bool)
	Leader(base.ShardID) (leader base.StoreID, term uint64, known bool)
}

// MetaConfig holds the dependencies of [Meta].
type MetaConfig struct {
	Peers  *Peers
	Store  localReplicas
	Engine *engine.Engine
	// EnterTerm is called before this node serves an RPC as the meta leader, with its Raft term.
	EnterTerm func(term uint64)
}

// Meta tracks the replicas and the leader of the meta shard.
//
// The replicas of the meta shard move like any others, so a node's copy of the descriptor may be stale. The node learns
// newer descriptors from its own replica and from the responses to its reports, and keeps the newest on disk. If all the
// replicas that it knows have moved while it was down, it asks other nodes in its address book (see Candidates).
type Meta struct {
	cfg   MetaConfig
	self  base.StoreID
	known atomic.Pointer[base.Descriptor] // the newest descriptor on disk
	hint  atomic.Uint64
}

// NewMeta returns a Meta that starts from the descriptor on disk.
func NewMeta(cfg MetaConfig) *Meta {
	s := &Meta{cfg: cfg, self: cfg.Peers.Self.Store}
	id, _ := cfg.Engine.Ident()
	s.known.Store(id.Meta)
	return s
}

// Hint returns the node that last claimed to lead the meta shard, or 0. A node without a replica relies on the hint.
func (s *Meta) Hint() base.StoreID { return base.StoreID(s.hint.Load()) }

// SetHint records that a node claims to lead the meta shard.
func (s *Meta) SetHint(id base.StoreID) { s.hint.Store(uint64(id)) }

// DropHint clears the hint if it names id.
func (s *Meta) DropHint(id base.StoreID) { s.hint.CompareAndSwap(uint64(id), 0) }

// Desc returns the newest descriptor of the meta shard that this node knows.
func (s *Meta) Desc() *base.Descriptor {
	known := s.known.Load()
	if d, ok := s.cfg.Store.Descriptor(base.MetaShard); ok && d != nil && d.Epoch.Newer(known.Epoch) {
		return d
	}
	return known
}

// Learn records a descriptor of the meta shard if it is newer than the known descriptor. Learn syncs to disk, so a worker
// of the store must never call it.
func (s *Meta) Learn(d *base.Descriptor) {
	if d == nil || d.Shard != base.MetaShard || len(d.Replicas) == 0 {
		return
	}
	for {
		old := s.known.Load()
		if !d.Epoch.Newer(old.Epoch) {
			return
		}
		if s.known.CompareAndSwap(old, d) {
			break
		}
	}
	if err := s.cfg.Engine.RecordMeta(d); err != nil {
		s.cfg.Peers.Logger.Warn("cannot record the meta shard's descriptor", "descriptor", d.String(), "err", err)
		return
	}
	s.cfg.Peers.Logger.Debug("meta shard moved", "descriptor", d.String())
}

// IsHere reports whether this node has an initialized replica of the meta shard.
func (s *Meta) IsHere() bool {
	d, ok := s.cfg.Store.Descriptor(base.MetaShard)
	return ok && d != nil
}

// Leader returns the presumed leader of the meta shard, or 0.
func (s *Meta) Leader() base.StoreID {
	if s.IsHere() {
		if lead, _, ok := s.cfg.Store.Leader(base.MetaShard); ok && lead != 0 {
			return lead
		}
		// A current replica will see the next election. A replica that was removed without noticing never will, so it uses the hint.
		if _, listed := s.Desc().ReplicaOn(s.self); listed {
			return 0
		}
	}
	return s.Hint()
}

// Leads reports whether this node leads the meta shard, and in which term.
func (s *Meta) Leads() (term uint64, ok bool) {
	lead, term, ok := s.cfg.Store.Leader(base.MetaShard)
	return term, ok && lead == s.self
}

// Candidates lists the nodes to ask when the meta leader is unknown: first the known replicas, then the neighbours, then one more node
// that differs from call to call, then the addresses of --join. Several nodes may have the same address, and any of them may be the
// one that runs.
func (s *Meta) Candidates() []NodeAddr {
	ps := s.cfg.Peers
	book := ps.Book.All()
	book[s.self] = ps.Self.Addr
	var out []NodeAddr
	add := func(p NodeAddr) {
		covers := func(listed NodeAddr) bool { return listed.Addr == p.Addr && (p.ID == 0 || p.ID == listed.ID) }
		if p.Addr != "" && !slices.ContainsFunc(out, covers) {
			out = append(out, p)
		}
	}
	for _, r := range s.Desc().Replicas {
		add(NodeAddr{r.Store, book[r.Store]})
	}
	for _, id := range slices.Sorted(maps.Keys(ps.Neighbours())) {
		add(NodeAddr{id, book[id]})
	}
	delete(book, s.self)
	for _, listed := range out {
		delete(book, listed.ID)
	}
	for id, addr := range book { // in random order
		add(NodeAddr{id, addr})
		break
	}
	for _, a := range ps.Join {
		if a != ps.Self.Addr {
			add(NodeAddr{0, a})
		}
	}
	if len(out) == 0 {
		out = append(out, NodeAddr{s.self, ps.Self.Addr})
	}
	return out
}

// MetaKV implements placement.KV. It reaches the meta shard through the router, so it works on every node.
type MetaKV struct{ Router *router.Router }

// Get implements placement.KV.
func (kv MetaKV) Get(ctx context.Context, key []byte) ([]byte, uint64, error) {
	resp, err := kv.Router.Do(ctx, wire.Op{Code: wire.OpGet, Key: key})
	if err != nil || resp.Code == wire.NotFound {
		return nil, 0, err
	}
	return resp.Payload, resp.Arg, nil
}

// Scan implements placement.KV.
func (kv MetaKV) Scan(ctx context.Context, lo, hi []byte, limit int, reverse bool) ([]placement.Row, error) {
	var out []placement.Row
	for row, err := range kv.Router.Scan(ctx, lo, hi, router.ScanOptions{Limit: limit, Reverse: reverse}) {
		if err != nil {
			return nil, err
		}
		out = append(out, placement.Row{Key: row.Key, Value: row.Value, Version: row.Version})
	}
	return out, nil
}

// Apply implements placement.KV.
func (kv MetaKV) Apply(ctx context.Context, steps []wire.Sub) error {
	var value []byte
	for i := range steps {
		value = steps[i].Append(value)
	}
	if len(value) > base.MaxBatchSize {
		return fmt.Errorf("update of %d bytes exceeds the limit of %d: %w", len(value), base.MaxBatchSize, placement.ErrInvalid)
	}
	resp, err := kv.Router.Do(ctx, wire.Op{Code: wire.OpBatch, Key: steps[0].Key, Value: value})
	switch {
	case err != nil:
		return err
	case resp.Code == wire.ConditionFailed:
		return placement.ErrConflict
	case resp.Code != wire.OK:
		return errors.New("update of the meta shard: " + resp.Code.String())
	}
	return nil
}
