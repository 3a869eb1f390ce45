package engine

import (
	"reflect"
	"testing"
	"time"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

func TestIdentSurvivesReopenAndKeepsTheHighestIncarnations(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	if _, ok := e.Ident(); ok {
		t.Fatal("a new store has an ident")
	}
	if err := e.RecordPeer(PeerRecord{Store: 2}); err == nil {
		t.Fatal("a peer was recorded before the ident")
	}
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	for _, p := range []PeerRecord{
		{Store: 9, Addr: "i:1", Incarnation: 1}, {Store: 2, Addr: "old:1", Incarnation: 8},
		{Store: 3, Addr: "moved:1", Incarnation: 2}, {Store: 3, Addr: "moved:1", Incarnation: 2},
	} {
		if err := e.RecordPeer(p); err != nil {
			t.Fatal(err)
		}
	}
	newer := testDesc(1, "a", "b")
	newer.Epoch.ConfVer = 3
	for _, d := range []*base.Descriptor{newer, testDesc(1, "a", "b")} {
		if err := e.RecordMeta(d); err != nil {
			t.Fatal(err)
		}
	}
	if inc, err := e.RaiseIncarnation(); err != nil || inc != 6 {
		t.Fatal(inc, err)
	}
	want := testIdent()
	want.Format, want.FormatMajor, want.Incarnation, want.Meta = layout.NewestFormat, uint32(FormatMajor), 6, newer
	want.Peers = []PeerRecord{
		{Store: 2, Addr: "b:1", Incarnation: 9}, {Store: 3, Addr: "moved:1", Incarnation: 2},
		{Store: 9, Addr: "i:1", Incarnation: 1},
	}
	check := func(e *Engine) {
		t.Helper()
		if got, ok := e.Ident(); !ok || !reflect.DeepEqual(got, want) {
			t.Fatalf("ident %+v, want %+v", got, want)
		}
	}
	check(e)
	crashed := fs.CrashClone(0, 1) // everything of it was synced
	mustClose(t, e)
	for _, f := range []*FS{fs, crashed} {
		e := mustOpen(t, testOptions(t, f))
		check(e)
		small := Ident{Cluster: want.Cluster, Store: 4, LongestPromise: time.Second}
		if err := e.WriteIdent(small); err != nil {
			t.Fatal(err)
		}
		mustClose(t, e)
		e = mustOpen(t, testOptions(t, f))
		if got, _ := e.Ident(); len(got.Peers) != 0 || got.Meta != nil || got.LongestPromise != time.Second {
			t.Fatalf("a replaced ident kept parts of the old: %+v", got)
		}
		mustClose(t, e)
	}
}
