package placement

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestFirstShardsCoverTheUserSpaceAndSpreadTheirLeaders(t *testing.T) {
	for nodes := 1; nodes <= 6; nodes++ {
		var ns []Node
		for i := range nodes {
			ns = append(ns, Node{Address: fmt.Sprintf("h%d:1", i)})
		}
		var splits [][]byte
		for i := range 59 {
			splits = append(splits, fmt.Appendf(nil, "k%02d", 58-i))
		}
		f, err := newBootstrap(sampleCluster(), ns, splits)
		if err != nil {
			t.Fatal(err)
		}
		meta, shards := f.Descriptors()
		if err := meta.Validate(); err != nil || meta.Shard != base.MetaShard || meta.Replicas[0].Store != 1 {
			t.Errorf("%d nodes: meta %s: %v", nodes, meta, err)
		}
		at, firsts := base.UserStart(), map[base.StoreID]int{}
		for i, d := range shards {
			if err := d.Validate(); err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(d.Start, at) || d.Shard != base.ShardID(i+2) || len(d.Replicas) != min(nodes, 3) {
				t.Fatalf("%d nodes: shard %d is %s, want it to start at %x", nodes, i, d, at)
			}
			at = d.End
			firsts[d.Replicas[0].Store]++
		}
		if !bytes.Equal(at, base.UserEnd()) || len(shards) != 60 {
			t.Errorf("%d nodes: %d shards end at %x", nodes, len(shards), at)
		}
		for s := range nodes {
			if n := firsts[base.StoreID(s+1)]; n != 60/nodes {
				t.Errorf("%d nodes: n%d campaigns for %d of 60 shards", nodes, s+1, n)
			}
		}
		for i, p := range f.Contents() {
			if i > 0 && bytes.Compare(f.Contents()[i-1].Key, p.Key) >= 0 {
				t.Fatal("contents are not sorted")
			}
			if len(p.Key) == 0 || p.Key[0] != base.SpaceSystem {
				t.Fatalf("key %x is outside the meta shard", p.Key)
			}
		}
	}
}

func TestBootstrapRefusesWhatItCannotStore(t *testing.T) {
	one := []Node{{Address: "h:1"}}
	for name, c := range map[string]struct {
		nodes  []Node
		splits [][]byte
	}{
		"no nodes":      {nil, nil},
		"no address":    {[]Node{{}}, nil},
		"empty split":   {one, [][]byte{{}}},
		"long split":    {one, [][]byte{make([]byte, MaxSplitKey+1)}},
		"too much data": {one, manySplits(400)},
	} {
		if _, err := newBootstrap(sampleCluster(), c.nodes, c.splits); !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := newBootstrap(sampleCluster(), one, [][]byte{make([]byte, MaxSplitKey)}); err != nil {
		t.Errorf("longest split key: %v", err)
	}
}

func manySplits(n int) [][]byte {
	var out [][]byte
	for i := range n {
		out = append(out, append(bytes.Repeat([]byte{'x'}, MaxSplitKey-2), byte(i>>8), byte(i)))
	}
	return out
}

func TestARebuiltMetaShardServesLikeTheFirst(t *testing.T) {
	f := sampleBootstrap(t)
	meta, shards := f.Descriptors()
	all := append([]*base.Descriptor{meta}, shards...)
	pairs, err := RebuildContents(f.Cluster, f.Nodes, all, 1000, 50, 70)
	if err != nil {
		t.Fatal(err)
	}
	d := NewDirectory(newMemKV(pairs...))
	ctx := t.Context()
	if c, err := d.Cluster(ctx); err != nil || c.ID != f.Cluster.ID {
		t.Fatal(c, err)
	}
	if got, err := d.Bootstrap(ctx); got != nil || err != nil {
		t.Fatal("it has to be founded again:", got, err)
	}
	nodes, err := d.Nodes(ctx)
	if err != nil || len(nodes) != len(f.Nodes) {
		t.Fatal(nodes, err)
	}
	epochs, err := d.Epochs(ctx)
	if err != nil || len(epochs) != len(all) {
		t.Fatal(epochs, err)
	}
	if open, err := d.Creating(ctx, 10); err != nil || len(open) > 0 {
		t.Fatal(open, err)
	}
	for kind, want := range map[IDKind]uint64{ShardIDs: 1000, NodeIDs: 50, JobIDs: 70} {
		if got, err := d.AllocIDs(ctx, kind, 1); err != nil || got != want {
			t.Errorf("%s from %d, want %d: %v", kind, got, want, err)
		}
	}
	for what, err := range map[string]error{
		"a shard id to come": errorOf(RebuildContents(f.Cluster, f.Nodes, all, 2, 50, 70)),
		"a node id to come":  errorOf(RebuildContents(f.Cluster, f.Nodes, all, 1000, 2, 70)),
		"a bad node":         errorOf(RebuildContents(f.Cluster, []Node{{ID: 1}}, all, 1000, 50, 70)),
		"a bad shard":        errorOf(RebuildContents(f.Cluster, f.Nodes, []*base.Descriptor{{Shard: 3}}, 1000, 50, 70)),
	} {
		if !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func errorOf(_ []Pair, err error) error { return err }

func TestSkippedIDsAreNeverGivenOut(t *testing.T) {
	d := NewDirectory(newMemKV(sampleBootstrap(t).Contents()...))
	ctx := t.Context()
	if _, err := d.AllocIDs(ctx, ShardIDs, 1); err != nil { // reserves some
		t.Fatal(err)
	}
	for _, c := range []struct {
		kind               IDKind
		seen, margin, want uint64
	}{{ShardIDs, 500, 100, 601}, {JobIDs, 0, 10, 11}, {NodeIDs, 77, 10, 88}} {
		if err := d.SkipIDs(ctx, c.kind, c.seen, c.margin); err != nil {
			t.Fatal(err)
		}
		if got, err := d.AllocIDs(ctx, c.kind, 1); err != nil || got != c.want {
			t.Errorf("%s: %d, want %d: %v", c.kind, got, c.want, err)
		}
	}
	if err := d.SkipIDs(ctx, ShardIDs, 3, 0); err != nil {
		t.Fatal(err)
	}
	if got, err := d.AllocIDs(ctx, ShardIDs, 1); err != nil || got <= 601 {
		t.Errorf("the counter has fallen: %d %v", got, err)
	}
	broken := NewDirectory(newMemKV(Pair{Key: counterKey(ShardIDs), Value: []byte{9}}))
	if err := broken.SkipIDs(ctx, ShardIDs, 1, 1); err == nil || !strings.Contains(err.Error(), "counter") {
		t.Errorf("a broken counter: %v", err)
	}
}
