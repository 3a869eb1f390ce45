package client

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Mirror is an in-memory copy of a Range that a watch keeps up to date. It is safe for concurrent use.
//
// The Mirror lags slightly behind the cluster, and applies the versions of each key in order. Different keys do not form a
// consistent snapshot, so a reader may see only part of a batch. If the watch misses changes, the Mirror reads the affected keys
// again, and serves their old rows until then. Callers must not modify the byte slices that it returns.
type Mirror struct {
	r    *Range
	end  context.CancelCauseFunc
	done chan struct{}

	mu      sync.RWMutex
	rows    *btree.BTreeG[mirrorRow]
	era     uint32        // number of resets so far
	resets  []mirrorReset // since the last mark
	cursor  *Cursor       // of the last mark
	err     error
	changed chan struct{} // nil: nobody waits

	// subscribers has the channels of Changes, each with the function that detaches it from its context. nil: the Mirror has ended.
	subscribers map[chan struct{}]func() bool
}

// mirrorRow is small and has one allocation, since there may be many millions.
type mirrorRow struct {
	data    []byte // key and value
	version uint64
	expires int64 // in Unix milliseconds; 0: never
	keyLen  uint32
	era     uint32 // in which it came
}

// mirrorReset says that the rows of [start, end) from before an era are gone, unless they come again until the next mark.
type mirrorReset struct {
	start, end []byte
	era        uint32
}

func rowAt(key []byte) mirrorRow { return mirrorRow{data: key, keyLen: uint32(len(key))} }

func (r mirrorRow) key() []byte { return r.data[:r.keyLen:r.keyLen] }

func (r mirrorRow) value() Value {
	v := Value{Bytes: slices.Clip(r.data[r.keyLen:]), Version: r.version}
	if r.expires != 0 {
		v.Expires = time.UnixMilli(r.expires)
	}
	return v
}

// Mirror reads all rows of the Range and returns a copy that follows their changes. ctx applies only to this call. If ctx has no
// deadline, the call takes as long as reading the rows takes, but fails if the watch stalls. The caller must Close the Mirror.
func (r *Range) Mirror(ctx context.Context) (*Mirror, error) {
	lifetime, end := context.WithCancelCause(context.WithoutCancel(ctx))
	m := &Mirror{r: r, end: end, done: make(chan struct{}), subscribers: make(map[chan struct{}]func() bool)}
	m.rows = btree.NewG(32, func(a, b mirrorRow) bool { return bytes.Compare(a.key(), b.key()) < 0 })
	go func() {
		defer close(m.done)
		defer m.endSubscriptions()
		for ev, err := range r.Watch(lifetime, ResetIfLost()) {
			if err != nil && lifetime.Err() != nil {
				err = context.Cause(lifetime)
			}
			m.apply(&ev, err)
		}
	}()
	_, patient := ctx.Deadline()
	var stalled error
	err := m.await(ctx, func() bool {
		if !patient && m.err != ErrWatchLost {
			stalled = m.err
		}
		return m.cursor != nil || stalled != nil
	})
	if err == nil && stalled != nil {
		if err = stalled; !errors.As(err, new(*OpError)) {
			err = opError("mirror", r.lo, err)
		}
	}
	if err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

func (m *Mirror) apply(ev *Event, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch ev.Kind {
	case EventRow, EventPut:
		row := mirrorRow{data: slices.Concat(ev.Key, ev.Value), keyLen: uint32(len(ev.Key)), version: ev.Version, era: m.era}
		if !ev.Expires.IsZero() {
			row.expires = max(1, ev.Expires.UnixMilli())
		}
		// After a reset, the rows that have not changed come again.
		if old, _ := m.rows.ReplaceOrInsert(row); ev.Kind == EventPut || old.version != row.version || !bytes.Equal(old.data, row.data) {
			m.notifyLocked()
		}
		if m.cursor == nil {
			return // only Range.Mirror waits, and not for this
		}
	case EventDelete:
		if _, had := m.rows.Delete(rowAt(ev.Key)); had {
			m.notifyLocked()
		}
	case EventDeleteRange:
		m.removeLocked(ev.Key, ev.End, m.era+1)
	case EventReset:
		m.era++
		m.resets, m.err = append(m.resets, mirrorReset{bytes.Clone(ev.Key), bytes.Clone(ev.End), m.era}), ErrWatchLost
	case EventMark:
		for _, r := range m.resets {
			m.removeLocked(r.start, r.end, r.era)
		}
		m.cursor, m.resets, m.err = ev.Cursor, nil, nil
	case EventStalled:
		m.err = ev.Err
	default:
		m.err = err
	}
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// removeLocked removes the rows of [start, end) that came before an era.
func (m *Mirror) removeLocked(start, end []byte, era uint32) {
	before := m.rows.Len()
	ascend(m.rows.Clone(), start, end, func(row mirrorRow) bool {
		if row.era < era {
			m.rows.Delete(row)
		}
		return true
	})
	if m.rows.Len() != before {
		m.notifyLocked()
	}
}

func ascend(rows *btree.BTreeG[mirrorRow], start, end []byte, f func(mirrorRow) bool) {
	if end == nil {
		rows.AscendGreaterOrEqual(rowAt(start), f)
	} else {
		rows.AscendRange(rowAt(start), rowAt(end), f)
	}
}

// await waits until reached, which is called under the lock, returns true.
func (m *Mirror) await(ctx context.Context, reached func() bool) error {
	for {
		m.mu.Lock()
		if m.changed == nil {
			m.changed = make(chan struct{})
		}
		ok, changed := reached(), m.changed
		m.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-changed:
		case <-m.done:
			return m.Err()
		case <-ctx.Done():
			return opError("mirror", m.r.lo, ctx.Err())
		}
	}
}

// Get returns the value of a key, and whether the Mirror has it.
func (m *Mirror) Get(key []byte) (Value, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	row, ok := m.rows.Get(rowAt(key))
	return row.value(), ok
}

// Len returns the number of rows.
func (m *Mirror) Len() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.rows.Len()
}

