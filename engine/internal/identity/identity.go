// Package identity keeps the records that a store has about itself and about other stores: its ids and incarnation, its longest
// lease promise, the addresses of peers, fences, write counters, the access document and the ceiling. Reads come from memory. A
// change is durable when its method returns, except for RecordTally and RaiseCeiling. The package never contacts another store.
package identity

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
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
// same order. The waits for room in the write-ahead log and for the sync happen outside the lock, so they delay no reader.
type Records struct {
	recording atomic.Pointer[layout.Recording] // read by every apply
	ceiling   atomic.Uint64                    // the highest that is durable

	cfg Config
	mu  struct {
		sync.Mutex
		have    bool
		v       layout.Ident
		access  []byte        // the access document; never changed, only replaced
		ceiling uint64        // the highest that was written
		pending chan struct{} // closed when the latest change is durable; nil if none was made
	}
}

// Config is what Records needs. A user that only reads may set just Gate.
type Config struct {
	Gate    *clusterversion.Gate
	State   *lifecycle.State
	Batches *batch.Pool
	// AwaitRoom blocks while the write-ahead log is full.
	AwaitRoom func()
	// CommitSynced makes the batch visible, and calls done once the batch is durable.
	CommitSynced func(b *batch.Batch, done func()) error
	// CommitUnsynced makes the batch visible and does not sync.
	CommitUnsynced func(b *batch.Batch) error
}

// Load reads the records from db, and raises cfg.Gate to the cluster version that they name.
func Load(db pebble.Reader, cfg Config) (*Records, error) {
	r := &Records{cfg: cfg}
	lo, hi := layout.SpanBounds(layout.SpanStore)
	if err := layout.Each(db, lo, hi, r.loadRecord); err != nil {
		return nil, fmt.Errorf("read the store's identity: %w", err)
	}
	id := &r.mu.v
	switch {
	case !r.mu.have && (len(id.Peers) > 0 || id.Meta != nil || len(id.Fences) > 0 || id.Recovery != nil):
		return nil, fmt.Errorf("the store has records of peers, but no identity: %w", storeerr.ErrCorrupt)
	case id.Format > layout.NewestFormat:
		return nil, fmt.Errorf("store ident: format %d, this binary supports up to %d: %w", id.Format, layout.NewestFormat, base.ErrNewer)
	case id.FormatMajor > uint32(layout.FormatMajor):
		return nil, fmt.Errorf("store ident: pebble format %d, this binary supports up to %d: %w",
			id.FormatMajor, layout.FormatMajor, base.ErrNewer)
	}
	if r.mu.have {
		r.cfg.Gate.Raise(layout.VersionOf(id.Format))
	}
	return r, nil
}

// Pause blocks all reads and changes of the records until resume is called.
func (r *Records) Pause() (resume func()) {
	r.mu.Lock()
	return r.mu.Unlock
}

// loadRecord adds one stored record to the state in memory.
func (r *Records) loadRecord(k, v []byte) (err error) {
	id := &r.mu.v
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
	case string(k) == string(layout.CeilingKey()):
		r.mu.ceiling, err = layout.DecodeCeiling(v)
		r.ceiling.Store(r.mu.ceiling)
	case string(k) == string(layout.RecordingKey()):
		var recording *layout.Recording
		recording, err = layout.DecodeRecording(v)
		r.recording.Store(recording)
	default:
		err = fmt.Errorf("unknown key %x in the store span: %w", k, base.ErrNewer)
	}
	return err
}

// Ident returns a copy of the identity, or false if none has been written yet.
func (r *Records) Ident() (layout.Ident, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	id := r.mu.v
	id.Peers, id.Fences = slices.Clone(id.Peers), slices.Clone(id.Fences)
	return id, r.mu.have
}

// WriteIdent replaces the identity, including its peers and meta descriptor. It also records an access document, unless that is empty.
func (r *Records) WriteIdent(id layout.Ident, access []byte) error {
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
		b.SetRecord(layout.IdentKey(), layout.EncodeIdent(&id))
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
		if len(access) > 0 {
			b.SetRecord(layout.AccessKey(), layout.EncodeAccess(access))
			r.mu.access = slices.Clone(access)
		}
		id.Fences, id.Recovery, id.Tallies = old.Fences, old.Recovery, old.Tallies
		*old, r.mu.have = id, true
		return true, nil
	})
}

// RaiseIncarnation adds one to the incarnation and returns it.
func (r *Records) RaiseIncarnation() (uint64, error) {
	var inc uint64
	err := r.update("raise incarnation", func(id *layout.Ident, b *batch.Writes) (bool, error) {
		id.Incarnation++
		setFormat(id, r.cfg.Gate.Active())
		inc = id.Incarnation
		b.SetRecord(layout.IdentKey(), layout.EncodeIdent(id))
		return true, nil
	})
	return inc, err
}

