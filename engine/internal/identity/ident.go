// Package identity keeps the records that a store has about itself and about other stores: its ids and incarnation, its longest
// lease promise, the addresses of peers, fences, write counters and the access document. Reads come from memory. A change is
// durable when its method returns, except for RecordTally. The package never contacts another store.
package identity

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Records holds the store's own records in memory. A change is made in memory and committed under one lock, so that both see the
// same order. The wait for the sync happens outside the lock.
type Records struct {
	cfg Config
	mu  struct {
		sync.Mutex
		have    bool
		v       layout.Ident
		access  []byte        // the access document; never changed, only replaced
		pending chan struct{} // closed when the latest change is durable; nil if none was made
	}
}

// Config is what Records needs. A user that only reads may set just Gate.
type Config struct {
	Dir     string // for error messages
	Gate    *clusterversion.Gate
	State   *lifecycle.State
	Batches *batch.Pool
	// CommitSynced makes the batch visible, and calls done once the batch is durable.
	CommitSynced func(b *batch.Batch, done func()) error
	// CommitUnsynced makes the batch visible and does not sync.
	CommitUnsynced func(b *batch.Batch) error
}

// Load reads the records from db, and raises cfg.Gate to the cluster version that they name.
func Load(db pebble.Reader, cfg Config) (*Records, error) {
	r := &Records{cfg: cfg}
	return r, r.load(db)
}

// Pause blocks all reads and changes of the records until resume is called.
func (r *Records) Pause() (resume func()) {
	r.mu.Lock()
	return r.mu.Unlock
}

func (r *Records) load(db pebble.Reader) (err error) {
	id := &r.mu.v
	lo, hi := layout.SpanBounds(layout.SpanStore)
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return fmt.Errorf("read the store's identity: %w", storeerr.FromPebble(err))
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	for ok := it.First(); ok; ok = it.Next() {
		k := it.Key()
		v, err := it.ValueAndErr()
		if err != nil {
			return fmt.Errorf("read the store's identity: %w", storeerr.FromPebble(err))
		}
		switch {
		case string(k) == string(layout.IdentKey()):
			var fixed layout.Ident
			if fixed, err = layout.DecodeIdent(v); err == nil {
				fixed.Peers, fixed.Meta, fixed.Fences, fixed.Recovery = id.Peers, id.Meta, id.Fences, id.Recovery
				fixed.Tallies = id.Tallies
				*id, r.mu.have = fixed, true
			}
		case string(k) == string(layout.MetaKey()):
			id.Meta, err = layout.DecodeMeta(v)
		case len(k) == layout.PeerKeyLen && k[2] == layout.StorePeer:
			var p layout.PeerRecord
			if p, err = layout.DecodePeer(base.StoreID(layout.U64At(k, 3)), v); err == nil {
				id.Peers = append(id.Peers, p) // ascending: keys are in order
			}
		case len(k) == layout.PeerKeyLen && k[2] == layout.StoreFence:
			var f layout.Fence
			if f, err = layout.DecodeFence(base.StoreID(layout.U64At(k, 3)), v); err == nil {
				id.Fences = append(id.Fences, f)
			}
		case len(k) == layout.PeerKeyLen && k[2] == layout.StoreTally:
			var t layout.Tally
			if t, err = layout.DecodeTally(base.StoreID(layout.U64At(k, 3)), v); err == nil {
				id.Tallies = append(id.Tallies, t)
			}
		case string(k) == string(layout.RecoveryKey()):
			id.Recovery, err = layout.DecodeRecovery(v)
		case string(k) == string(layout.AccessKey()):
			r.mu.access, err = layout.DecodeAccess(v)
		default:
			err = fmt.Errorf("unknown key %x in the store span: %w", k, base.ErrNewer)
		}
		if err != nil {
			return err
		}
	}
	if err := it.Error(); err != nil {
		return fmt.Errorf("read the store's identity: %w", storeerr.FromPebble(err))
	}
	switch {
	case !r.mu.have && (len(id.Peers) > 0 || id.Meta != nil || len(id.Fences) > 0 || id.Recovery != nil):
		return fmt.Errorf("the store has records of peers, but no identity: %w", storeerr.ErrCorrupt)
	case id.Format > layout.NewestFormat:
		return fmt.Errorf("store ident: format %d, this binary supports up to %d: %w", id.Format, layout.NewestFormat, base.ErrNewer)
	case id.FormatMajor > uint32(layout.FormatMajor):
		return fmt.Errorf("store ident: pebble format %d, this binary supports up to %d: %w",
			id.FormatMajor, layout.FormatMajor, base.ErrNewer)
	}
	if r.mu.have {
		r.cfg.Gate.Raise(layout.VersionOf(id.Format))
	}
	return nil
}

