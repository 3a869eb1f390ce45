package backups

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
)

// A task costs a call, two files and their syncs, however few rows it has. So the coordinator joins adjacent small shards into
// runs, and each run is one task.

// spareFiles is how many more files a run may update than its rows would fill. Beyond that, the run is written again.
const spareFiles = 8

// task is a shard, or a run of shards, to be written.
type task struct {
	shard     backup.Shard // with the files and lists that are known of its keys, and the known state of a shard or the new state of a run
	since     string       // the view that all those files are of, if there is one
	nodes     []uint64     // that can write it, the best first
	members   int
	size      uint64   // on disk; 0 if the view has so few shards that nobody was asked
	unchanged []uint64 // the members of a run for which the files are up to date
	taken     bool     // a node writes it, or has done so
}

// member is a shard of the view that is not done.
type member struct {
	*pb.ViewShard
	span  backup.Span
	about *pb.CopiedShard // nil if no node has described it; it then joins no run
	run   int             // the position in copier.known of the run that it begins in, or -1
}

// spanWithin returns the user keys that a shard shares with a span.
func spanWithin(vs *pb.ViewShard, span backup.Span) backup.Span {
	out := span
	if start := vs.Start[1:]; span.Contains(start) {
		out.Start = start
	}
	if end := vs.End[1:]; !bytes.Equal(vs.End, base.UserEnd()) && span.Contains(end) {
		out.End = end
	}
	return out
}

// tasks returns the work that is left for a view, and counts the shards that are done.
func (c *copier) tasks(ctx context.Context, plan *pb.ViewPlan) (todo []*task) {
	length := backup.RunLength(len(plan.Shards))
	about := make([]*pb.CopiedShard, len(plan.Shards))
	if length > 1 {
		about = c.s.cfg.Describe(ctx, plan)
	}
	var run []member
	var size uint64
	endRun := func() {
		if len(run) > 0 {
			t := c.taskOf(plan.ViewId, run)
			t.size = size
			todo = append(todo, t)
		}
		run, size = nil, 0
	}
	finished := make(map[int]int) // shards, by their position in known
	for i, vs := range plan.Shards {
		m := member{ViewShard: vs, span: spanWithin(vs, spanOf(c.claimed.Spec)), about: about[i], run: -1}
		from, to := c.overlapping(m.span)
		if from < to && c.known[from].View == plan.ViewId {
			finished[from]++
			endRun()
			continue
		}
		// The runs of the base keep their bounds, or their files would be of no use. They may grow to twice the limits.
		slack := 1
		if from < to && c.known[from].IsRun() && c.known[from].Contains(m.span.Start) {
			m.run, slack = from, 2
		}
		if n := len(run); n > 0 && (m.about == nil || run[n-1].about == nil || m.run != run[n-1].run ||
			n >= slack*length || size+m.about.SizeBytes > uint64(slack)*backup.RunBytes) {
			endRun()
		}
		run, size = append(run, m), size+m.about.GetSizeBytes()
	}
	endRun()
	c.Update(func(p *pb.BackupProgress) {
		p.Shards, p.ShardsDone, p.ShardsUnchanged, p.Rows, p.Bytes = uint32(len(plan.Shards)), 0, 0, 0, 0
		for at, members := range finished {
			count(p, c.known[at], members, 0)
		}
	})
	return todo
}

// taskOf returns the task for one or more adjacent shards.
func (c *copier) taskOf(view string, members []member) *task {
	first := members[0]
	t := &task{members: len(members), nodes: first.Nodes, shard: backup.Shard{
		ID: first.ShardId, View: view, Span: backup.Span{Start: first.span.Start, End: members[len(members)-1].span.End},
	}}
	from, to := c.overlapping(t.shard.Span)
	earlier := c.known[from:to]
	if len(earlier) > 0 && !slices.ContainsFunc(earlier, func(old backup.Shard) bool { return old.View != earlier[0].View }) {
		t.since = earlier[0].View
	}
	for _, old := range earlier {
		t.shard.Files = append(t.shard.Files, old.Files...)
		t.shard.Lists = append(t.shard.Lists, old.Lists...)
		if old.Equal(t.shard.Span) {
			t.shard.State = old.State
		}
	}
	if len(members) > 1 {
		t.join(members, earlier)
	}
	return t
}

// join completes the task of a run.
func (t *task) join(members []member, earlier []backup.Shard) {
	stored := make(map[string]bool)
	for _, old := range earlier {
		for _, fingerprint := range old.Fingerprints() {
			stored[fingerprint] = true
		}
	}
	fingerprints, copies := make([]string, len(members)), make(map[uint64]int)
	for i, m := range members {
		fingerprints[i] = backup.Fingerprint(m.span, m.about.State)
		if stored[fingerprints[i]] { // B2
			t.unchanged = append(t.unchanged, m.ShardId)
		}
		for _, node := range m.Nodes {
			copies[node]++
		}
	}
	t.nodes = slices.SortedFunc(maps.Keys(copies), func(a, b uint64) int { return cmp.Or(copies[b]-copies[a], cmp.Compare(a, b)) })
	state := backup.RunState(fingerprints)
	t.shard.State, t.shard.Unchanged = state, state == t.shard.State && len(t.unchanged) == len(members)

	// A base may have a file for each shard, and each changed file would get a diff of its own.
	sum := t.shard.Sum()
	if min(int(sum.Files), len(members)-len(t.unchanged)) > spareFiles+int(sum.Bytes/backup.FileBytes) {
		t.shard.Files, t.shard.Lists, t.unchanged = nil, nil, nil
	}
}

// count adds a finished task to the progress.
func count(p *pb.BackupProgress, sh backup.Shard, members, unchanged int) {
	if sh.Unchanged {
		unchanged = members
	}
	p.ShardsDone += uint32(members)
	p.ShardsUnchanged += uint32(unchanged)
	sum := sh.Sum()
	p.Rows += uint64(sum.Rows)
	p.Bytes += uint64(sum.Bytes)
}
