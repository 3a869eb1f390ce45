package engine

import (
	"reflect"
	"testing"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/base"
)

func TestATallyKnowsWhatOthersRemember(t *testing.T) {
	told := func(count, incarnation uint64) *Tally {
		return &Tally{Store: 1, Count: count, Incarnations: []Incarnation{{ID: incarnation}}}
	}
	own := &Tally{Store: 1, Count: 50, Incarnations: []Incarnation{{ID: 7, From: 0}, {ID: 8, From: 20}, {ID: 9, From: 30}}}
	long := &Tally{Store: 1, Count: 200}
	for i := range uint64(layout.MaxIncarnations) {
		long.Incarnations = append(long.Incarnations, Incarnation{ID: 100 + i, From: 100 + i})
	}
	for _, c := range []struct {
		name       string
		own        *Tally
		remembered *Tally
		want       bool
	}{
		{"nothing is remembered", own, &Tally{}, true},
		{"a new store, nothing remembered", &Tally{}, &Tally{}, true},
		{"the last word", own, told(50, 9), true},
		{"an earlier life", own, told(20, 7), true},
		{"more than this life has", own, told(51, 9), false},
		// The copy ends within incarnation 8, and has grown past the original since.
		{"an earlier life that went on elsewhere", own, told(31, 8), false},
		{"a life that is not here, below the count", own, told(40, 6), false},
		{"a store without a tally", &Tally{}, told(1, 7), false},
		{"a life before those that are listed", long, told(99, 6), true},
		{"a life that is not here, among those that are listed", long, told(101, 6), false},
	} {
		if got := c.own.Has(c.remembered); got != c.want {
			t.Errorf("%s: %t, want %t", c.name, got, c.want)
		}
	}
}

func TestTalliesOutliveTheProcess(t *testing.T) {
	fs := NewMemFS()
	open := func() *Engine {
		e, err := Open(Options{Dir: "data", FS: fs})
		if err != nil {
			t.Fatal(err)
		}
		return e
	}
	e := open()
	if err := e.WriteIdent(Ident{Cluster: base.ClusterID{1}, Store: 1}); err != nil {
		t.Fatal(err)
	}
	raise := func(incarnation, want uint64) {
		t.Helper()
		if got, err := e.RaiseTally(incarnation); err != nil || got.Count != want {
			t.Fatalf("tally %d, want %d: %v", got.Count, want, err)
		}
	}
	record := func(s base.StoreID, count, incarnation uint64) {
		t.Helper()
		if err := e.RecordTally(Tally{Store: s, Count: count, Incarnations: []Incarnation{{ID: incarnation}}}); err != nil {
			t.Fatal(err)
		}
	}
	raise(5, 1)
	raise(5, 2)
	record(2, 9, 1)
	record(2, 8, 4) // late
	if err := e.RecordTally(Tally{Store: 1, Count: 99}); err == nil {
		t.Error("a store's own tally was taken from another")
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
	e = open()
	defer e.Close()
	raise(6, 3)
	id, _ := e.Ident()
	want := []Tally{
		{Store: 1, Count: 3, Incarnations: []Incarnation{{ID: 5, From: 0}, {ID: 6, From: 2}}},
		{Store: 2, Count: 9, Incarnations: []Incarnation{{ID: 1, From: 0}}},
	}
	if !reflect.DeepEqual(id.Tallies, want) {
		t.Errorf("%v, want %v", id.Tallies, want)
	}
	for incarnation := range uint64(100) {
		raise(1000+incarnation, 4+incarnation)
	}
	if id, _ = e.Ident(); len(id.TallyOf(1).Incarnations) != layout.MaxIncarnations || id.TallyOf(1).Incarnations[0].ID != 1000+100-layout.MaxIncarnations {
		t.Errorf("%d incarnations from %v", len(id.TallyOf(1).Incarnations), id.TallyOf(1).Incarnations[0])
	}
}
