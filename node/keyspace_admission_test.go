package node

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/users"
)

// keyspaceGauges returns the metrics of keyspaces with a prefix, by the rest of their names. Each is the sum over all keyspaces.
func (p *etcdProc) keyspaceGauges(prefix string) map[string]float64 {
	reg, sums := prometheus.NewRegistry(), map[string]float64{}
	reg.MustRegister(p.keyspaces().Collector())
	for _, family := range testutil.Result(reg.Gather())(p.t) {
		if name, ok := strings.CutPrefix(family.GetName(), "shardd_keyspace_"+prefix); ok {
			for _, m := range family.Metric {
				sums[name] += m.GetGauge().GetValue()
			}
		}
	}
	return sums
}

func (p *etcdProc) backlog() map[string]float64 { return p.keyspaceGauges("backlog_") }

// prepareRelief adds keys, leases and a user. Its result wants to remove all of them quickly, while puts keep arriving in vain.
func (p *etcdProc) prepareRelief() (wantRelief func()) {
	t := p.t
	changeUsers := func(ctx context.Context, req users.Request) error {
		_, err := p.keyspaces().ChangeUsers(ctx, testKeyspace, req)
		return err
	}
	const ttl = 100
	lease, granted := p.mustGrant(1000), time.Now()
	p.mustPut("held", "", lease)
	p.mustPut("abandoned", "", p.mustGrant(ttl))
	p.mustPut("garbage", "", 0)
	if err := changeUsers(testContext(t), &etcdpb.AuthUserAddRequest{Name: "u", Options: &etcdpb.UserAddOptions{NoPassword: true}}); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		if time.Since(granted) > ttl*time.Second {
			t.Fatal("the lease has ended before the keyspace was full")
		}
		var puts sync.WaitGroup
		defer puts.Wait()
		quickly := func(what string, call func(context.Context) error) {
			t.Helper()
			puts.Go(func() {
				if p.tryPut("growth", "") == nil {
					t.Errorf("a put passes before %s", what)
				}
			})
			time.Sleep(100 * time.Millisecond)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if err := call(ctx); err != nil {
				t.Errorf("%s: %v", what, err)
			}
		}
		quickly("the revocation", func(ctx context.Context) error {
			_, err := p.LeaseRevoke(ctx, &etcdpb.LeaseRevokeRequest{ID: lease})
			return err
		})
		quickly("the deletion", func(ctx context.Context) error {
			_, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte("garbage")})
			return err
		})
		quickly("the removal of a user", func(ctx context.Context) error { return changeUsers(ctx, &etcdpb.AuthUserDeleteRequest{Name: "u"}) })
		quickly("the compaction", func(ctx context.Context) error {
			_, err := p.Compact(ctx, &etcdpb.CompactionRequest{Revision: 2})
			return err
		})
		time.Sleep(time.Until(granted.Add((ttl + 2) * time.Second)))
		for _, key := range []string{"held", "abandoned", "garbage"} {
			if resp, err := p.Range(testContext(t), &etcdpb.RangeRequest{Key: []byte(key)}); err != nil || resp.Count != 0 {
				t.Errorf("%s reads as %v, %v", key, resp, err)
			}
		}
	}
}

func randomText(bytes int) string {
	b := make([]byte, bytes)
	rand.Read(b)
	return string(b)
}

func TestAnOversizedShardStopsOnlyGrowth(t *testing.T) {
	for name, start := range map[string]func(*testing.T, int, func(*Config)) []*etcdProc{"whole": startEtcd, "split": startSplitEtcd} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				p := start(t, 1, func(c *Config) { c.Settings.SplitBytes = 2 << 20 })[0]
				fill := func() {
					var err error
					for i := 0; i < 200 && err == nil; i++ {
						err = p.tryPut("busy", randomText(128<<10))
						time.Sleep(200 * time.Millisecond)
					}
					wantEtcdError(t, "with an oversized shard", err, etcdpb.ErrTooManyRequests)
				}
				wantRelief := p.prepareRelief()
				fill()
				wantRelief()
				if f := p.backlog(); f["wait_seconds"] > 1 {
					t.Errorf("the backlog is %v", f)
				}

				_, revision := p.countKeys()
				testutil.Result(p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: revision}))(t)
				eventually(t, "puts work again", func(context.Context) error { return p.tryPut("small", "") })
				p.wantSoundKeyspace(testKeyspace, 2)

				fill()
				if err := p.member().keyspaceManager().Delete(testContext(t), testKeyspace); err != nil {
					t.Errorf("the deletion of the keyspace: %v", err)
				}
			})
		})
	}
}

func wantSmallerParts(t *testing.T, err error) {
	t.Helper()
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "in smaller parts") {
		t.Errorf("got %v, want the advice to delete in smaller parts", err)
	}
}

