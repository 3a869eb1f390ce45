package read

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/chunk"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// ErrViewLost is returned by OpenShardView when the shard's range is being replaced or keeps moving. Nothing is damaged:
// open the view again, after a moment.
var ErrViewLost = errors.New("the shard's range is being replaced or moved: open the view again")

// ErrNoReplica is returned where an initialised replica of the shard is needed and the store has none.
var ErrNoReplica = errors.New("the store has no initialised replica of the shard")

// ErrViewClosed is returned by reads of a view that has been closed, perhaps by a time-out.
var ErrViewClosed = errors.New("the view is closed")

// ShardView is the state of one shard at one applied index, for Raft snapshots and checksums. It does not see later writes, range
// deletions or excises (rules W1, W2). It holds disk space that compactions would free, so it should live for minutes, not days.
// It is safe for concurrent use. Close it before the engine.
//
// A ShardView is one of Pebble's EventuallyFileOnlySnapshots. An excise would remove keys from such a snapshot while it still depends
// on the memtable, and Pebble panics if the snapshot was opened after the excise began. So every excise is announced to Views: no
// view may be opened over the range meanwhile, and a flush makes the open views independent of the memtable.
type ShardView struct {
	views   *Views
	shard   base.ShardID      // 0 in a MultiView
	data    []pebble.KeyRange // ascending
	es      *pebble.EventuallyFileOnlySnapshot
	desc    *base.Descriptor
	applied layout.AppliedState
	approx  uint64
	ofPin   bool

	mu struct {
		sync.RWMutex // held shared while an iterator is being opened
		closed       bool
	}
}

// Views opens views, and keeps them apart from excises in progress.
type Views struct {
	r      *Reader
	chunks *chunk.Builder
	mu     struct {
		sync.Mutex
		open    map[*ShardView]struct{}
		excises map[*pebble.KeyRange]struct{}
	}
}

// NewViews returns a Views for the database of r. Its views build the chunks of Raft snapshots with chunks.
func NewViews(r *Reader, chunks *chunk.Builder) *Views {
	s := &Views{r: r, chunks: chunks}
	s.mu.open, s.mu.excises = make(map[*ShardView]struct{}), make(map[*pebble.KeyRange]struct{})
	return s
}

// viewAttempts is how often OpenShardView starts again when the range moved under it: splits of one shard come seconds apart.
const viewAttempts = 10

// OpenShardView opens a view of the shard's current state.
func (s *Views) OpenShardView(shard base.ShardID) (*ShardView, error) {
	for range viewAttempts {
		d, err := descriptorIn(s.r.db, shard)
		var v *ShardView
		if err == nil {
			v, err = s.open(d)
		}
		if err != nil {
			return nil, fmt.Errorf("view of %s: %w", shard, err)
		}
		if bytes.Equal(v.desc.Start, d.Start) && bytes.Equal(v.desc.End, d.End) {
			v.approx = lsm.ApproxBytes(s.r.db, d.Start, d.End)
			if v.applied.Atomic.Generations != 0 {
				for _, span := range layout.RequestSpans(d.Start, d.End) {
					v.approx += lsm.ApproxBytes(s.r.db, span.Start, span.End)
				}
			}
			return v, nil
		}
		if err := v.Close(); err != nil {
			return nil, err
		}
	}
	return nil, fmt.Errorf("view of %s: %w", shard, ErrViewLost)
}

// open opens a view over the range of d and reads descriptor and applied state in it.
func (s *Views) open(d *base.Descriptor) (*ShardView, error) {
	spans := make([]pebble.KeyRange, 0, 6)
	for _, span := range [...]byte{layout.SpanApplied, layout.SpanSession, layout.SpanDesc} { // ascending
		lo, hi := layout.ShardSpan(span, d.Shard)
		spans = append(spans, pebble.KeyRange{Start: lo, End: hi})
	}
	for _, span := range layout.RequestSpans(d.Start, d.End) {
		spans = append(spans, pebble.KeyRange(span))
	}
	v := &ShardView{views: s, shard: d.Shard, data: []pebble.KeyRange{{Start: d.Start, End: d.End}}}
	if err := s.pin(v, spans); err != nil {
		return nil, err
	}
	if err := v.load(); err != nil {
		return nil, errors.Join(err, v.Close())
	}
	return v, nil
}