// Ident returns a copy of the identity, or false if none has been written yet.
func (r *Records) Ident() (layout.Ident, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	id := r.mu.v
	id.Peers, id.Fences = slices.Clone(id.Peers), slices.Clone(id.Fences)
	return id, r.mu.have
}

// CheckIdent fails with an OpenError if the identity differs from the given ids. It ignores ids that are zero.
func (r *Records) CheckIdent(cluster base.ClusterID, store base.StoreID) error {
	id, ok := r.Ident()
	switch {
	case !ok:
		return nil
	case !cluster.IsZero() && cluster != id.Cluster:
		return &storeerr.OpenError{Code: storeerr.ExitOtherCluster, Dir: r.cfg.Dir,
			Err: fmt.Errorf("belongs to cluster %s, not %s", id.Cluster, cluster)}
	case store != 0 && store != id.Store:
		return &storeerr.OpenError{Code: storeerr.ExitOtherStore, Dir: r.cfg.Dir,
			Err: fmt.Errorf("belongs to store %s, not %s", id.Store, store)}
	}
	return nil
}

// WriteIdent replaces the identity, including its peers and meta descriptor.
func (r *Records) WriteIdent(id layout.Ident) error {
	if id.Cluster.IsZero() || id.Store == 0 || id.LongestPromise < 0 {
		return fmt.Errorf("write identity: invalid cluster %s, store %s or lease promise %s", id.Cluster, id.Store, id.LongestPromise)
	}
	setFormat(&id, r.cfg.Gate.Active())
	id.Peers = slices.Clone(id.Peers)
	slices.SortFunc(id.Peers, func(a, b layout.PeerRecord) int { return cmp.Compare(a.Store, b.Store) })
	for i, p := range id.Peers {
		if i > 0 && p.Store == id.Peers[i-1].Store {
			return fmt.Errorf("write identity: peer %s is listed twice", p.Store)
		}
	}
	return r.change(func(old *layout.Ident, b *batch.Writes) (bool, error) {
		for _, p := range old.Peers {
			b.DeleteLocal(layout.PeerKey(p.Store))
		}
		b.DeleteLocal(layout.MetaKey())
		b.SetRecord(layout.IdentKey(), layout.AppendIdent(nil, &id))
		for i := range id.Peers {
			if err := setPeer(b, &id.Peers[i]); err != nil {
				return false, err
			}
		}
		if id.Meta != nil {
			if err := setMeta(b, id.Meta); err != nil {
				return false, err
			}
			id.Meta = id.Meta.Clone()
		}
		id.Fences, id.Recovery, id.Tallies = old.Fences, old.Recovery, old.Tallies
		*old, r.mu.have = id, true
		return true, nil
	})
}

// RaiseIncarnation adds one to the incarnation and returns it.
func (r *Records) RaiseIncarnation() (uint64, error) {
	var inc uint64
	err := r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, errors.New("raise incarnation: the store has no identity yet")
		}
		id.Incarnation++
		setFormat(id, r.cfg.Gate.Active())
		inc = id.Incarnation
		b.SetRecord(layout.IdentKey(), layout.AppendIdent(nil, id))
		return true, nil
	})
	return inc, err
}

