package node

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
)

func delayLinks(t *testing.T, ps []*proc) {
	for _, from := range ps {
		for _, to := range ps {
			clusterOf(t).Net.ChangeLink(from.Host, to.Host, func(l *memnet.Link) { l.Latency = time.Millisecond })
		}
	}
}

// alternatingWriter puts the keys a and z in turn, which lie in two shards.
type alternatingWriter struct {
	mu       sync.Mutex
	versions []uint64 // of the acknowledged puts
}

func (w *alternatingWriter) run(ctx context.Context, t *testing.T, p *proc) {
	for n := 0; ctxutil.Sleep(ctx, time.Millisecond); n++ {
		resp, err := p.kv().Put(t.Context(), &pb.PutRequest{Key: []byte{"az"[n%2]}})
		if err != nil {
			t.Error(err)
			return
		}
		w.mu.Lock()
		w.versions = append(w.versions, resp.Version)
		w.mu.Unlock()
	}
}

func (w *alternatingWriter) acknowledged() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.versions)
}

// twoShardState is the highest version in each shard at one instant, which came after some puts were acknowledged.
type twoShardState struct {
	after      int
	timestamps [2]uint64
}

// check wants a state to have a prefix of the puts, with all that were acknowledged before it. The writer must have ended.
func (w *alternatingWriter) check(t *testing.T, s twoShardState) {
	t.Helper()
	prefix := 0
	for n, version := range w.versions {
		if version > s.timestamps[n%2] {
			continue
		}
		if n > prefix {
			t.Errorf("%+v has put %d, but not put %d", s, n, prefix)
		}
		prefix = n + 1
	}
	if prefix < s.after {
		t.Errorf("%+v has only %d puts", s, prefix)
	}
}

func TestEveryCutSucceedsAndIsOneInstantWhileLeadersChange(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 2)
		views := ps[0].member().views
		var moving uint64
		eventually(t, "a first cut", func(ctx context.Context) error {
			cut, err := views.Cut(ctx, nil)
			if err == nil {
				moving = cut.Shards[1].ShardId
			}
			return err
		})
		delayLinks(t, ps)
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		var w alternatingWriter
		wg.Go(func() { w.run(ctx, t, ps[1]) })
		transfers := 0
		wg.Go(func() {
			for n := uint64(0); ctxutil.Sleep(ctx, 5*time.Millisecond); n++ {
				if _, err := ps[2].admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: moving, ToNode: 1 + n%3}); err == nil {
					transfers++
				}
			}
		})
		var states []twoShardState
		for range 20 {
			time.Sleep(7 * time.Millisecond)
			after := w.acknowledged()
			cut, err := views.Cut(ctx, nil)
			if err != nil {
				t.Error(err)
				break
			}
			states = append(states, twoShardState{after, [2]uint64{cut.Shards[0].Stamp, cut.Shards[1].Stamp}})
		}
		stop()
		wg.Wait()
		for _, s := range states {
			w.check(t, s)
		}
		if transfers < 5 || len(w.versions) < 10 {
			t.Errorf("only %d transfers and %d puts have passed the cuts", transfers, len(w.versions))
		}
	})
}

func TestCutsAndViewsDoNotPauseWritesForASlowDisk(t *testing.T) {
	for name, slowLeader := range map[string]bool{"of the leader": true, "of both followers": false} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := startSettled(t, 3, 2)
			newLedger(1).put(t, ps[0], 10, 2)
			views := ps[0].member().views
			leader, _, _ := ps[0].member().store.Leader(2)
			for _, p := range ps {
				if (p.store() == leader) == slowLeader {
					p.Disk().DelayLogSyncs(300 * time.Millisecond)
				}
			}
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			var wg sync.WaitGroup
			var w alternatingWriter
			wg.Go(func() { w.run(ctx, t, ps[1]) })
			var states []twoShardState
			for range 8 {
				time.Sleep(170 * time.Millisecond)
				after := w.acknowledged()
				cut := testutil.Result(views.Cut(ctx, nil))(t)
				states = append(states, twoShardState{after, [2]uint64{cut.Shards[0].Stamp, cut.Shards[1].Stamp}})
				opened := testutil.Result(views.OpenView(ctx, &pb.OpenViewRequest{}))(t)
				if opened.HeldUs > 5000 {
					t.Errorf("writes were paused for %d µs", opened.HeldUs)
				}
				testutil.Result(views.CloseView(ctx, &pb.CloseViewRequest{ViewId: opened.ViewId}))(t)
			}
			stop()
			wg.Wait()
			for _, s := range states {
				w.check(t, s)
			}
		})
	}
}

// The node's copy of its followers has later rows of the shards that it leads, so it must not stand in for their lost copy.
func TestANodeThatRestartsAfterTheCutGetsNoCopyOfTheView(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 1)[0]
		const id = "00000000000000aa"
		ctx, all := testContext(t), []*pb.ViewRange{{}}
		before := p.member().views
		_, err := before.SurveyShards(ctx, &pb.SurveyShardsRequest{ViewId: id, Ranges: all, Missing: all})
		testutil.Must(t, err)
		held, err := before.HoldShards(ctx, &pb.HoldShardsRequest{ViewId: id, Ranges: all, Copy: true})
		if err != nil || !held.Copied {
			t.Fatalf("%v, %v", held, err)
		}
		_, err = before.ReleaseShards(ctx, &pb.ReleaseShardsRequest{ViewId: id})
		testutil.Must(t, err)

		p.kill(0, 0)
		p.start()
		settled(t, p, 1)
		after := p.member().views
		if _, err := after.PinShards(ctx, &pb.PinShardsRequest{ViewId: id, LeadersCopied: true}); status.Code(err) != codes.NotFound {
			t.Errorf("Pin after the restart: %v", err)
		}
		if _, err := after.PublishPlan(ctx, &pb.PublishPlanRequest{Plan: &pb.ViewPlan{ViewId: id, TtlMs: 1000}}); err == nil {
			t.Error("the view was published")
		}
	})
}
