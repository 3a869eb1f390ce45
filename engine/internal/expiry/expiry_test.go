package expiry

import (
	"errors"
	"math"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/read"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

func TestPruningKeepsTheEntriesOfLiveAndStagedRows(t *testing.T) {
	db, err := pebble.Open("", &pebble.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	state, rows := lifecycle.New(nil), rowcache.New(0)
	batches := batch.NewPool(db, rows, state)
	commit := func(b *batch.Batch, _ bool) error { return db.Apply(batch.Raw(b).Pebble(), pebble.NoSync) }
	x := NewIndex(db, read.NewReader(db, rows, new(scanskip.Gaps), state, storeerr.FromPebble), batches, commit)

	live, gone, staged := []byte{base.SpaceUser, 'a'}, []byte{base.SpaceUser, 'b'}, []byte{base.SpaceUser, 'c'}
	b := batches.Get()
	b.Put(live, layout.ValueHeader{Expiry: 1}, nil)
	b.Put(gone, layout.ValueHeader{Expiry: 2}, nil)
	b.Delete(gone)
	if err := errors.Join(commit(b, false), x.Stage(new(ingest.StagedKeys), []layout.Expiring{{Expiry: 3, Key: staged}})); err != nil {
		t.Fatal(err)
	}
	all, err := x.Expiring(layout.Expiring{}, 10, math.MaxInt)
	if err != nil || len(all) != 3 {
		t.Fatalf("entries %v, %v", all, err)
	}
	if _, _, err := x.PruneExpiring(all, math.MaxInt); err != nil {
		t.Fatal(err)
	}
	left, err := x.Expiring(layout.Expiring{}, 10, math.MaxInt)
	if want := []layout.Expiring{all[0], all[2]}; err != nil || !reflect.DeepEqual(left, want) {
		t.Errorf("entries %v, %v, want %v", left, err, want)
	}
}
