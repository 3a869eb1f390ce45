package rows

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestUpkeepIsWhatAddsNoVersionAndNoLease(t *testing.T) {
	r := New(nil, "a", 7)
	write := func(version int64) func(*Batch) {
		return func(b *Batch) {
			c := &Change{Entry: Entry{Key: []byte("k"), Meta: Meta{At: Position{Rev: 9}, Create: 2, Version: version}}}
			b.Apply(c)
			b.PutChange(c)
		}
	}
	for name, c := range map[string]struct {
		headVersion uint64
		fill        func(*Batch)
		ok, counted bool
	}{
		"a new term": {5, func(*Batch) {}, true, false},
		"the sweep":  {5, func(b *Batch) { b.DeleteVersion([]byte("k"), Position{Rev: 3}, 0) }, true, false},
		"a deletion": {5, write(0), true, true},
		"a renewal":  {5, func(b *Batch) { b.Put(r.LeaseKey(1), LeaseRow{TTL: 400}.Encode()) }, true, true},
		"a put":      {5, write(1), false, false},
		"a grant": {5, func(b *Batch) {
			b.RequireNewLease(1)
			b.Put(r.LeaseKey(1), LeaseRow{TTL: 400}.Encode())
		}, false, false},
		"a logged deletion": {5, func(b *Batch) { b.PutRecord(&Head{}, []byte("record"), false) }, true, true},
		"a logged put":      {5, func(b *Batch) { b.PutRecord(&Head{}, []byte("record"), true) }, false, false},
		"a checkpoint":      {5, func(b *Batch) { b.PutCheckpoint(&Checkpoint{RowVersion: 3}) }, true, false},
		"a new keyspace":    {0, func(*Batch) {}, false, false},
		"a large head":      {5, func(b *Batch) { b.Put(r.HeadKey(), make([]byte, maxHeadBytes+1)) }, false, false},
		"a chunk":           {5, func(b *Batch) { b.Put(r.ChunkKey(Position{Rev: 9}, 1), make([]byte, 99)) }, false, false},
		"a user's key":      {5, func(b *Batch) { b.Put(base.UserKey([]byte("_etcd/a/settings/lease")), nil) }, false, false},
		"a probe":           {5, func(b *Batch) { b.Add(wire.Sub{Code: wire.OpPutFor, Key: r.LeaseKey(1)}) }, false, false},
	} {
		h := Head{RowVersion: c.headVersion}
		b := r.NewBatch(&h)
		c.fill(b)
		b.Put(r.HeadKey(), h.encode())
		if size, ok := Upkeep(b.Steps); ok != c.ok || (size > 0) != c.counted {
			t.Errorf("%s: %d bytes, upkeep %t", name, size, ok)
		}
	}
}
