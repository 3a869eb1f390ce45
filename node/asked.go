package node

import (
	"context"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/control"
	"github.com/shardd/shardd/placement"
)

// asker returns who asks for a job, as its record keeps it; "" while some nodes could not read that.
func (m *member) asker(ctx context.Context) string {
	if !m.gate.Allows(clusterversion.V2) {
		return ""
	}
	return caller.Requester(ctx).Name()
}

// causes says which kinds of jobs bring about an event in the history of a shard.
var causes = map[placement.LifeKind][]placement.JobKind{
	placement.LifeSplit: {placement.JobSplit}, placement.LifeSplitFrom: {placement.JobSplit},
	placement.LifeMerged: {placement.JobMerge}, placement.LifeMergedInto: {placement.JobMerge},
	placement.LifeReplica: {placement.JobMove, placement.JobAddReplica, placement.JobRemoveReplica, placement.JobPromote},
}

// noticed is how long after the end of a job an event may still be its: reports come each second.
const noticed = 3000 // ms

// causeOf returns the job that has brought about an event of a shard, nil if none or more than one can have.
func causeOf(jobs []*placement.Job, id base.ShardID, e *placement.LifeEvent) *placement.Job {
	var found *placement.Job
	for _, j := range jobs {
		s := &j.Spec
		of := s.Shard == id || s.Kind == placement.JobMerge && s.Right == id
		if e.Kind == placement.LifeSplitFrom {
			of = s.Shard == e.Other
		}
		if s.Shard == 0 || !of || !slices.Contains(causes[e.Kind], s.Kind) || e.UnixMS < j.Started || j.Ended != 0 && e.UnixMS > j.Ended+noticed {
			continue
		}
		if found != nil {
			return nil
		}
		found = j
	}
	return found
}

// nameAskers adds to events of a shard which job has brought them about, and who asked for that. It leaves out what the
// cluster has forgotten.
func (m *member) nameAskers(ctx context.Context, id base.ShardID, events []placement.LifeEvent) {
	jobs, err := m.dir.Jobs(ctx, false, 2*placement.EndedJobs)
	if err != nil {
		m.log.Debug("cannot read who asked for the changes of a shard", "shard", uint64(id), "err", err)
		return
	}
	for i := range events {
		if j := causeOf(jobs, id, &events[i]); j != nil {
			events[i].Detail += fmt.Sprintf(" (%s, asked for by %s)", j.ID, control.AskedBy(&j.Spec))
		}
	}
}