// pin fixes the state of a view's data and of some records, and makes the view known to excises.
func (s *Views) pin(v *ShardView, records []pebble.KeyRange) error {
	return s.r.Late.Pinned(v.shard, func() error { return s.add(v, records) })
}

func (s *Views) add(v *ShardView, records []pebble.KeyRange) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for x := range s.mu.excises {
		if v.overlaps(*x) {
			return ErrViewLost
		}
	}
	v.es = s.r.db.NewEventuallyFileOnlySnapshot(append(records, v.data...))
	s.mu.open[v] = struct{}{}
	return nil
}

// openForPin opens a view of the users' rows, without any record. It returns nil if some of them are being excised.
func (s *Views) openForPin() *ShardView {
	v := &ShardView{views: s, data: []pebble.KeyRange{{Start: base.UserStart(), End: base.UserEnd()}}, ofPin: true}
	if s.add(v, nil) != nil {
		return nil
	}
	return v
}

// AnyOpen reports whether any view is open. Those of pins do not count, because a store that serves scans always has some.
func (s *Views) AnyOpen() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for v := range s.mu.open {
		if !v.ofPin {
			return true
		}
	}
	return false
}

func (v *ShardView) overlaps(span pebble.KeyRange) bool {
	return slices.ContainsFunc(v.data, func(own pebble.KeyRange) bool { return rangesOverlap(own, span) })
}

func (v *ShardView) load() (err error) {
	if v.desc, err = descriptorIn(v.es, v.shard); err != nil {
		return fmt.Errorf("descriptor: %w", err)
	}
	applied, ok, err := layout.GetRecord(v.es, layout.ShardKey(layout.SpanApplied, v.shard))
	if err == nil && !ok {
		err = ErrNoReplica
	}
	if err == nil {
		v.applied, err = layout.DecodeApplied(applied)
	}
	if err != nil {
		return fmt.Errorf("applied state: %w", err)
	}
	return nil
}

func descriptorIn(r pebble.Reader, shard base.ShardID) (*base.Descriptor, error) {
	b, ok, err := layout.GetRecord(r, layout.ShardKey(layout.SpanDesc, shard))
	if err != nil || !ok {
		return nil, cmp.Or(err, ErrNoReplica)
	}
	return layout.DecodeDescriptor(shard, b)
}

// Desc returns the shard's descriptor in the view. Do not change it.
func (v *ShardView) Desc() *base.Descriptor { return v.desc }

// Applied returns the applied state in the view: index, term and configuration of a snapshot made from it. Do not
// change its lists.
func (v *ShardView) Applied() layout.AppliedState { return v.applied }

// ApproxBytes returns what the shard's data and request records took on disk when the view was opened; what has not been
// flushed is not counted.
func (v *ShardView) ApproxBytes() uint64 { return v.approx }

// NewIter opens an iterator over the routing keys of [lo, hi), which must lie in the shard's range, placed at its first
// key. The iterator outlives the view.
func (v *ShardView) NewIter(lo, hi []byte) (*Iter, error) {
	if bytes.Compare(lo, v.desc.Start) < 0 || bytes.Compare(hi, v.desc.End) > 0 {
		return nil, fmt.Errorf("iterator over [%x, %x) in a view of %s: %w", lo, hi, v.desc, storeerr.ErrInvalidKey)
	}
	it, err := v.iter(lo, hi)
	if err != nil {
		return nil, fmt.Errorf("iterator over [%x, %x) in a view of %s: %w", lo, hi, v.desc.Shard, err)
	}
	i := v.views.r.iters.Get().(*Iter)
	i.it, i.reverse, i.err = it, false, nil
	i.set(it.First())
	return i, nil
}

