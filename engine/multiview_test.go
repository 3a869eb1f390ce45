package engine

import (
	"errors"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

func TestAViewOfManyShardsOutlivesAnExciseAndGivesItsFilesBack(t *testing.T) {
	e, other := newEngine(t), newEngine(t)
	d := source(t, e, 400, 10)
	source(t, other, 100, 5)
	shards := []*base.Descriptor{{Shard: 9, Start: []byte{3, 1}, End: []byte{3, 2}}, d}
	_, done := e.views.Announce(pebble.KeyRange{Start: []byte{3, 1, 1}, End: []byte{3, 1, 2}})
	if _, err := e.OpenMultiView(shards); !errors.Is(err, ErrViewLost) {
		t.Fatalf("opened during an excise: %v", err)
	}
	done()
	want := rowsIn(t, e, d.Start, d.End)
	v, err := e.OpenMultiView(shards)
	if err != nil {
		t.Fatal(err)
	}
	defer v.Close()

	ov := mustView(t, other, 7)
	m := metaOf(ov)
	m.Applied.Index, e.snapshots.BatchBytes = 60, 0
	mustInstall(t, e, installOf(mustStage(t, e, m, allChunks(t, ov, sized(4<<10)))))
	closeView(t, ov)
	if err := e.db.Compact(t.Context(), []byte{0}, []byte{4}, false); err != nil {
		t.Fatal(err)
	}

	if got, err := v.AppliedIndexes(shards); err != nil || !slices.Equal(got, []uint64{0, 50}) {
		t.Errorf("applied indexes %v, %v", got, err)
	}
	for _, r := range want {
		h, value, err := v.Get([]byte(r.key))
		stored := make([]byte, layout.ValueLen(h, len(value)))
		if layout.PutValue(stored, h, value); err != nil || (row{r.key, string(stored)}) != r {
			t.Fatalf("%q has changed: %v", r.key, err)
		}
	}
	if e.KeptBytes() == 0 {
		t.Error("the view keeps nothing")
	}
	if err := errors.Join(v.Close(), e.FreeKept()); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "its files are deleted", func() bool { return e.KeptBytes()+e.db.Metrics().Table.ObsoleteSize == 0 })
}