// Scan iterates in key order over the rows in [lo, hi) as they were when the loop began. A nil bound is unbounded. The Mirror
// keeps applying changes during the loop.
func (m *Mirror) Scan(lo, hi []byte) iter.Seq2[[]byte, Value] {
	return func(yield func([]byte, Value) bool) {
		m.mu.Lock()
		rows := m.rows.Clone()
		m.mu.Unlock()
		ascend(rows, lo, hi, func(row mirrorRow) bool { return yield(row.key(), row.value()) })
	}
}

// Changes returns a channel that receives a value after the rows of the Mirror have changed. The channel holds one value, which
// stands for all changes since the last receive, so a slow receiver neither delays the Mirror nor misses a change. The channel
// starts with a value, so a loop over it also handles the current rows. It is closed when ctx ends or the Mirror stops for good;
// Err then says why the Mirror stopped. Each call returns a new channel. To learn which keys changed, use Range.Watch.
//
//	for range config.Changes(ctx) {
//		reload(config)
//	}
func (m *Mirror) Changes(ctx context.Context) <-chan struct{} {
	c := make(chan struct{}, 1)
	c <- struct{}{}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.subscribers == nil {
		close(c)
		return c
	}
	m.subscribers[c] = context.AfterFunc(ctx, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		if _, open := m.subscribers[c]; open {
			delete(m.subscribers, c)
			close(c)
		}
	})
	return c
}

func (m *Mirror) notifyLocked() {
	for c := range m.subscribers {
		ctxutil.Poke(c)
	}
}

func (m *Mirror) endSubscriptions() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for c, detach := range m.subscribers {
		detach()
		close(c)
	}
	m.subscribers = nil
}

// Wait blocks until the Mirror shows the write that gave key a version, or a later write. Pass it the version of a write in order
// to read your own writes. That includes deletions: see Range.DeleteWith, ReturnVersion and Txn.ReturnVersion. key must be one
// that the write has written or deleted, because each shard has its own versions. After a write of several keys, call Wait for
// each key that you will read.
func (m *Mirror) Wait(ctx context.Context, key []byte, version uint64) error {
	if err := m.r.check("mirror", key, nil); err != nil {
		return err
	}
	// An equal version of the row is not enough: the batch may write the key once more.
	return m.await(ctx, func() bool {
		row, _ := m.rows.Get(rowAt(key))
		return row.version > version || m.cursor.Version(key) >= version
	})
}

// Err returns nil while the Mirror follows the cluster. Otherwise it returns the reason why the rows may be stale. The Mirror
// recovers automatically from ErrUnavailable, ErrOverloaded and ErrWatchLost. ErrDenied and ErrClosed are permanent.
func (m *Mirror) Err() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.err
}

// Close stops the watch. The rows remain readable, but no longer change.
func (m *Mirror) Close() {
	m.end(ErrClosed)
	<-m.done
}
