package node

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// userShards lists the shards of user data by their start.
func userShards(ctx context.Context, p *proc) ([]*pb.ShardInfo, error) {
	list, err := p.admin().ListShards(ctx, &pb.ListShardsRequest{})
	if err != nil {
		return nil, err
	}
	var out []*pb.ShardInfo
	for _, s := range list.Shards {
		if base.ShardID(s.ShardId) != base.MetaShard {
			out = append(out, s)
		}
	}
	slices.SortFunc(out, func(a, b *pb.ShardInfo) int { return bytes.Compare(a.Start, b.Start) })
	return out, nil
}

// mergeFirst merges the second user shard into the first, from a node, trying again while that may help. It returns
// what one good attempt took from its freeze on.
func mergeFirst(t *testing.T, p *proc) (d *base.Descriptor, took time.Duration) {
	t.Helper()
	eventually(t, "merge", func(ctx context.Context) error {
		shards, err := userShards(ctx, p)
		if err != nil {
			return err
		}
		if len(shards) < 2 {
			return fmt.Errorf("%d shards", len(shards))
		}
		m, err := p.n.needMember()
		if err != nil {
			return err
		}
		var start time.Time
		d, err = m.merges.Merge(ctx, base.ShardID(shards[0].ShardId), base.ShardID(shards[1].ShardId),
			func(phase string) {
				if phase == "freeze" {
					start = time.Now()
				}
			})
		took = time.Since(start)
		return err
	})
	return d, took
}

// Clients with old routes go on without an error: what they ask for at the shard that is gone they are sent to find.
func TestClientsDoNotNoticeAMerge(t *testing.T) { inVirtualTime(t, testClientsDoNotNoticeAMerge) }

func testClientsDoNotNoticeAMerge(t *testing.T) {
	ps := startSettled(t, 3, 4)
	seed := startSeed(t)
	ctx, cancel := context.WithCancel(testContext(t))
	var wg sync.WaitGroup
	ledgers := make([]*ledger, len(ps))
	for i, p := range ps {
		ledgers[i] = newLedger(seed + int64(i))
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("k%03d-%d-%d", n%4, i, n)
				// One try each: the router repairs its route by itself.
				if _, err := p.kv().Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(key)}); err == nil {
					ledgers[i].rows[key] = key
				} else if ctx.Err() == nil {
					t.Errorf("put %s: %v", key, err)
				}
				if _, err := p.kv().Get(ctx, &pb.GetRequest{Key: []byte(key)}); err != nil && ctx.Err() == nil {
					t.Errorf("get %s: %v", key, err)
				}
				if _, err := p.kv().Scan(ctx, &pb.ScanRequest{Start: []byte("k"), Limit: 3}); err != nil && ctx.Err() == nil {
					t.Errorf("scan: %v", err)
				}
			}
		})
	}
	var last *base.Descriptor
	for n := range 3 {
		before, err := userShards(ctx, ps[0])
		if err != nil {
			t.Fatal(err)
		}
		d, took := mergeFirst(t, ps[n])
		t.Logf("merged to %s in %s", d, took)
		last = d
		eventually(t, "the index follows", func(ctx context.Context) error {
			now, err := userShards(ctx, ps[0])
			if err == nil && len(now) >= len(before) {
				err = fmt.Errorf("%d shards, before %d", len(now), len(before))
			}
			return err
		})
	}
	cancel()
	wg.Wait()
	for i, l := range ledgers {
		if len(l.rows) == 0 {
			t.Error("nothing was written")
		}
		l.check(t, ps[(i+1)%3])
	}
	eventually(t, "every store has come to it", func(context.Context) error {
		for _, p := range ps {
			m := p.n.member.Load()
			if d, ok := m.store.Descriptor(last.Shard); !ok || d.Epoch != last.Epoch {
				return fmt.Errorf("%s has %v", p.name, d)
			}
		}
		return nil
	})
}

// The index follows a merge without waiting for the next regular report.
func TestTheIndexHasAMergeAtOnce(t *testing.T) { inVirtualTime(t, testTheIndexHasAMergeAtOnce) }

