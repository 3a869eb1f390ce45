package node

import (
	"context"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
)

// shardsOfKeyspace returns the local shards that hold the rows of a keyspace.
func (p *etcdProc) shardsOfKeyspace(name string) (ids []base.ShardID) {
	p.t.Helper()
	info, err := p.keyspaces().Catalog().Describe(testContext(p.t), name)
	if err != nil {
		p.t.Fatal(err)
	}
	start := base.UserKey(info.Prefix)
	for _, l := range p.member().leaderships(wire.Span{Start: start, End: base.PrefixEnd(start)}) {
		ids = append(ids, l.Shard)
	}
	return ids
}

// putRandomValues writes values that cannot be compressed to a keyspace.
func (p *etcdProc) putRandomValues(name, prefix string, keys, size int) {
	p.t.Helper()
	random := rand.NewChaCha8(sha256.Sum256([]byte(name + prefix)))
	ctx := testContext(p.t)
	for i := range keys {
		put := &etcdpb.PutRequest{Key: fmt.Appendf(nil, "%s%04d", prefix, i), Value: make([]byte, size)}
		_, _ = random.Read(put.Value)
		if _, err := p.keyspaces().Put(ctx, name, put); err != nil {
			p.t.Fatal(err)
		}
	}
}

// awaitPlacement calls done once a second until it returns true.
func (p *etcdProc) awaitPlacement(what string, done func() bool) {
	p.t.Helper()
	for deadline := time.Now().Add(3 * time.Minute); !done(); time.Sleep(time.Second) {
		if time.Now().After(deadline) {
			subject := &pb.WhyRequest_ShardId{ShardId: uint64(p.shardsOfKeyspace(testKeyspace)[0])}
			why, err := p.admin().Why(testContext(p.t), &pb.WhyRequest{Subject: subject})
			p.t.Fatalf("timed out waiting until %s: %v, %v", what, why, err)
		}
	}
}

func TestOnlyALargeKeyspaceIsCut(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.NoBalance, cfg.Settings.SplitBytes = false, 1<<20 })[0]
		small := []string{"a", "b", "c"}
		for _, name := range small {
			if err := p.member().keyspaceManager().Create(testContext(t), name, catalog.Limits{QuotaBytes: 1 << 30}); err != nil {
				t.Fatal(err)
			}
			p.putRandomValues(name, "k", 36, 16<<10)
		}
		p.awaitPlacement("the shard with all keyspaces is split", func() bool {
			return !slices.Equal(p.shardsOfKeyspace("a"), p.shardsOfKeyspace("c"))
		})
		written := 0
		p.awaitPlacement("the growing keyspace is split", func() bool {
			p.putRandomValues(testKeyspace, fmt.Sprint(written), 1, 16<<10)
			written++
			return len(p.shardsOfKeyspace(testKeyspace)) > 1
		})
		if written*16<<10 < 7<<20/8 {
			t.Errorf("the keyspace was cut at %d KiB, far below the split size", written*16)
		}
		for _, name := range small {
			if ids := p.shardsOfKeyspace(name); len(ids) != 1 {
				t.Errorf("the small keyspace %s lies in the shards %v", name, ids)
			}
		}
	})
}

// The shard of a single node lacks replicas for ever, and it is split twice before the keyspace is cut. Neither may stop the writer.
func TestAGrowingKeyspaceIsSplitBeforeItsShardRejectsWrites(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.NoBalance, cfg.Settings.SplitBytes = false, 1<<20 })[0]
		time.Sleep(80 * time.Second) // the search for more replicas now pauses for over a minute
		for i := range 160 {
			began := time.Now()
			if p.putRandomValues(testKeyspace, fmt.Sprint(i), 1, 16<<10); time.Since(began) > 3*time.Second {
				t.Fatalf("put %d took %s", i, time.Since(began))
			}
			time.Sleep(125 * time.Millisecond)
		}
		if ids := p.shardsOfKeyspace(testKeyspace); len(ids) < 2 {
			t.Errorf("the keyspace lies in the shards %v", ids)
		}
	})
}

func TestLoadSplitsCutOnlyBetweenKeyspaces(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.NoBalance, cfg.Settings.SplitLoadRequests = false, 100 })[0]
		if err := p.member().keyspaceManager().Create(testContext(t), "a", catalog.Limits{QuotaBytes: 1 << 30}); err != nil {
			t.Fatal(err)
		}
		// Reads of many different rows are a load that a split inside a keyspace would divide well.
		load := func(names ...string) {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			for _, name := range names {
				var keys [][]byte
				for i := range 128 {
					keys = append(keys, fmt.Appendf(base.KeyspacePrefix(name), "00000000/c%03d", i))
				}
				for _, key := range keys {
					if _, err := p.member().router.Do(ctx, wire.Op{Code: wire.OpGet, Key: base.UserKey(key)}); err != nil {
						t.Fatal(err)
					}
				}
			}
		}
		p.awaitPlacement("the busy shard is split", func() bool {
			load("a", testKeyspace)
			return !slices.Equal(p.shardsOfKeyspace("a"), p.shardsOfKeyspace(testKeyspace))
		})
		id := p.shardsOfKeyspace("a")[0]
		p.awaitPlacement("the leader has sampled the load of one keyspace", func() bool {
			load("a", "a")
			sample, err := p.member().store.LoadSample(id, 0)
			split := sample.Split
			if err != nil || split.Key != nil {
				t.Fatalf("the leader would split at %q, %v", split.Key, err)
			}
			return split.Samples >= 20
		})
	})
}

func TestThePartsOfABusySmallKeyspaceMerge(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startEtcd(t, 3, func(cfg *Config) { cfg.Settings.NoBalance, cfg.Settings.MergeAge = false, 10*time.Second })[0]
		p.putRandomValues(testKeyspace, "k", 4, 100)
		info, err := p.keyspaces().Catalog().Describe(testContext(t), testKeyspace)
		if err != nil {
			t.Fatal(err)
		}
		spec := &pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey(slices.Concat(info.Prefix, []byte("v")))}}
		if _, err := p.admin().StartJob(testContext(t), &pb.StartJobRequest{Spec: spec}); err != nil {
			t.Fatal(err)
		}
		for _, want := range []int{2, 1} {
			p.awaitPlacement(fmt.Sprintf("the keyspace has %d shards", want), func() bool {
				p.putRandomValues(testKeyspace, "k", 16, 100)
				return len(p.shardsOfKeyspace(testKeyspace)) == want
			})
			p.awaitLog(want > 1)
		}
	})
}
