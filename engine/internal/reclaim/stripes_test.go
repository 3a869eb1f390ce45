package reclaim

import (
	"bytes"
	"encoding/hex"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2"
)

func TestTheFileOfStripesKeepsItsBytesAndShowsAnyDamage(t *testing.T) {
	written := &repacker{edges: edges{[]byte("a"), []byte("bc")}, overwritten: true}
	b, read := written.encode(), &repacker{}
	if got := hex.EncodeToString(b); got != "010101610262633ffa84b7" {
		t.Errorf("the file has %s", got)
	}
	for i := range b {
		flipped := bytes.Clone(b)
		flipped[i] ^= 1
		if read.decode(flipped) == nil || read.decode(b[:i]) == nil || read.edges != nil {
			t.Errorf("damage at byte %d is accepted", i)
		}
	}
	if err := read.decode(b); err != nil || !reflect.DeepEqual(read, written) {
		t.Errorf("read %q: %v", read.edges, err)
	}
}

func TestAStoreWithManyFilesIsCutOnlyWhileItIsOverwritten(t *testing.T) {
	r := newReclaimer(t)
	u := usage{live: 500 << 30, scale: 500 << 30, garbage: 50 << 30, expansion: 1}
	for _, step := range []struct {
		newRows float64
		cut     bool
	}{{0, false}, {1, false}, {0.9, false}, {0.5, true}, {0, true}, {1, false}} {
		const written = 100 << 30
		u.flushed += written
		u.live += step.newRows * written
		r.planCuts(t.Context(), u, 10_000)
		restarted := New(r.Config)
		restarted.LoadStripes(10_000)
		cut, cutAfterRestart := r.repacker.cuts.Load() != nil, restarted.repacker.cuts.Load() != nil
		if cut != step.cut || cutAfterRestart != step.cut {
			t.Errorf("%+v: cut: %t, and after a restart: %t", step, cut, cutAfterRestart)
		}
	}
}

func TestCompactionsPostponeCopiesWhileThereIsTooMuchGarbage(t *testing.T) {
	r := newReclaimer(t)
	var po pebble.Options
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{MaxBlobReferenceDepth: 100}
	}
	r.Rewrites.Govern(&po)
	for gib, want := range map[uint64]int{15: 100, 17: 200} {
		var m pebble.Metrics
		m.BlobFiles.ReferencedValueSize, m.BlobFiles.ValueSize = 10<<30, gib<<30
		r.Follow(&m)
		if got := po.Experimental.ValueSeparationPolicy().MaxBlobReferenceDepth; got != want {
			t.Errorf("with 10 GiB of values in %d GiB of files, the depth limit is %d", gib, got)
		}
	}
}

func TestTheDepthLimitRisesWithTheToleratedGarbage(t *testing.T) {
	r := newReclaimer(t)
	var po pebble.Options
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{MaxBlobReferenceDepth: 100}
	}
	r.Rewrites.Govern(&po)
	r.room()
	for most, want := range map[int64]int{4096: 277, 200: 200} {
		r.MostBlobDepth = most
		r.Follow(&pebble.Metrics{})
		if got := po.Experimental.ValueSeparationPolicy().MaxBlobReferenceDepth; got != want {
			t.Errorf("on an empty disk, and with at most %d files, the depth limit is %d", most, got)
		}
	}
}

func TestFilesEndAtTheTablesOfAKeyspaceThatHasAnEdge(t *testing.T) {
	const rows = "\x02_etcd/a/01234567/"
	r := newReclaimer(t)
	r.repacker.edges = edges{[]byte("\x02_etcd/-/a"), []byte(rows + "v1"), []byte(rows + "v2"), []byte("\x02user/1/key")}
	r.setCuts(0, true)
	got := bytes.ReplaceAll(bytes.Join(*r.repacker.cuts.Load(), []byte(" ")), []byte(rows), nil)
	if string(got) != "\x02_etcd/-/a c v v1 v2 x y \x02user/1/key" {
		t.Errorf("files end at %q", got)
	}
}
