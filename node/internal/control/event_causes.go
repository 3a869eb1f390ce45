package control

import (
	"context"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// causes lists the kinds of jobs that can cause each kind of event in a shard's history.
var causes = map[placement.LifeKind][]placement.JobKind{
	placement.LifeSplit: {placement.JobSplit}, placement.LifeSplitFrom: {placement.JobSplit},
	placement.LifeMerged: {placement.JobMerge}, placement.LifeMergedInto: {placement.JobMerge},
	placement.LifeReplica: {placement.JobMove, placement.JobAddReplica, placement.JobRemoveReplica, placement.JobPromote},
}

// reportDelayMS is how long after the end of a job its events may still be recorded. Reports come every second.
const reportDelayMS = 3000

// causeOf returns the job that caused an event of a shard, or nil if no job or several jobs may have.
func causeOf(jobs []*placement.Job, id base.ShardID, e *placement.LifeEvent) *placement.Job {
	var found *placement.Job
	for _, j := range jobs {
		s := &j.Spec
		of := s.Shard == id || s.Kind == placement.JobMerge && s.Right == id
		if e.Kind == placement.LifeSplitFrom {
			of = s.Shard == e.Other
		}
		if s.Shard == 0 || !of || !slices.Contains(causes[e.Kind], s.Kind) ||
			e.UnixMS < j.Started || j.Ended != 0 && e.UnixMS > j.Ended+reportDelayMS {
			continue
		}
		if found != nil {
			return nil
		}
		found = j
	}
	return found
}

// NameCauses adds to each event of a shard which job caused it, and who asked for that job, if the job is still on record.
func NameCauses(ctx context.Context, dir *placement.Directory, id base.ShardID, events []placement.LifeEvent) error {
	jobs, err := dir.Jobs(ctx, false, 2*placement.EndedJobs)
	if err != nil {
		return err
	}
	for i := range events {
		if j := causeOf(jobs, id, &events[i]); j != nil {
			events[i].Detail += fmt.Sprintf(" (%s, asked for by %s)", j.ID, AskedBy(&j.Spec))
		}
	}
	return nil
}