func testTheIndexHasAMergeAtOnce(t *testing.T) {
	var ps []*proc
	for i := range 3 {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.tune = func(c *Config) { c.Settings.ReportInterval = time.Hour }
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	eventually(t, "the index has both sides", func(ctx context.Context) error {
		shards, err := userShards(ctx, ps[0])
		if err == nil && len(shards) != 2 {
			err = fmt.Errorf("%d shards", len(shards))
		}
		return err
	})
	d, _ := mergeFirst(t, ps[2])
	eventually(t, "the index has the merged shard alone", func(ctx context.Context) error {
		shards, err := userShards(ctx, ps[0])
		if err != nil {
			return err
		}
		if len(shards) != 1 || shards[0].ShardId != uint64(d.Shard) || shards[0].Version != d.Epoch.Version ||
			string(shards[0].End) != string(d.End) {
			return fmt.Errorf("%v, want %s", shards, d)
		}
		return nil
	})
}

// freezeFirst freezes the second user shard for a merge into the first and leaves it so, as a driver does that dies.
func freezeFirst(t *testing.T, p *proc) (q shard.MergeOutcomeRequest) {
	t.Helper()
	eventually(t, "freeze", func(ctx context.Context) error {
		shards, err := userShards(ctx, p)
		if err != nil {
			return err
		}
		if len(shards) < 2 {
			return fmt.Errorf("%d shards", len(shards))
		}
		m, err := p.n.needMember()
		if err != nil {
			return err
		}
		left, err := m.shards.Status(ctx, base.ShardID(shards[0].ShardId))
		if err != nil {
			return err
		}
		right, err := m.shards.Status(ctx, base.ShardID(shards[1].ShardId))
		if err != nil {
			return err
		}
		l, r := left.Desc, right.Desc
		if err := apply.Mergeable(l, r); err != nil {
			return err
		}
		q = shard.MergeOutcomeRequest{ID: q.ID + 1, Left: l.Shard, Epoch: l.Epoch, Right: r.Shard}
		req := &pb.FreezeShardRequest{
			ClusterId: m.cluster[:], ShardId: uint64(r.Shard), MergeId: q.ID, ConfVer: r.Epoch.ConfVer, Version: r.Epoch.Version,
			IntoShardId: uint64(l.Shard), IntoConfVer: l.Epoch.ConfVer, IntoVersion: l.Epoch.Version,
		}
		_, _, err = cluster.CallLeader(ctx, m.routes, r.Shard, req, m.shards.Local.FreezeShard, pb.InternalServiceClient.FreezeShard)
		return err
	})
	return q
}

func TestAFrozenShardThawsIfItsMergeIsAbandoned(t *testing.T) {
	inVirtualTime(t, testAFrozenShardThawsIfItsMergeIsAbandoned)
}

func testAFrozenShardThawsIfItsMergeIsAbandoned(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	ctx := testContext(t)
	if _, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: []byte("x"), Value: []byte("1")}); err != nil {
		t.Fatal(err)
	}
	q := freezeFirst(t, ps[1])
	// A client that waits meanwhile gets through.
	eventually(t, "write after the thaw", func(ctx context.Context) error {
		_, err := ps[2].kv().Put(ctx, &pb.PutRequest{Key: []byte("x"), Value: []byte("2")})
		return err
	})
	m := ps[0].n.member.Load()
	if out, err := m.merges.Resolve(ctx, q, false); out != apply.MergeAborted || err != nil {
		t.Fatalf("the merge is %s, %v", out, err)
	}
	// Now it cannot be committed any more, by whoever comes late.
	r, _ := m.store.Descriptor(q.Right)
	late := &pb.CommitMergeRequest{
		ClusterId: m.cluster[:], ShardId: uint64(q.Left), MergeId: q.ID, ConfVer: q.Epoch.ConfVer, Version: q.Epoch.Version,
		RightDescriptor: r.Append(nil), FreezeIndex: 99,
	}
	_, _, err := cluster.CallLeader(ctx, m.routes, q.Left, late, m.shards.Local.CommitMerge, pb.InternalServiceClient.CommitMerge)
	if status.Code(err) != codes.FailedPrecondition {
		t.Fatalf("late commit: %v", err)
	}
	mergeFirst(t, ps[0])
	if got, err := ps[1].kv().Get(ctx, &pb.GetRequest{Key: []byte("x")}); err != nil || string(got.Value) != "2" {
		t.Fatal(got, err)
	}
}

func TestAMergeThatAReplicaDoesNotConfirmIsAborted(t *testing.T) {
	inVirtualTime(t, testAMergeThatAReplicaDoesNotConfirmIsAborted)
}

