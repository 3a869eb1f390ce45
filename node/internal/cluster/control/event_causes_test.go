package control

import (
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

func TestAnEventOfAShardIsThatOfOneJobOrOfNone(t *testing.T) {
	jobs := []*placement.Job{
		{ID: 1, Started: 10_000, Ended: 11_000, Spec: placement.JobSpec{Kind: placement.JobSplit, Shard: 2}},
		{ID: 2, Started: 20_000, Ended: 21_000, Spec: placement.JobSpec{Kind: placement.JobMove, Shard: 2}},
		{ID: 3, Started: 30_000, Ended: 30_100, Spec: placement.JobSpec{Kind: placement.JobMerge, Shard: 2, Right: 3}},
		{ID: 4, Started: 31_000, Spec: placement.JobSpec{Kind: placement.JobMerge, Shard: 2, Right: 4}},
	}
	for _, c := range []struct {
		e    placement.HistoryEvent
		on   uint64
		want placement.JobID
	}{
		{placement.HistoryEvent{UnixMS: 12_000, Kind: placement.HistorySplit, Other: 3}, 2, 1},
		{placement.HistoryEvent{UnixMS: 12_000, Kind: placement.HistorySplitFrom, Other: 2}, 3, 1},
		{placement.HistoryEvent{UnixMS: 9_000, Kind: placement.HistorySplit, Other: 3}, 2, 0},
		{placement.HistoryEvent{UnixMS: 20_500, Kind: placement.HistoryReplica}, 2, 2},
		{placement.HistoryEvent{UnixMS: 20_500, Kind: placement.HistoryLeader}, 2, 0},
		{placement.HistoryEvent{UnixMS: 30_500, Kind: placement.HistoryMergedInto, Other: 2}, 3, 3},
		{placement.HistoryEvent{UnixMS: 31_500, Kind: placement.HistoryMerged}, 2, 0}, // of either
		{placement.HistoryEvent{UnixMS: 90_000, Kind: placement.HistoryMerged}, 2, 4}, // it runs
	} {
		got := placement.JobID(0)
		if j := causeOf(jobs, base.ShardID(c.on), &c.e); j != nil {
			got = j.ID
		}
		if got != c.want {
			t.Errorf("%s at %d on s%d: %s, want %s", c.e.Kind, c.e.UnixMS, c.on, got, c.want)
		}
	}
}
