package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/verdict"
)

// startNamed starts a cluster whose nodes have the names of their machines, as pods do.
func startNamed(t *testing.T, nodes, shards int) []*proc {
	return startBalanced(t, nodes, shards, func(p *proc, c *Config) { c.Name = p.name })
}

// mount restarts a machine on another volume, and returns the one that it had.
func (p *proc) mount(volume *engine.FS) *engine.FS {
	testutil.Must(p.t, p.term())
	old := p.Disk()
	p.SetDisk(volume)
	p.start()
	return old
}

func failedChecks(s *verdict.Survey) []verdict.Check {
	return slices.DeleteFunc(slices.Clone(s.Checks), func(c verdict.Check) bool { return c.OK })
}

// awaitMembers waits until the cluster is healthy, and its list and all address books have just the given nodes.
func awaitMembers(t *testing.T, ps ...*proc) {
	t.Helper()
	awaitReady(t, ps...)
	eventually(t, "the cluster is healthy", func(ctx context.Context) error {
		for _, p := range ps {
			if known := p.n.member.Load().peers.Addresses(); len(known) != len(ps) {
				return fmt.Errorf("%s knows %v", p.name, known)
			}
		}
		s := surveyAt(ctx, ps[0])
		if bad := failedChecks(s); len(bad) > 0 || len(s.Nodes) != len(ps) {
			return fmt.Errorf("%d nodes, %v", len(s.Nodes), bad)
		}
		return nil
	})
}

func TestAVolumeMayReturn(t *testing.T) {
	// Each story returns the machines that run at its end.
	for name, story := range map[string]func(*testing.T, []*proc) []*proc{
		"after the repair": func(t *testing.T, ps []*proc) []*proc {
			volume := ps[2].mount(engine.NewMemFS())
			awaitMembers(t, ps...)
			ps[2].mount(volume)
			return ps
		},
		"during the repair": func(t *testing.T, ps []*proc) []*proc {
			testutil.Must(t, putRandom(t.Context(), ps[0], "large", 256<<10))
			for _, p := range ps[:2] {
				clusterOf(t).Net.ChangeLink(p.Host, ps[2].Host, func(l *memnet.Link) { l.BytesPerSecond = 16 << 10 })
			}
			volume := ps[2].mount(engine.NewMemFS())
			time.Sleep(8 * time.Second)
			if ps[2].n.checks.Ready() == nil {
				t.Fatal("the repair has ended already")
			}
			ps[2].mount(volume)
			clusterOf(t).Net.Heal()
			return ps
		},
		"to a new machine after all its peers were replaced": func(t *testing.T, ps []*proc) []*proc {
			late := newProc(t, "late")
			late.tune = func(c *Config) { c.Settings.NoBalance = false }
			for i, p := range ps {
				volume := p.mount(engine.NewMemFS())
				if i == 0 {
					late.SetDisk(volume)
				}
				awaitMembers(t, ps...)
			}
			return append(ps, late.start())
		},
		"after down-after": func(t *testing.T, ps []*proc) []*proc {
			_, err := ps[0].admin().SetBalance(t.Context(), &pb.SetBalanceRequest{Limits: &pb.BalanceLimits{DownAfterMs: 10_000}})
			testutil.Must(t, err)
			late := ps[2]
			late.halt()
			ps[2] = joinBalanced(t, "spare", ps[0])
			time.Sleep(30 * time.Second) // a new meta leader first waits for the reports of all nodes
			eventually(t, "the repair ends", func(ctx context.Context) error {
				if voters, _, err := counts(ctx, ps[0]); err != nil || voters[uint64(ps[2].n.self())] < 3 {
					return fmt.Errorf("voters %v, %v", voters, err)
				}
				return nil
			})
			return append(ps, late.start())
		},
		"in a swap with another one": func(t *testing.T, ps []*proc) []*proc {
			testutil.Must(t, ps[1].term())
			ps[1].SetDisk(ps[2].mount(ps[1].Disk()))
			awaitReady(t, ps[2])
			awaitFinding(t, ps[0], verdict.NodeToSpare, "would stop")
			ps[1].start()
			return ps
		},
	} {
		runInVirtualTime(t, name, func(t *testing.T) {
			ps := startNamed(t, 3, 2)
			rows := newLedger(0)
			rows.put(t, ps[0], 6, 2)
			ps = story(t, ps)
			awaitMembers(t, ps...)
			ps[0].halt()
			rows.put(t, ps[len(ps)-1], 6, 2)
			rows.check(t, ps[len(ps)-1])
		})
	}
}

func TestARunningNodeDoesNotStayRetired(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startNamed(t, 3, 1)
		for _, p := range ps {
			m := p.n.member.Load()
			testutil.Must(t, m.dir.Retire(t.Context(), m.self, m.incarnation)) // like a late write of a former meta leader
			awaitMembers(t, ps...)
		}
	})
}

func TestARecoveryDoesNotWaitForARetiredNode(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startNamed(t, 3, 1)
		old := uint64(ps[2].n.self())
		volume := ps[2].mount(engine.NewMemFS())
		awaitMembers(t, ps...)
		ps[0].awaitEvent(fmt.Sprintf("n%d was retired", old))

		// A survivor knows of the retirement after a restart, and without the meta shard.
		lost := []uint64{uint64(ps[1].n.self()), uint64(ps[2].n.self())}
		for _, p := range ps {
			p.halt()
		}
		<-ps[0].start().n.serving
		for _, failed := range [][]uint64{lost, append(lost, old)} {
			plan, err := ps[0].admin().RecoverQuorum(t.Context(), &pb.RecoverQuorumRequest{FailedNodes: failed, Action: "plan"})
			if err != nil || len(plan.Problems) > 0 {
				t.Errorf("a recovery without %v would wait: %v, %v", failed, plan.GetProblems(), err)
			}
		}
		awaitMembers(t, ps[0], ps[1].start(), ps[2].start())

		// An operator can still shut the node out.
		_, err := ps[0].admin().RemoveNode(t.Context(), &pb.RemoveNodeRequest{NodeId: old, Dead: true})
		testutil.Must(t, err)
		ps[2].mount(volume)
		if err := ps[2].Wait(); engine.ExitCode(err) != engine.ExitOtherStore {
			t.Errorf("the removed node ends with %v", err)
		}
	})
}

func TestARetiredNodeReturnsAfterAnUpgradeWithoutIt(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := olderProcs(t, 3, time.Second)
		for _, p := range ps {
			p.join = addrs(ps)
			p.tune = func(c *Config) {
				balanced(c)
				c.Name = p.name
				c.Settings.UpgradeSettle = time.Second
			}
		}
		ps[0].upgrade()
		ps[1].upgrade()
		ps[2].mount(ps[2].Disk()) // to give it its name
		awaitMembers(t, ps...)
		ps[2].withNextRelease()
		volume := ps[2].mount(engine.NewMemFS())
		awaitMembers(t, ps...)
		reached(t, ps, nextVersion)
		ps[2].withNextRelease().mount(volume) // which is still at thisVersion
		awaitMembers(t, ps...)
		reached(t, ps, nextVersion)
	})
}