func testAMergeThatAReplicaDoesNotConfirmIsAborted(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	settled(t, ps[0], 2)
	eventually(t, "the left shard has a leader that stays up", func(ctx context.Context) error {
		_, _, err := ps[0].member().shards.TransferLeader(ctx, 2, ps[0].store())
		return err
	})
	var phases []string
	var err error
	eventually(t, "an attempt freezes the right shard", func(ctx context.Context) error {
		phases = nil
		_, err = ps[0].member().merges.Merge(ctx, 2, 101, func(phase string) {
			if phases = append(phases, phase); phase == "confirm" {
				ps[2].kill(0, 1)
			}
		})
		if !slices.Contains(phases, "confirm") {
			return err
		}
		return nil
	})
	if got := strings.Join(phases, " "); got != "look freeze confirm abort" || status.Code(err) != codes.Aborted {
		t.Fatalf("with a node that is down: phases %q, %v", got, err)
	}
	eventually(t, "the shard takes writes", func(ctx context.Context) error {
		_, err := ps[1].kv().Put(ctx, &pb.PutRequest{Key: []byte("x"), Value: []byte("1")})
		return err
	})
	ps[2].start()
	mergeFirst(t, ps[1])
}

// A store that was cut off while a shard was merged, moved away and forgotten removes what it still has of it.
func TestAStaleReplicaOfAMergedShardIsRemoved(t *testing.T) {
	inVirtualTime(t, testAStaleReplicaOfAMergedShardIsRemoved)
}

func testAStaleReplicaOfAMergedShardIsRemoved(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	settled(t, ps[0], 2)
	mergeFirst(t, ps[0])
	m := ps[2].n.member.Load()
	eventually(t, "merged everywhere", func(context.Context) error {
		for _, p := range ps {
			if _, ok := p.n.member.Load().store.Descriptor(101); ok {
				return errPending
			}
		}
		return nil
	})
	// A node that never had it, asked by a message of somebody who has not heard: it waits for a snapshot in vain.
	o := shard.Orphan{Shard: 101, Replica: 9}
	if p := m.orphans.FindProof(testContext(t), o); !p.Merged || p.From == 0 {
		t.Fatalf("proof %+v", p)
	}
	if err := m.store.RemoveReplica(testContext(t), 101, 9, shard.Proof{Merged: true}); err != nil {
		t.Fatal(err)
	}
}

func TestAFrozenShardIsThawedOnRequest(t *testing.T) {
	inVirtualTime(t, testAFrozenShardIsThawedOnRequest)
}

func testAFrozenShardIsThawedOnRequest(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	settled(t, ps[0], 2)
	q := freezeFirst(t, ps[1])
	ctx := testContext(t)
	got, err := ps[2].admin().ThawShard(ctx, &pb.ThawShardRequest{ShardId: uint64(q.Right)})
	if err != nil || !got.Thawed || got.MergeId != q.ID || got.IntoShardId != uint64(q.Left) {
		t.Fatal(got, err)
	}
	if _, err := ps[0].kv().Put(ctx, &pb.PutRequest{Key: []byte("x"), Value: []byte("1")}); err != nil {
		t.Fatal(err)
	}
	if got, err = ps[0].admin().ThawShard(ctx, &pb.ThawShardRequest{ShardId: uint64(q.Right)}); err != nil || got.Thawed {
		t.Fatalf("again: %v, %v", got, err)
	}
	h, err := ps[0].admin().Health(ctx, &pb.HealthRequest{})
	if err != nil || !h.Ok || h.Checks[len(h.Checks)-1].Name != "merges" {
		t.Fatal(h, err)
	}
}

// Releases that kept no record of how long a shard has ended where it does leave the decision to the stores of the frozen
// shard: each must still have its replica.
func TestAMergeWithoutARecordIsResolvedByTheReplicasLeft(t *testing.T) {
	inVirtualTime(t, testAMergeWithoutARecordIsResolvedByTheReplicasLeft)
}

func testAMergeWithoutARecordIsResolvedByTheReplicasLeft(t *testing.T) {
	ps := startProcs(t, 3)
	initAll(t, ps[0], ps, 1)
	splitAt(t, ps, []uint64{101}, "m")
	settled(t, ps[0], 2)
	m := ps[0].n.member.Load()
	r, _ := m.store.Descriptor(101)
	// The left shard is gone, and what ends at m now has done so only since a later version.
	q := shard.MergeOutcomeRequest{ID: 77, Left: 999, Right: 101, Start: string(r.Start)}
	ctx := testContext(t)
	if out, err := m.merges.Resolve(ctx, q, true); out != apply.MergeAborted || err != nil {
		t.Fatal(out, err)
	}
	lost := ps[2].n.member.Load().self
	ps[2].kill(0, 1)
	if out, err := m.merges.Resolve(ctx, q, true); out != apply.MergeUnknown || err == nil ||
		!strings.Contains(err.Error(), "on "+lost.String()+" could not be checked") {
		t.Fatal(out, err)
	}
}
