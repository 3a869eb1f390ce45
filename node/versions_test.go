package node

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

// A release need not bring a cluster version, so these tests upgrade from this release to a pretended next one.
const thisVersion, nextVersion = clusterversion.Latest, clusterversion.Latest + 1

// nextStore stands in for the engine of the next release, which can record nextVersion.
type nextStore struct {
	gate     *clusterversion.Gate // outlasts a restart, as the ident does
	accepted atomic.Bool
}

func (s *nextStore) AcceptedVersion() clusterversion.Version {
	if s.accepted.Load() {
		return nextVersion
	}
	return thisVersion
}

func (s *nextStore) AcceptVersion(v clusterversion.Version) error {
	s.accepted.CompareAndSwap(false, v == nextVersion)
	return nil
}

func (s *nextStore) RaiseVersion(v clusterversion.Version) error {
	defer s.gate.Raise(v)
	return s.AcceptVersion(v)
}

// withNextRelease has a node run the next release from its next start on.
func (p *proc) withNextRelease() *proc {
	store := &nextStore{gate: clusterversion.NewGate(thisVersion)}
	p.made = func(n *Node) {
		n.gate = store.gate
		*n.versions = membership.LocalVersions{
			Supported: clusterversion.Range{Least: thisVersion, Greatest: nextVersion}, Gate: store.gate, Engine: store,
		}
	}
	return p
}

// olderProcs makes a cluster of nodes that all run this release, and have yet to be upgraded.
func olderProcs(t *testing.T, n int, settle time.Duration) []*proc {
	t.Helper()
	var ps []*proc
	for i := range n {
		p := newProc(t, fmt.Sprintf("p%d", i))
		p.tune = func(cfg *Config) { cfg.Settings.UpgradeSettle = settle }
		ps = append(ps, p.start())
	}
	initAll(t, ps[0], ps, 2)
	settled(t, ps[0], 2)
	return ps
}

// upgrade starts a node again with the next release.
func (p *proc) upgrade() {
	p.t.Helper()
	if err := p.term(); err != nil {
		p.t.Fatal(err)
	}
	p.withNextRelease().start()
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
	ps := []*proc{newProc(t, "a").withNextRelease().start(), newProc(t, "b").withNextRelease().start()}
	initAll(t, ps[0], ps, 1)
	reached(t, ps, nextVersion)
	joined := newProc(t, "joined").withNextRelease()
	joined.join = addrs(ps)
	joined.start().ready()
	reached(t, []*proc{joined}, nextVersion)
	_, err := pb.NewInternalServiceClient(ps[1].conn).Join(testContext(t), &pb.JoinRequest{
		Address: "old:1", Nonce: make([]byte, 16), Versions: &pb.Versions{Least: 1, Greatest: uint32(thisVersion)},
	})
	want := fmt.Sprintf("the node at old:1 supports cluster version 1 to %s, but the cluster is at %s: upgrade that node to a newer release",
		thisVersion, nextVersion)
	if status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
		t.Errorf("a node of the previous release joins: %v", err)
	}

	mixed := []*proc{newProc(t, "new").withNextRelease().start(), newProc(t, "old").start()}
	initAll(t, mixed[0], mixed, 1)
	for _, p := range mixed {
		if v := p.versions(t); v.Cluster != uint32(thisVersion) || v.Accepted != uint32(thisVersion) {
			t.Errorf("%s, in a cluster with an older node, is at %v", p.name, v)
		}
	}
}

func TestTheVersionRisesOnceAllNodesSupportIt(t *testing.T) {
	inVirtualTime(t, testTheVersionRisesOnceAllNodesSupportIt)
}

func testTheVersionRisesOnceAllNodesSupportIt(t *testing.T) {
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
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "supports only cluster version "+clusterversion.Own.String()) {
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
	last.withNextRelease().start()
	eventually(t, "nothing is in the way", func(ctx context.Context) error {
		st, err := last.admin().ClusterVersion(ctx, &pb.ClusterVersionRequest{})
		if err != nil || st.Next != uint32(nextVersion) || st.Cluster != uint32(thisVersion) || len(st.Waiting) > 0 || st.RaiseInMs == 0 {
			return fmt.Errorf("%v, %v", st, err)
		}
		return nil
	})
	for _, p := range ps {
		if v := p.versions(t); v.Accepted != uint32(thisVersion) {
			t.Fatalf("%s: %v before the upgrade was finalized: it can no longer go back", p.name, v)
		}
	}
	if _, err := finalize(ps[1]); err != nil {
		t.Fatal(err)
	}
	reached(t, ps, nextVersion)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 5, 2)
	l.check(t, last)

	// A node that comes back with the older release ends, and says why. (Its engine would say so before.)
	if err := last.term(); err != nil {
		t.Fatal(err)
	}
	last.made = nil
	last.start()
	<-last.Done()
	if engine.ExitCode(last.Wait()) != engine.ExitNewerFormat ||
		!strings.Contains(last.Wait().Error(), fmt.Sprintf("%s supports cluster version %s, but the cluster is at %s", lastID, clusterversion.Own, nextVersion)) {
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
	if err != nil || st.Cluster != uint32(thisVersion) || st.Accepted != uint32(thisVersion) || st.Next != uint32(nextVersion) || !st.Paused {
		t.Fatalf("%v, %v", st, err)
	}
	set(&no)
	reached(t, ps, nextVersion)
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
				if st.Accepted != uint32(thisVersion) {
					t.Errorf("the other nodes can no longer be rolled back: %v", st)
				}
				return nil
			})
		})
	}
}