func TestAStuckKeyspaceAcceptsALargeDeletionOrAsksForSmallerOnes(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSplitEtcd(t, 1, func(c *Config) { c.Settings.MemoryBytes = 1 << 30 })[0]
		lost := joinProc(t, "node2", p.proc)
		p.job(&pb.JobSpec{Kind: "move", ShardId: shardOfM, FromNode: p.id(t), ToNode: lost.id(t)})
		const keys = 500 // a batch has room for the deletions of about 160
		key := func(i int) []byte { return fmt.Appendf(nil, "a%03d%s", i, strings.Repeat("k", 3900)) }
		for i := range keys {
			p.mustPut(string(key(i)), "", 0)
		}
		p.awaitIndex()
		time.Sleep(2 * time.Second) // for the round that follows the move
		p.mustPut("m", "unindexed", 0)
		lost.halt()
		time.Sleep(15 * time.Second) // until the indexer has failed

		deleted := 0
		deleteNext := func(count int) error {
			resp, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: key(deleted), RangeEnd: key(deleted + count)})
			deleted += int(resp.GetDeleted())
			return err
		}
		wantSmallerParts(t, deleteNext(200))
		testutil.Must(t, deleteNext(100))
		testutil.Must(t, deleteNext(100))

		for p.tryPut("growth", strings.Repeat("v", 128<<10)) == nil {
		}
		testutil.Must(t, deleteNext(150))
		wantSmallerParts(t, deleteNext(150))
		var err error
		for err == nil && deleted < keys {
			err = deleteNext(10)
		}
		wantEtcdError(t, "once no deletion fits", err, etcdpb.ErrNoLeader)
		if used := p.keyspaceGauges("unindexed_")["bytes"]; deleted == 350 || used > 8<<20 {
			t.Errorf("%d keys are deleted, and the tail takes %.0f bytes", deleted, used)
		}

		lost.start()
		p.awaitIndex()
		testutil.Must(t, deleteNext(keys-deleted))
		p.wantSoundKeyspace(testKeyspace, 2)
	})
}

func TestWritersThatOutrunTheIndexerWaitAndNeverFail(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const writers, puts, limit = 40, 4, 8 << 20
		p, others := sequencerOf(startSplitEtcd(t, 3, func(c *Config) { c.Settings.MemoryBytes = 512 << 20 }))
		others[0].takeLeadership(shardOfVersions)
		clusterOf(t).Net.ChangeLink(p.Host, others[0].Host, func(l *memnet.Link) { l.Latency = 50 * time.Millisecond })
		var all sync.WaitGroup
		var wasFull atomic.Bool
		for i := range writers {
			all.Go(func() {
				for range puts {
					if err := p.tryPut(fmt.Sprint("k", i), strings.Repeat("v", (1+i%8)*20<<10)); err != nil {
						t.Errorf("writer %d: %v", i, err)
					}
					used := p.keyspaceGauges("unindexed_")["bytes"]
					if used > limit*3/4 {
						t.Errorf("the tail takes %.0f bytes", used)
					}
					wasFull.CompareAndSwap(false, used >= limit/2)
				}
			})
		}
		all.Wait()
		if !wasFull.Load() {
			t.Error("the tail has never been full")
		}
		p.wantSoundKeyspace(testKeyspace, writers)
	})
}

func TestTheTailsOfManyKeyspacesKeepTheirMemoryLimit(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const keyspaces, limit = 8, 8 << 20
		p := startEtcd(t, 1, func(c *Config) { c.Settings.MemoryBytes = 512 << 20 })[0]
		lost := joinProc(t, "node2", p.proc)
		put := func(i int, key string, size int) error {
			_, err := p.keyspaces().Put(testContext(t), fmt.Sprint("k", i), &etcdpb.PutRequest{Key: []byte(key), Value: make([]byte, size)})
			return err
		}
		var shards []uint64
		var splits []string
		for i := range keyspaces {
			name := fmt.Sprint("k", i)
			if err := p.member().keyspaceManager().Create(testContext(t), name, catalog.Limits{}); err != nil {
				t.Fatal(err)
			}
			prefix := string(testutil.Result(p.keyspaces().Catalog().Describe(testContext(t), name))(t).Prefix)
			shards, splits = append(shards, uint64(101+2*i), uint64(102+2*i)), append(splits, prefix+"v", prefix+"x")
		}
		splitAt(t, []*proc{p.proc}, shards, splits...)
		settled(t, p.proc, 1+len(shards))
		for i := range keyspaces {
			p.job(&pb.JobSpec{Kind: "move", ShardId: shards[2*i], FromNode: p.id(t), ToNode: lost.id(t)})
			if err := put(i, "first", 1); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(3 * time.Second) // for the indexers
		lost.halt()

		var puts sync.WaitGroup
		for i := range keyspaces {
			puts.Go(func() { _ = put(i, "large", 1_400_000) }) // those that do not fit fail
		}
		puts.Wait()
		if used := p.keyspaceGauges("unindexed_")["bytes"]; used > limit || used < limit/2 {
			t.Errorf("the tails take %.0f bytes", used)
		}
		lost.start()
		for i := range keyspaces {
			eventually(t, "puts work again", func(context.Context) error { return put(i, "large", 1_400_000) })
		}
	})
}
