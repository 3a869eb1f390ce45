package membership

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
	"github.com/shardd/shardd/placement/stores"
)

// oldestMeta is a meta shard whose only record says that the cluster is at the oldest version.
type oldestMeta struct{ placement.KV }

func (oldestMeta) Get(context.Context, []byte) ([]byte, uint64, error) {
	record := placement.Versions{Active: clusterversion.Oldest, Accepted: clusterversion.Oldest}
	return record.Append(nil), 1, nil
}

func (oldestMeta) Scan(context.Context, []byte, []byte, int, bool) ([]placement.Row, error) {
	return nil, nil
}

// onlyNode holds the reports of a cluster that consists of n1.
type onlyNode struct{ *stores.Reports }

func (onlyNode) Nodes(context.Context) ([]placement.Node, error) {
	return []placement.Node{{ID: 1}}, nil
}

func (onlyNode) IsDown(st stores.State, _ bool) bool { return !st.Alive }

type advancedClock struct {
	clock.Clock
	by time.Duration
}

func (c *advancedClock) Boot() time.Duration { return c.Clock.Boot() + c.by }

func TestAnUpgradeThatNeedNotSettleStillWaitsForANewReport(t *testing.T) {
	wall := &advancedClock{Clock: clock.System()}
	reports := onlyNode{stores.NewReports(wall)}
	supported := clusterversion.Range{Least: clusterversion.Oldest, Greatest: clusterversion.Oldest + 1}
	u := NewUpgrader(UpgraderConfig{
		Local: &LocalVersions{Supported: supported}, Settle: -time.Hour, Dir: placement.NewDirectory(oldestMeta{}),
		Drains: new(jobs.DrainCache), Reports: reports, Clock: wall,
	})
	for _, confirmed := range []bool{false, true} {
		testutil.Must(t, reports.Add(&stores.Report{Node: placement.Node{ID: 1}, Supported: supported}))
		wall.by += time.Second
		begins := false
		u.Advance(t.Context(), 1, func() bool { begins = true; return false })
		if begins != confirmed {
			t.Errorf("a report has followed the decision: %t, and the upgrade begins: %t", confirmed, begins)
		}
	}
}

func TestANodeStopsIfTheMetaLeaderRunsAnOlderRelease(t *testing.T) {
	for _, sent := range []*pb.Versions{nil, {Cluster: 6, Accepted: 7}} {
		var failure error
		u := NewUpgrader(UpgraderConfig{Fail: func(err error) { failure = err }})
		if err := u.Learn(sent); err != failure || !errors.As(err, new(*OlderClusterError)) {
			t.Errorf("%v: Learn returned %v, and stopped the node with %v", sent, err, failure)
		}
	}
}
