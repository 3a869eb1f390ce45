package scanskip

import (
	"bytes"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/base"
)

func key(s string) []byte { return append([]byte{base.SpaceUser}, s...) }

func write(t *testing.T, g *Gaps, k string) {
	var b pebble.Batch
	if err := b.Set(key(k), nil, nil); err != nil {
		t.Fatal(err)
	}
	g.End(g.Begin(&b))
}

func TestAWriteShortensAGapAlsoWhileTheGapIsBeingLearned(t *testing.T) {
	var g Gaps
	skipsTo := func(known uint64, want string) {
		t.Helper()
		if got := g.Skip(key("b"), known); !bytes.Equal(got, key(want)) {
			t.Errorf("a scan from b begins at %q, want %s", got, want)
		}
	}
	before, w := g.Learned(), g.Watch(key("a"))
	write(t, &g, "m")
	g.Learn(w, key("z"))
	skipsTo(g.Learned(), "m")
	skipsTo(before, "b") // this scan's iterator is older than the gap
	write(t, &g, "f")
	skipsTo(g.Learned(), "f")
	g.End(g.BeginAll())
	skipsTo(g.Learned(), "b")
}