// Records calls f for the stored bytes of every session, participant and request record of the shard, in key order. f must not
// keep them.
func (v *ShardView) Records(f func(key, value []byte)) error {
	for _, span := range layout.RecordSpans(v.desc) {
		if err := v.records(span.Start, span.End, f); err != nil {
			return err
		}
	}
	return nil
}

func (v *ShardView) records(lo, hi []byte, f func(key, value []byte)) error {
	it, err := v.iter(lo, hi)
	if err != nil {
		return fmt.Errorf("records in a view of %s: %w", v.shard, err)
	}
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		var value []byte
		if value, err = it.ValueAndErr(); err == nil {
			f(it.Key(), value)
		}
	}
	return storeerr.FromPebble(errors.Join(err, it.Close()))
}

// iter opens an iterator of Pebble's; it must be closed.
func (v *ShardView) iter(lo, hi []byte) (*pebble.Iterator, error) {
	return v.iterWith(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
}

func (v *ShardView) iterWith(o *pebble.IterOptions) (*pebble.Iterator, error) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	if v.mu.closed {
		return nil, ErrViewClosed
	}
	it, err := v.es.NewIter(o)
	return it, storeerr.FromPebble(err)
}

// Close releases the view. A second call does nothing. Open iterators and chunks are not affected.
func (v *ShardView) Close() error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.mu.closed {
		return nil
	}
	v.mu.closed = true
	err := v.es.Close()
	v.views.mu.Lock()
	delete(v.views.mu.open, v) // not earlier: until it is closed an excise has to know it
	v.views.mu.Unlock()
	if err != nil {
		return fmt.Errorf("close view of %s: %w", v.shard, err)
	}
	return nil
}

// awaitClose returns at once unless Close, which holds the lock, is in progress.
func (v *ShardView) awaitClose() {
	v.mu.RLock()
	defer v.mu.RUnlock()
}

// Announce prevents new views over a range that is about to be excised, until done is called. Call flushed after a flush, which
// makes the open views independent of the memtable: it waits for views that were closing, which a flush skips. Pebble's own
// WaitForFileOnlySnapshot returns too early if a view overlapped only commits in flight when it was opened. flushed is nil
// if no view is open over the range, so that no flush is needed.
func (s *Views) Announce(span pebble.KeyRange) (flushed, done func()) {
	var touched []*ShardView
	s.mu.Lock()
	s.mu.excises[&span] = struct{}{}
	for v := range s.mu.open {
		if v.overlaps(span) {
			touched = append(touched, v)
		}
	}
	s.mu.Unlock()
	if len(touched) > 0 {
		flushed = func() {
			for _, v := range touched {
				v.awaitClose()
			}
		}
	}
	done = func() {
		s.mu.Lock()
		delete(s.mu.excises, &span)
		s.mu.Unlock()
	}
	return flushed, done
}

func rangesOverlap(a, b pebble.KeyRange) bool {
	return bytes.Compare(a.Start, b.End) < 0 && bytes.Compare(b.Start, a.End) < 0
}

// Chunk builds the chunk that starts at the key from, which is nil for the first chunk. The chunk has at least one row, and ends
// with the row that takes it to targetBytes of keys and values. next is the key at which the next chunk starts, or nil after the
// last chunk. Both results are nil if there is no row at or after from, so an empty shard has no chunks. Records come before data,
// and a chunk stays within one span. Chunk fails with ErrCorrupt if the source cannot be read.
func (v *ShardView) Chunk(seq uint32, from []byte, targetBytes int) (c *chunk.Chunk, next []byte, err error) {
	return v.views.chunks.Build(chunk.Source{Desc: v.desc, ApproxBytes: v.approx, NewIter: v.iter}, seq, from, targetBytes)
}

// Release lets later chunks reuse the memory of c's table, which must not be used afterwards. Calling it is optional.
func (v *ShardView) Release(c *chunk.Chunk) { v.views.chunks.Release(c) }

// MultiView is a consistent view of many shards of a store (rule W1). It costs the same for any number of shards. From the next
// flush on, it pins all files of the store, not only those of its shards. It is safe for concurrent use. Close it before the
// engine.
type MultiView struct{ v *ShardView }

