package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/lni/dragonboat/v4/statemachine"

	"github.com/shardd/shardd/bench/peers/internal/front"
)

// openState opens the Pebble of all shards: the version, the size of memtables and the filters are Shardd's. It has no
// write-ahead log, since dragonboat applies again from its own log what a crash loses: a value is logged once.
func openState(dir string) (*pebble.DB, error) {
	o := &pebble.Options{DisableWAL: true, FormatMajorVersion: pebble.FormatNewest, CacheSize: 512 << 20,
		MemTableSize: 64 << 20, MemTableStopWritesThreshold: 4, L0StopWritesThreshold: 1000}
	for i := range o.Levels {
		o.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
	}
	db, err := pebble.Open(dir, o)
	if err != nil {
		return nil, fmt.Errorf("open the state: %w", err)
	}
	return db, nil
}

// machine is the state of one shard.
//
//	shard (8) 'a'        the index of the last entry that was applied
//	shard (8) 'd' key    a value
type machine struct {
	db                 *pebble.DB
	applied, data, end []byte
}

func newMachine(db *pebble.DB, shard uint64) *machine {
	prefix := func(b byte) []byte { return slices.Clip(append(binary.BigEndian.AppendUint64(nil, shard), b)) }
	return &machine{db: db, applied: prefix('a'), data: prefix('d'), end: prefix('e')}
}

func (m *machine) get(key []byte) ([]byte, error) {
	v, closer, err := m.db.Get(key)
	if err != nil {
		return nil, err
	}
	defer closer.Close()
	return bytes.Clone(v), nil
}

// Open returns the index up to which entries have survived.
func (m *machine) Open(<-chan struct{}) (uint64, error) {
	v, err := m.get(m.applied)
	if errors.Is(err, pebble.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(v), nil
}

// Update applies all entries and their last index in one batch.
func (m *machine) Update(entries []statemachine.Entry) ([]statemachine.Entry, error) {
	b := m.db.NewBatch()
	defer b.Close()
	full := slices.Clone(m.data)
	for _, e := range entries {
		key, value, _, err := front.CutPair(e.Cmd)
		if err != nil {
			return nil, fmt.Errorf("entry %d: %w", e.Index, err)
		}
		full = append(full[:len(m.data)], key...)
		if err := b.Set(full, value, nil); err != nil {
			return nil, err
		}
	}
	if err := b.Set(m.applied, binary.BigEndian.AppendUint64(nil, entries[len(entries)-1].Index), nil); err != nil {
		return nil, err
	}
	return entries, b.Commit(pebble.NoSync)
}

// Lookup takes the frame of a get or a scan and returns the body of its response.
func (m *machine) Lookup(query any) (any, error) {
	call := query.(front.Frame)
	if call.Kind == front.Get {
		return m.get(slices.Concat(m.data, call.Body))
	}
	if len(call.Body) < 4 {
		return nil, errors.New("a scan has no count")
	}
	it, err := m.db.NewIter(&pebble.IterOptions{LowerBound: slices.Concat(m.data, call.Body[4:]), UpperBound: m.end})
	if err != nil {
		return nil, err
	}
	var pairs []byte
	for ok, left := it.First(), binary.BigEndian.Uint32(call.Body); ok && left > 0; ok, left = it.Next(), left-1 {
		pairs = front.AppendPair(pairs, it.Key()[len(m.data):], it.Value())
	}
	return pairs, it.Close()
}

// Sync makes what was applied durable; dragonboat asks for it before it cuts its log.
func (m *machine) Sync() error { return m.db.Flush() }

// PrepareSnapshot returns an iterator, which keeps the state as it is now.
func (m *machine) PrepareSnapshot() (any, error) {
	return m.db.NewIter(&pebble.IterOptions{LowerBound: m.applied, UpperBound: m.end})
}

// SaveSnapshot streams the shard to a replica that has fallen behind the log: each pair behind its length.
func (m *machine) SaveSnapshot(prepared any, w io.Writer, _ <-chan struct{}) error {
	it := prepared.(*pebble.Iterator)
	var b []byte
	for ok := it.First(); ok; ok = it.Next() {
		b = front.AppendPair(append(b[:0], 0, 0, 0, 0), it.Key(), it.Value())
		binary.BigEndian.PutUint32(b, uint32(len(b)-4))
		if _, err := w.Write(b); err != nil {
			return errors.Join(err, it.Close())
		}
	}
	return it.Close()
}

// RecoverFromSnapshot replaces the shard in one batch, so that a crash leaves the old state or the new.
func (m *machine) RecoverFromSnapshot(r io.Reader, _ <-chan struct{}) error {
	b := m.db.NewBatch()
	defer b.Close()
	if err := b.DeleteRange(m.applied, m.end, nil); err != nil {
		return err
	}
	in := bufio.NewReader(r)
	for {
		var size uint32
		if err := binary.Read(in, binary.BigEndian, &size); errors.Is(err, io.EOF) {
			return b.Commit(pebble.NoSync)
		} else if err != nil {
			return err
		}
		pair := make([]byte, size)
		if _, err := io.ReadFull(in, pair); err != nil {
			return err
		}
		key, value, _, err := front.CutPair(pair)
		if err != nil {
			return err
		}
		if err := b.Set(key, value, nil); err != nil {
			return err
		}
	}
}

// Close does nothing: the Pebble is the node's.
func (m *machine) Close() error { return nil }
