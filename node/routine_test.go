package node

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// alertedNeeds counts the shards behind the alerts that read the planner instead of the health checks.
func alertedNeeds(ps []*proc) (shards int) {
	for _, p := range ps {
		if m := p.n.member.Load(); m.leadsMeta() {
			m.plan.Read(func(v *plan.ClusterView) { shards += v.Needs()["without quorum"] + v.Needs()["short of voters"] })
		}
	}
	return shards
}

// wantNoAlarm fails the test whenever a health check fails or the condition of an alert lasts, until stop is called.
func wantNoAlarm(t *testing.T, ps []*proc, during string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var checks sync.WaitGroup
	checks.Go(func() {
		calm := time.Now()
		for ctxutil.Sleep(ctx, 230*time.Millisecond) { // out of step with the reports
			if bad := failedChecks(surveyAt(t.Context(), ps[1])); len(bad) > 0 {
				t.Errorf("during %s: %v", during, bad)
			}
			if n := alertedNeeds(ps); n == 0 {
				calm = time.Now()
			} else if time.Since(calm) > 3*time.Second {
				t.Errorf("during %s: the planner finds %d shards without a quorum or short of voters", during, n)
			}
		}
	})
	return func() {
		time.Sleep(2 * time.Second)
		cancel()
		checks.Wait()
	}
}

func TestRoutineWorkRaisesNoAlarm(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const shards = 4
		ps := startNamed(t, 3, shards)
		for i := range shards {
			testutil.Must(t, putRandom(t.Context(), ps[0], fmt.Sprintf("k%03d", i), 512<<10))
		}
		awaitMembers(t, ps...)
		quietly := func(what string, work func()) {
			defer wantNoAlarm(t, ps, what)()
			work()
		}
		quietly("a split", func() {
			ps[1].job(&pb.JobSpec{Kind: "split", Keys: [][]byte{base.UserKey([]byte("a"))}})
		})
		quietly("a merge", func() { mergeFirst(t, ps[1]) })

		added := newProc(t, "added")
		added.join = addrs(ps)
		added.tune = func(c *Config) {
			balanced(c)
			c.Settings.SnapshotReceiveBytes = 64 << 10
		}
		awaitReady(t, added.start())
		ps = append(ps, added)
		quietly("a scale-out", func() {
			eventually(t, "the new node has voters", func(ctx context.Context) error {
				voters, _, err := counts(ctx, ps[1])
				if voters[uint64(added.n.self())] < 2 {
					return fmt.Errorf("voters %v, %v", voters, err)
				}
				return nil
			})
		})
		quietly("the decommission of the meta leader", func() {
			resp, err := ps[1].admin().DecommissionNode(t.Context(), &pb.DecommissionNodeRequest{NodeId: uint64(driving(t, ps...).n.self())})
			testutil.Must(t, err)
			ps[1].awaitJob(resp.Job.JobId, placement.JobDone)
		})
	})
}