// RaisePromise raises the longest lease promise to d, and returns the previous one (rule V7).
func (r *Records) RaisePromise(d time.Duration) (before time.Duration, err error) {
	err = r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, errors.New("raise promise: the store has no identity yet")
		}
		if before = id.LongestPromise; d <= before {
			return false, nil
		}
		id.LongestPromise = d
		b.SetRecord(layout.IdentKey(), layout.AppendIdent(nil, id))
		return true, nil
	})
	if err != nil {
		return 0, err
	}
	return before, nil
}

// LowerPromise lowers the longest lease promise to d.
func (r *Records) LowerPromise(d time.Duration) error {
	return r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have || d < 0 || d >= id.LongestPromise {
			return false, nil
		}
		id.LongestPromise = d
		b.SetRecord(layout.IdentKey(), layout.AppendIdent(nil, id))
		return true, nil
	})
}

// RecordPeer records a store's address and incarnation, unless a higher incarnation is known. It syncs only if something changes.
func (r *Records) RecordPeer(p layout.PeerRecord) error {
	return r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, fmt.Errorf("record peer %s: the store has no identity yet", p.Store)
		}
		i, found := slices.BinarySearchFunc(id.Peers, p.Store,
			func(r layout.PeerRecord, s base.StoreID) int { return cmp.Compare(r.Store, s) })
		if found && (id.Peers[i] == p || id.Peers[i].Incarnation > p.Incarnation) {
			return false, nil
		}
		if err := setPeer(b, &p); err != nil {
			return false, err
		}
		if found {
			id.Peers[i] = p
		} else {
			id.Peers = slices.Insert(id.Peers, i, p)
		}
		return true, nil
	})
}

// RecordMeta remembers the meta shard's descriptor if it is newer than the known one. It returns when durable.
func (r *Records) RecordMeta(d *base.Descriptor) error {
	return r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, errors.New("record meta descriptor: the store has no identity yet")
		}
		if id.Meta != nil && !d.Epoch.Newer(id.Meta.Epoch) {
			return false, nil
		}
		if err := setMeta(b, d); err != nil {
			return false, err
		}
		id.Meta = d.Clone()
		return true, nil
	})
}

// RaiseFormat records that the cluster has reached version v, and returns when that is durable.
func (r *Records) RaiseFormat(v clusterversion.Version) error {
	return r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have || id.Format >= layout.FormatOf(v) {
			return false, nil
		}
		setFormat(id, v)
		b.SetRecord(layout.IdentKey(), layout.AppendIdent(nil, id))
		return true, nil
	})
}

func setFormat(id *layout.Ident, v clusterversion.Version) {
	id.Format, id.FormatMajor = layout.FormatOf(v), uint32(layout.PebbleFormat(v))
}

// change calls do under the lock, commits its writes, and waits until they are durable. If do changes nothing, change still waits
// for the previous change, because the caller may depend on it.
func (r *Records) change(do func(id *layout.Ident, b *batch.Writes) (changed bool, err error)) error {
	b := r.cfg.Batches.Get()
	r.mu.Lock()
	changed, err := do(&r.mu.v, batch.Raw(b))
	if err == nil && changed {
		done := make(chan struct{})
		if err = r.cfg.CommitSynced(b, func() { close(done) }); err == nil {
			r.mu.pending = done
		}
	}
	pending := r.mu.pending
	r.mu.Unlock()
	if err != nil {
		return err
	}
	if pending != nil {
		select {
		case <-pending:
		case <-r.cfg.State.Failed():
			return r.cfg.State.StopErr()
		}
	}
	b.Close()
	return nil
}

func setPeer(b *batch.Writes, p *layout.PeerRecord) error {
	if p.Store == 0 || len(p.Addr) > layout.MaxAddrLen {
		return fmt.Errorf("record peer %s: the store id is 0, or the address is longer than %d bytes", p.Store, layout.MaxAddrLen)
	}
	b.SetRecord(layout.PeerKey(p.Store), layout.AppendPeer(nil, p))
	return nil
}

func setMeta(b *batch.Writes, d *base.Descriptor) error {
	if err := d.Validate(); err != nil {
		return fmt.Errorf("record meta descriptor: %w", err)
	}
	b.SetRecord(layout.MetaKey(), layout.AppendMeta(nil, d))
	return nil
}