// RaisePromise raises the longest lease promise to d, and returns the previous one (rule V7).
func (r *Records) RaisePromise(d time.Duration) (before time.Duration, err error) {
	err = r.update("raise the longest lease support period", func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if before = id.LongestPromise; d <= before {
			return false, nil
		}
		id.LongestPromise = d
		b.SetRecord(layout.IdentKey(), layout.EncodeIdent(id))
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
		b.SetRecord(layout.IdentKey(), layout.EncodeIdent(id))
		return true, nil
	})
}

// RecordPeer records a store's address and incarnation, unless a higher incarnation is known. It syncs only if something changes.
func (r *Records) RecordPeer(p layout.PeerRecord) error {
	return r.update("record peer", func(id *layout.Ident, b *batch.Writes) (bool, error) {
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
	return r.update("record meta descriptor", func(id *layout.Ident, b *batch.Writes) (bool, error) {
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
		b.SetRecord(layout.IdentKey(), layout.EncodeIdent(id))
		return true, nil
	})
}

func setFormat(id *layout.Ident, v clusterversion.Version) {
	id.Format, id.FormatMajor = layout.FormatOf(v), uint32(layout.PebbleFormat(v))
}

// update is change for a store that must have an identity already. op names the operation in the error.
func (r *Records) update(op string, do func(id *layout.Ident, b *batch.Writes) (changed bool, err error)) error {
	return r.change(func(id *layout.Ident, b *batch.Writes) (bool, error) {
		if !r.mu.have {
			return false, fmt.Errorf("%s: the store has no identity yet", op)
		}
		return do(id, b)
	})
}

// change calls do under the lock, commits its writes, and waits until they are durable. If do changes nothing, change still waits
// for the previous change, because the caller may depend on it.
func (r *Records) change(do func(id *layout.Ident, b *batch.Writes) (changed bool, err error)) error {
	b := r.newBatch()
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

// newBatch waits for room in the write-ahead log, and returns a batch whose commit does not wait for that again.
func (r *Records) newBatch() *batch.Batch {
	r.cfg.AwaitRoom()
	b := r.cfg.Batches.Get()
	batch.Raw(b).HasRoom = true
	return b
}

func setPeer(b *batch.Writes, p *layout.PeerRecord) error {
	if p.Store == 0 || len(p.Addr) > layout.MaxAddrLen {
		return fmt.Errorf("record peer %s: the store id is 0, or the address is longer than %d bytes", p.Store, layout.MaxAddrLen)
	}
	b.SetRecord(layout.PeerKey(p.Store), layout.EncodePeer(p))
	return nil
}

func setMeta(b *batch.Writes, d *base.Descriptor) error {
	if err := d.Validate(); err != nil {
		return fmt.Errorf("record meta descriptor: %w", err)
	}
	b.SetRecord(layout.MetaKey(), layout.EncodeMeta(d))
	return nil
}

// FenceChange is one atomic change of the fences and of the recovery record.
type FenceChange struct {
	Add  []layout.Fence
	Lift []base.StoreID
	// Recovery, if not nil, replaces the recovery record. The change is rejected if the record has a higher ID.
	Recovery *layout.Recovery
}

// StaleRecoveryError rejects a request of a recovery that a later recovery has replaced.
type StaleRecoveryError struct{ Have, Asked uint64 }

func (e *StaleRecoveryError) Error() string {
	return fmt.Sprintf("recovery %d has been taken over by recovery %d", e.Asked, e.Have)
}

// ChangeFences applies c. It fails with a *StaleRecoveryError if a later recovery is on record.
func (r *Records) ChangeFences(c FenceChange) error {
	if c.Recovery != nil {
		if err := layout.CheckRecovery(c.Recovery); err != nil {
			return fmt.Errorf("record recovery: %w", err)
		}
	}
	return r.update("fence stores", func(id *layout.Ident, b *batch.Writes) (changed bool, err error) {
		if c.Recovery != nil && id.Recovery != nil && c.Recovery.ID < id.Recovery.ID {
			return false, &StaleRecoveryError{Have: id.Recovery.ID, Asked: c.Recovery.ID}
		}
		fences := slices.Clone(id.Fences)
		for _, f := range c.Add {
			if f.Store == 0 || f.Store == id.Store {
				return false, fmt.Errorf("fence stores: store id %s is 0 or is this store's own id (%s)", f.Store, id.Store)
			}
			i, found := findFence(fences, f.Store)
			switch {
			case !found:
				fences = slices.Insert(fences, i, f)
			case f.Issued > fences[i].Issued:
				fences[i].Issued = f.Issued
			default:
				continue // the first fence of a store stays
			}
			changed = true
			b.SetRecord(layout.FenceKey(f.Store), layout.EncodeFence(fences[i]))
		}
		for _, s := range c.Lift {
			if i, found := findFence(fences, s); found {
				fences, changed = slices.Delete(fences, i, i+1), true
				b.DeleteLocal(layout.FenceKey(s))
			}
		}
		if c.Recovery != nil {
			r := cloneRecovery(c.Recovery)
			next := layout.EncodeRecovery(r)
			if id.Recovery == nil || string(next) != string(layout.EncodeRecovery(id.Recovery)) {
				b.SetRecord(layout.RecoveryKey(), next)
				id.Recovery, changed = r, true
			}
		}
		id.Fences = fences
		return changed, nil
	})
}

func findFence(fences []layout.Fence, s base.StoreID) (int, bool) {
	return slices.BinarySearchFunc(fences, s, func(f layout.Fence, s base.StoreID) int {
		return cmp.Compare(f.Store, s)
	})
}

func cloneRecovery(r *layout.Recovery) *layout.Recovery {
	c := *r
	c.Failed, c.Survivors = slices.Clone(r.Failed), slices.Clone(r.Survivors)
	return &c
}

// RaiseTally adds one to the store's own write counter.
func (r *Records) RaiseTally(incarnation uint64) (t layout.Tally, err error) {
	err = r.update("raise the write counter", func(id *layout.Ident, b *batch.Writes) (bool, error) {
		t = id.TallyOf(id.Store)
		if n := len(t.Incarnations); n == 0 || t.Incarnations[n-1].ID != incarnation {
			t.Incarnations = append(slices.Clone(t.Incarnations[max(0, n+1-layout.MaxIncarnations):]), layout.Incarnation{ID: incarnation, From: t.Count})
		}
		t.Count++
		setTally(id, b, t)
		return true, nil
	})
	return t, err
}

// RecordTally records another store's write counter if it is higher than the known one. It does not sync.
func (r *Records) RecordTally(t layout.Tally) error {
	b := r.newBatch()
	defer b.Close()
	r.mu.Lock()
	defer r.mu.Unlock()
	id := &r.mu.v
	switch {
	case !r.mu.have || t.Store == 0 || t.Store == id.Store || len(t.Incarnations) > layout.MaxIncarnations:
		return fmt.Errorf("record the write counter of %s: the record is invalid, or is this store's own", t.Store)
	case t.Count <= id.TallyOf(t.Store).Count:
		return nil
	}
	setTally(id, batch.Raw(b), t)
	return r.cfg.CommitUnsynced(b)
}

// setTally writes a counter to the batch and to memory. It replaces the list instead of modifying it, because Ident shares it.
func setTally(id *layout.Ident, b *batch.Writes, t layout.Tally) {
	b.SetRecord(layout.TallyKey(t.Store), layout.EncodeTally(&t))
	i, found := layout.FindTally(id.Tallies, t.Store)
	all := slices.Clone(id.Tallies)
	if found {
		all[i] = t
	} else {
		all = slices.Insert(all, i, t)
	}
	id.Tallies = all
}

// A store keeps the latest access document that it has seen, so that a node that restarts while the meta shard is unavailable
// still enforces it.

// Access returns the document on record, nil if there is none. It must not be changed.
func (r *Records) Access() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.access
}

// RecordAccess replaces the document on record, and returns when that is durable.
func (r *Records) RecordAccess(doc []byte) error {
	if len(doc) > layout.MaxAccess {
		return fmt.Errorf("record access document: it has %d bytes, and the limit is %d", len(doc), layout.MaxAccess)
	}
	return r.update("record access document", func(_ *layout.Ident, b *batch.Writes) (bool, error) {
		if r.mu.access != nil && string(doc) == string(r.mu.access) {
			return false, nil
		}
		b.SetRecord(layout.AccessKey(), layout.EncodeAccess(doc))
		r.mu.access = append([]byte{}, doc...)
		return true, nil
	})
}

// Recording returns the archive for which the store writes change records, or nil.
func (r *Records) Recording() *layout.Recording { return r.recording.Load() }

// SetRecording replaces the recording, and returns when that is durable.
func (r *Records) SetRecording(next *layout.Recording) error {
	return r.update("record changes for an archive", func(_ *layout.Ident, b *batch.Writes) (bool, error) {
		if next == nil {
			b.DeleteLocal(layout.RecordingKey())
		} else {
			b.SetRecord(layout.RecordingKey(), layout.EncodeRecording(next))
		}
		r.recording.Store(next)
		return true, nil
	})
}

// Ceiling returns the highest ceiling that is durable. It takes no lock.
func (r *Records) Ceiling() uint64 { return r.ceiling.Load() }

// RaiseCeiling writes a ceiling, and calls done once Ceiling returns it. It does neither unless the ceiling is higher than all before.
func (r *Records) RaiseCeiling(ceiling uint64, done func()) error {
	b := r.newBatch()
	r.mu.Lock()
	defer r.mu.Unlock()
	if ceiling <= r.mu.ceiling {
		b.Close()
		return nil
	}
	r.mu.ceiling = ceiling
	batch.Raw(b).SetRecord(layout.CeilingKey(), layout.EncodeCeiling(ceiling))
	return r.cfg.CommitSynced(b, func() {
		b.Close()
		r.ceiling.Store(ceiling) // syncs are reported in the order of their commits
		done()
	})
}
