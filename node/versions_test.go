package node

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/memnet"
)

// previousRelease has a node support only the latest cluster version of the previous release.
func previousRelease(n *Node) {
	n.versions.Supported = clusterversion.Range{Least: clusterversion.Oldest, Greatest: clusterversion.Oldest}
}

// olderProcs makes a cluster of nodes that all run the previous release.
func olderProcs(t *testing.T, n int, settle time.Duration) []*proc {
	t.Helper()
	var ps []*proc
	for i := range n {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.made = previousRelease
		p.tune = func(cfg *Config) { cfg.Settings.UpgradeSettle = settle }
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, 2)
	settled(t, ps[0], 2)
	return ps
}

// upgrade starts a node again with the binary of today.
func (p *proc) upgrade() {
	p.t.Helper()
	if err := p.term(); err != nil {
		p.t.Fatal(err)
	}
	p.made = nil
	p.start()
}

func (p *proc) versions(t *testing.T) *pb.Versions {
	t.Helper()
	st, err := p.admin().NodeStatus(testContext(t), &pb.NodeStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return st.Versions
}

// reached waits until every node writes a version.
func reached(t *testing.T, ps []*proc, want clusterversion.Version) {
	t.Helper()
	eventually(t, fmt.Sprintf("all nodes are at version %s", want), func(ctx context.Context) error {
		for _, p := range ps {
			st, err := p.admin().NodeStatus(ctx, &pb.NodeStatusRequest{})
			if err != nil {
				return err
			}
			if v := st.Versions; v.Cluster != uint32(want) || v.Accepted != uint32(want) {
				return fmt.Errorf("%s is at %v", p.name, v)
			}
		}
		return nil
	})
}

func TestANewClusterBeginsWithTheHighestCommonVersion(t *testing.T) {
	inVirtualTime(t, testANewClusterBeginsWithTheHighestCommonVersion)
}

func testANewClusterBeginsWithTheHighestCommonVersion(t *testing.T) {
	ps := startProcs(t, 2)
	initAll(t, ps[0], ps, 1)
	reached(t, ps, clusterversion.Latest)
	joined := newProc(t, "joined")
	joined.join = addrs(ps)
	joined.start().ready()
	reached(t, []*proc{joined}, clusterversion.Latest)
	_, err := pb.NewInternalServiceClient(ps[1].conn).Join(testContext(t), &pb.JoinRequest{
		Address: "old:1", Nonce: make([]byte, 16), Versions: &pb.Versions{Least: 1, Greatest: 7},
	})
	want := fmt.Sprintf("the node at old:1 supports cluster version 1 to 7, but the cluster is at %s: upgrade that node to a newer release",
		clusterversion.Latest)
	if status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
		t.Errorf("a node of the previous release joins: %v", err)
	}

	mixed := startProcs(t, 1)
	old := newProc(t, "old")
	old.made = previousRelease
	mixed = append(mixed, old.start())
	initAll(t, mixed[0], mixed, 1)
	for _, p := range mixed {
		if v := p.versions(t); v.Cluster != 7 || v.Accepted != 7 {
			t.Errorf("%s, in a cluster with an older node, is at %v", p.name, v)
		}
	}
}

func TestTheVersionRisesOnceAllNodesSpeakIt(t *testing.T) {
	inVirtualTime(t, testTheVersionRisesOnceAllNodesSpeakIt)
}

