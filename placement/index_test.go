package placement

import (
	"context"
	"errors"
	"sync"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestIndexTakesOnlyNewerDescriptors(t *testing.T) {
	f := sampleBootstrap(t)
	meta, shards := f.Descriptors()
	d := NewDirectory(newMemKV(f.Contents()...))
	before, err := d.Epochs(t.Context())
	if err != nil || len(before) != len(shards)+1 {
		t.Fatalf("epochs: %v %v", before, err)
	}
	newer := func(old *base.Descriptor, by uint64) *base.Descriptor {
		n := old.Clone()
		n.Epoch.ConfVer += by
		n.NextReplicaID++
		n.Replicas = append(n.Replicas, base.ReplicaDesc{Replica: old.NextReplicaID, Store: 99, Role: base.RoleLearner})
		return n
	}
	if err := d.PutDescriptor(t.Context(), newer(shards[0], 3)); err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex
	done := map[base.ShardID]uint64{}
	descs := []*base.Descriptor{newer(meta, 1), newer(shards[0], 1), shards[1]}
	err = d.PutDescriptors(t.Context(), descs, func(x *base.Descriptor) {
		mu.Lock()
		defer mu.Unlock()
		done[x.Shard] = x.Epoch.ConfVer
	})
	if err != nil || len(done) != len(descs) {
		t.Fatalf("put: %v, done %v", err, done)
	}
	after, err := d.Epochs(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for id, want := range map[base.ShardID]uint64{meta.Shard: 2, shards[0].Shard: 4, shards[1].Shard: 1} {
		if after[id].ConfVer != want {
			t.Errorf("the index has %s at %s, want ConfVer %d", id, after[id], want)
		}
	}
}

func TestIndexReportsDescriptorsThatItCouldNotTake(t *testing.T) {
	f := sampleBootstrap(t)
	_, shards := f.Descriptors()
	d := NewDirectory(newMemKV(f.Contents()...))
	bad := shards[1].Clone()
	bad.Epoch.ConfVer++
	bad.End = append([]byte{base.SpaceUser}, make([]byte, MaxSplitKey+1)...) // too long for a key of the index
	bad.Start = base.UserStart()
	good := shards[0].Clone()
	good.Epoch.ConfVer++
	var done []base.ShardID
	err := d.PutDescriptors(t.Context(), []*base.Descriptor{bad, good}, func(x *base.Descriptor) { done = append(done, x.Shard) })
	if !errors.Is(err, ErrInvalid) || len(done) != 1 || done[0] != good.Shard {
		t.Errorf("put: %v, done %v", err, done)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := d.PutDescriptors(ctx, nil, nil); err != nil {
		t.Errorf("nothing to put: %v", err)
	}
}