// OpenMultiView opens a view over the ranges of descriptors, and the records of all shards. It fails with ErrViewLost.
func (s *Views) OpenMultiView(shards []*base.Descriptor) (*MultiView, error) {
	v, spans := &ShardView{views: s}, make([]wire.Span, len(shards))
	for i, d := range shards {
		spans[i] = wire.Span{Start: d.Start, End: d.End}
	}
	for _, span := range wire.Union(spans) {
		v.data = append(v.data, pebble.KeyRange(span))
	}
	records := pebble.KeyRange{Start: layout.ShardKey(layout.SpanApplied, 0), End: layout.ShardKey(layout.SpanSession+1, 0)}
	if err := s.pin(v, []pebble.KeyRange{records}); err != nil {
		return nil, err
	}
	return &MultiView{v}, nil
}

// AppliedIndexes returns the applied indexes of shards in the view (W2), and 0 for a shard without a replica.
func (m *MultiView) AppliedIndexes(shards []*base.Descriptor) (_ []uint64, err error) {
	it, err := m.v.iter(layout.ShardKey(layout.SpanApplied, 0), layout.ShardKey(layout.SpanApplied+1, 0))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, storeerr.FromPebble(it.Close())) }()
	out := make([]uint64, len(shards))
	for i, d := range shards {
		if key := layout.ShardKey(layout.SpanApplied, d.Shard); it.SeekGE(key) && bytes.Equal(it.Key(), key) {
			st, err := layout.DecodeApplied(it.Value())
			if err != nil {
				return nil, fmt.Errorf("applied state of %s: %w", d.Shard, err)
			}
			out[i] = st.Index
		}
	}
	return out, nil
}

// Applied returns the applied state of a shard in the view.
func (m *MultiView) Applied(shard base.ShardID) (layout.AppliedState, error) {
	b, err := m.stored(layout.ShardKey(layout.SpanApplied, shard))
	if err != nil {
		return layout.AppliedState{}, err
	}
	return layout.DecodeApplied(b)
}

// stored returns a copy of the bytes under a key, or nil.
func (m *MultiView) stored(key []byte) (value []byte, err error) {
	it, err := m.v.iter(key, append(key[:len(key):len(key)], 0))
	if err != nil {
		return nil, err
	}
	if it.SeekPrefixGE(key) {
		value, err = it.ValueAndErr()
		value = append([]byte{}, value...)
	}
	return value, m.v.views.r.valueError(errors.Join(err, it.Close()))
}

// Participant returns a participant record of a shard, or nil.
func (m *MultiView) Participant(shard base.ShardID, name layout.ParticipantName) ([]byte, error) {
	key := layout.ParticipantKey(shard, name)
	return m.stored(key[:])
}

// Get reads a routing key of one of the shards. The version of an absent key is 0.
func (m *MultiView) Get(key []byte) (layout.ValueHeader, []byte, error) {
	b, err := m.stored(key)
	if err != nil || b == nil {
		return layout.ValueHeader{}, nil, err
	}
	return layout.DecodeValue(b)
}

// NewPage is Engine.NewPage for a range within the shards. It skips no gaps, which describe the current state.
func (m *MultiView) NewPage(lo, hi []byte, reverse bool, w Work) (*Iter, error) {
	i := m.v.views.r.iters.Get().(*Iter)
	it, err := m.v.iterWith(&pebble.IterOptions{LowerBound: lo, UpperBound: hi, SkipPoint: i.seen})
	if err != nil {
		return nil, fmt.Errorf("page of [%x, %x): %w", lo, hi, err)
	}
	i.it, i.reverse, i.paged = it, reverse, true
	i.allow(w)
	if reverse {
		i.at(it.SeekLTWithLimit(hi, i.work.limit[:]))
	} else {
		i.at(it.SeekGEWithLimit(lo, i.work.limit[:]))
	}
	return i, nil
}

// Close releases the view. A second call does nothing. Open pages are not affected.
func (m *MultiView) Close() error { return m.v.Close() }