func testTheVersionRisesOnceAllNodesSpeakIt(t *testing.T) {
	ps := olderProcs(t, 3, 0)
	finalize := func(p *proc) (*pb.ClusterVersionResponse, error) {
		resp, err := p.admin().SetClusterVersion(testContext(t), &pb.SetClusterVersionRequest{Finalize: true})
		return resp.GetState(), err
	}
	last := ps[2]
	lastID := last.store()
	ps[0].upgrade()
	eventually(t, "the older nodes are named", func(ctx context.Context) error {
		_, err := finalize(ps[0])
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "supports only cluster version 7") {
			return fmt.Errorf("finalize: %v", err)
		}
		return nil
	})
	if err := last.term(); err != nil {
		t.Fatal(err)
	}
	ps[1].upgrade()
	ps[0].upgrade() // whoever leads the meta shard now has never heard of the node that is down
	eventually(t, "the node that is down is named", func(ctx context.Context) error {
		_, err := finalize(ps[1])
		if want := lastID.String() + " (" + last.Addr() + ") does not report"; !strings.Contains(fmt.Sprint(err), want) {
			return fmt.Errorf("finalize: %v", err)
		}
		return nil
	})
	last.made = nil
	last.start()
	eventually(t, "nothing is in the way", func(ctx context.Context) error {
		st, err := last.admin().ClusterVersion(ctx, &pb.ClusterVersionRequest{})
		if err != nil || st.Next != uint32(clusterversion.Latest) || st.Cluster != 7 || len(st.Waiting) > 0 || st.RaiseInMs == 0 {
			return fmt.Errorf("%v, %v", st, err)
		}
		return nil
	})
	for _, p := range ps {
		if v := p.versions(t); v.Accepted != 7 {
			t.Fatalf("%s: %v before the upgrade was finalized: it can no longer go back", p.name, v)
		}
	}
	if _, err := finalize(ps[1]); err != nil {
		t.Fatal(err)
	}
	reached(t, ps, clusterversion.Latest)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 5, 2)
	l.check(t, last)

	// A node that comes back with the older release ends, and says why. (Its engine would say so before.)
	if err := last.term(); err != nil {
		t.Fatal(err)
	}
	last.made = previousRelease
	last.start()
	<-last.Done()
	if engine.ExitCode(last.Wait()) != engine.ExitNewerFormat ||
		!strings.Contains(last.Wait().Error(), lastID.String()+" supports cluster version 7, but the cluster is at "+clusterversion.Latest.String()) {
		t.Errorf("it ended with %v", last.Wait())
	}
}

func TestTheClusterRisesByItselfUnlessItIsPaused(t *testing.T) {
	inVirtualTime(t, testTheClusterRisesByItselfUnlessItIsPaused)
}

func testTheClusterRisesByItselfUnlessItIsPaused(t *testing.T) {
	ps := olderProcs(t, 1, -1)
	p, yes, no := ps[0], true, false
	set := func(paused *bool) {
		t.Helper()
		if _, err := p.admin().SetClusterVersion(testContext(t), &pb.SetClusterVersionRequest{Paused: paused}); err != nil {
			t.Fatal(err)
		}
	}
	set(&yes)
	p.upgrade()
	p.ready()
	var rounds uint64
	eventually(t, "rounds pass", func(ctx context.Context) error {
		st, err := p.admin().BalanceStatus(ctx, &pb.BalanceStatusRequest{})
		if err == nil && rounds == 0 {
			rounds = st.Rounds + 5
		}
		if err == nil && st.Rounds < rounds {
			err = errPending
		}
		return err
	})
	st, err := p.admin().ClusterVersion(testContext(t), &pb.ClusterVersionRequest{})
	if err != nil || st.Cluster != 7 || st.Accepted != 7 || st.Next != uint32(clusterversion.Latest) || !st.Paused {
		t.Fatalf("%v, %v", st, err)
	}
	set(&no)
	reached(t, ps, clusterversion.Latest)
}

func TestANodeThatWasJustStoppedForARollbackBlocksTheUpgrade(t *testing.T) {
	const settle = 20 * time.Second
	for name, byHand := range map[string]bool{"finalized by an operator": true, "finalized by itself": false} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := olderProcs(t, 3, settle)
			for _, p := range ps {
				p.upgrade()
				p.ready()
			}
			var left time.Duration
			eventually(t, "all nodes support the next version", func(ctx context.Context) error {
				st, err := ps[0].admin().ClusterVersion(ctx, &pb.ClusterVersionRequest{})
				left = time.Duration(st.GetRaiseInMs()) * time.Millisecond
				if left == 0 {
					return fmt.Errorf("%v, %v", st, err)
				}
				return nil
			})
			ps = metaLeaderFirst(t, ps)
			if !byHand {
				time.Sleep(left - 100*time.Millisecond)
			}
			for _, p := range ps[:2] { // no connection breaks, as when a machine is switched off
				clusterOf(t).Net.ChangeLink(p.Host, ps[2].Host, func(l *memnet.Link) { l.Cut = true })
				clusterOf(t).Net.ChangeLink(ps[2].Host, p.Host, func(l *memnet.Link) { l.Cut = true })
			}
			if byHand {
				_, err := ps[1].admin().SetClusterVersion(testContext(t), &pb.SetClusterVersionRequest{Finalize: true})
				if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "does not report") {
					t.Errorf("finalize: %v", err)
				}
			}
			eventually(t, "the node blocks the upgrade", func(ctx context.Context) error {
				st, err := ps[0].admin().ClusterVersion(ctx, &pb.ClusterVersionRequest{})
				if len(st.GetWaiting()) == 0 {
					return fmt.Errorf("%v, %v", st, err)
				}
				if st.Accepted != 7 {
					t.Errorf("the other nodes can no longer be rolled back: %v", st)
				}
				return nil
			})
		})
	}
}
