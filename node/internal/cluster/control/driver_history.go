package control

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

// The driver records the event history of each shard in the meta shard. `shardctl shards log` shows that history.

const (
	// maxEvents bounds the shards with events that wait to be written.
	maxEvents = 10_000
	// historyRetention is how long the history of a shard is kept after the shard was merged away.
	historyRetention = 7 * 24 * time.Hour
	trimInterval     = time.Hour
)

// event queues an event of the view for the shard's history.
func (d *driverState) event(e plan.Event, wall time.Time, boot time.Duration) {
	kinds := map[plan.EventKind]placement.HistoryKind{
		plan.EventSeen: placement.HistoryCreated, plan.EventSplit: placement.HistorySplit,
		plan.EventSplitFrom: placement.HistorySplitFrom, plan.EventMerged: placement.HistoryMerged,
		plan.EventMergedInto: placement.HistoryMergedInto, plan.EventAdded: placement.HistoryReplica,
		plan.EventRemoved: placement.HistoryReplica, plan.EventRole: placement.HistoryReplica,
		plan.EventLeader: placement.HistoryLeader, plan.EventRecovered: placement.HistoryRecovered,
	}
	switch e.Kind {
	case plan.EventSplit, plan.EventSplitFrom, plan.EventMerged:
		d.changed[e.Shard] = boot
	case plan.EventMergedInto:
		delete(d.changed, e.Shard)
	}
	if len(d.events) >= maxEvents {
		return
	}
	d.events[e.Shard] = append(d.events[e.Shard], placement.HistoryEvent{
		UnixMS: uint64(wall.UnixMilli()), Kind: kinds[e.Kind], Other: e.Other, Detail: e.Detail(),
	})
}

// writeHistory writes the events since the last round, and periodically deletes the expired histories.
func (w *leadership) writeHistory() {
	f, ok := w.heldToken()
	if !ok {
		return
	}
	var events map[base.ShardID][]placement.HistoryEvent
	w.cfg.View.inTerm(w.term, func(st *driverState) {
		if len(st.events) > 0 {
			events, st.events = st.events, make(map[base.ShardID][]placement.HistoryEvent)
		}
	})
	ctx, cancel := context.WithTimeout(w.ctx, metaTimeout)
	defer cancel()
	if len(events) > 0 {
		if err := w.cfg.Dir.AddHistory(ctx, f, events); err != nil && w.ctx.Err() == nil {
			w.cfg.Logger.Warn("cannot record the event history of shards", "shards", len(events), "err", err)
		}
	}
	now := w.cfg.Clock.Boot()
	if w.trimmed != 0 && now-w.trimmed < trimInterval && w.trimAt == 0 {
		return
	}
	cutoff, confirmed := w.timekeeper.Read(w.cfg.Clock).Cutoff(historyRetention)
	if !confirmed {
		w.trimmed, w.trimAt = now, 0
		return
	}
	next, err := w.cfg.Dir.TrimHistories(ctx, f, uint64(max(cutoff.UnixMilli(), 0)), w.trimAt)
	if err == nil {
		w.trimmed, w.trimAt = now, next
	}
}

// causes lists the kinds of jobs that can cause each kind of event in a shard's history.
var causes = map[placement.HistoryKind][]placement.JobKind{
	placement.HistorySplit: {placement.JobSplit}, placement.HistorySplitFrom: {placement.JobSplit},
	placement.HistoryMerged: {placement.JobMerge}, placement.HistoryMergedInto: {placement.JobMerge},
	placement.HistoryReplica: {placement.JobMove, placement.JobAddReplica, placement.JobRemoveReplica, placement.JobPromote},
}

// reportDelayMS is how long after the end of a job its events may still be recorded. Reports come every second.
const reportDelayMS = 3000

// causeOf returns the job that caused an event of a shard, or nil if no job or several jobs may have.
func causeOf(jobs []*placement.Job, id base.ShardID, e *placement.HistoryEvent) *placement.Job {
	var found *placement.Job
	for _, j := range jobs {
		s := &j.Spec
		of := s.Shard == id || s.Kind == placement.JobMerge && s.Right == id
		if e.Kind == placement.HistorySplitFrom {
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
func NameCauses(ctx context.Context, dir *placement.Directory, id base.ShardID, events []placement.HistoryEvent) error {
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
