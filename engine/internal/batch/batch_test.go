package batch

import (
	"testing"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/internal/base"
)

func TestAnInvalidWriteIsRememberedUntilReset(t *testing.T) {
	row := []byte{base.SpaceUser, 'k'}
	for name, write := range map[string]func(*Batch){
		"a put of a local key":     func(b *Batch) { b.Put(layout.IdentKey(), layout.ValueHeader{}, nil) },
		"a delete of a local key":  func(b *Batch) { b.Delete(layout.IdentKey()) },
		"an inverted range":        func(b *Batch) { b.DeleteRange(row, row[:1]) },
		"a range across families":  func(b *Batch) { b.DeleteRange(row, []byte{base.SpaceSystem, 'k'}) },
		"a mark without a next id": func(b *Batch) { b.SetIDRecord(7, layout.IDRecord{ReplicaID: 1}) },
		"a merge into itself":      func(b *Batch) { b.MergeReplica(7, 7) },
	} {
		b := NewPool(enginetest.NewDB(t), rowcache.New(1<<20), lifecycle.New(nil)).Get()
		write(b)
		first := b.Err()
		if b.Put(row, layout.ValueHeader{}, nil); first == nil || b.Err() != first {
			t.Errorf("%s: error %v, then %v", name, first, b.Err())
		}
		if b.Reset(); b.Err() != nil || !b.Empty() {
			t.Errorf("%s: error %v after Reset", name, b.Err())
		}
	}
}
