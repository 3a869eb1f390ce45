package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/leadrank"
)

// A drain first marks its node. The mark keeps leaderships away from the node and, in mode replicas, also new
// replicas. The node reads the mark in the response to its report, and transfers its leaderships. The drain then moves a
// few replicas at a time. Each move has the steps of a move job, and is kept in the record of the drain. The record
// holds the target before the move begins, so that another node can continue it.

// DrainAtOnce is how many replicas a drain moves at the same time.
const DrainAtOnce = 2

// DrainInput is the state on which the next step of a drain depends.
type DrainInput struct {
	Nodes map[base.StoreID]NodeStatus
	// Shards are the shards that the index lists on the node, in any order.
	Shards []*base.Descriptor
	// CoolingDown shards are left alone for now. The text says why.
	CoolingDown map[base.ShardID]string
	// Settling means that some nodes have not reported since this runner took over. No targets are chosen then, because
	// the picture is incomplete.
	Settling bool
	// Ranks ranks the nodes as leaders. It may be nil.
	Ranks leadrank.Source
	// Pick chooses the node for a replica that leaves. It returns 0 if there is none, and says why for each node. It returns the
	// drained node itself if the replica only waits for routine work, and says for which. If Pick is nil, PickTarget is used.
	Pick   func(d *base.Descriptor, nodes map[base.StoreID]NodeStatus) (to base.StoreID, why string)
	Watch  StallDetector
	Now    time.Duration
	Limits Limits
}

// DrainAction is what a drain does next.
type DrainAction struct {
	// Start are the moves to add to the job.
	Start []Move
	// End means that the job ends in State, for Reason.
	End    bool
	State  JobState
	Reason string
	// Total is the number of replicas to move. Done is the number of those that have gone.
	Done, Total uint64
	At          Progress
	Steps       []Step
}

// MoveJob returns a move of a drain as a job of its own, for Next.
func MoveJob(j *Job, m *Move) *Job {
	out := &Job{
		ID:    j.ID,
		Spec:  JobSpec{Kind: JobMove, Shard: m.Shard, From: cmp.Or(m.From, j.Spec.From), To: m.To, Learner: m.Learner},
		State: m.State, Error: m.Error, Replica: m.Replica, Steps: m.Steps,
	}
	if len(out.Steps) == 0 {
		// An earlier runner may have begun this move, and its changes may still be on their way.
		r := replicaChange{j: out, adds: true, drops: true, voter: !m.Learner}
		for _, p := range r.phases() {
			out.Steps = append(out.Steps, Step{Name: r.stepName(p), State: StepWaiting})
		}
		out.Steps[0].State = StepRunning
	}
	return out
}

// NextDrain returns the next step of a drain that has not ended. It is a pure function.
func NextDrain(j *Job, w DrainInput) DrainAction {
	w.Limits = w.Limits.withDefaults()
	node := w.Nodes[j.Spec.From]
	left := uint64(len(w.Shards))
	a := DrainAction{Total: max(j.Total, left)}
	a.Done = a.Total - left
	leaders := node.leaderships()
	blocked := blockedLeaders(j, w)
	moving := ""
	if j.Spec.Replicas {
		var waiting []string
		a.Start, blocked, waiting = chooseMoves(j, w, DrainAtOnce)
		moving = drainText(j, left, blocked)
		if w.Settling {
			moving = "waiting for the nodes to report to the new meta leader"
		} else if len(waiting) > 0 && len(blocked)+len(j.Moves)+len(a.Start) == 0 {
			moving = "waiting for " + firstFew(waiting)
		}
	}
	a.At = Progress{Phase: 1, Amount: 1<<32 - min(1<<32, left*1000+leaders)}
	if !j.Spec.Replicas {
		a.At.Amount = 1<<32 - min(1<<32, leaders)
	}
	stuck := w.Now - w.Watch.See(a.At, w.Now).Since
	leaving := j.Spec.Kind == JobDecommission
	var over bool
	switch {
	case j.State == JobCancelling || node.Draining == DrainNone:
		a.Start = nil
		moving = "stopping: waiting for the moves in progress to finish"
		if over = len(j.Moves) == 0; over {
			a.End, a.State = true, JobCancelled
			switch {
			case leaving && node.Draining != DrainNone:
				a.Reason = fmt.Sprintf("%s stays marked as decommissioning; to undo that, run shardctl nodes recommission %s",
					j.Spec.From, j.Spec.From)
			case node.Draining != DrainNone:
				a.Reason = fmt.Sprintf("%s stays marked as draining; to undo that, run shardctl nodes undrain %s",
					j.Spec.From, j.Spec.From)
			}
		}
	case w.Settling:
	case leaving && left == 0 && !node.Gone() && node.FormerReaders > 0: // the new replicas lack the rows that were replaced before the move
		moving = fmt.Sprintf("%s keeps old rows for %s: see `shardctl views list`, and `shardctl views close` to end one",
			j.Spec.From, base.Count(node.FormerReaders, "open reader"))
	case leaders == 0 && !j.Spec.Replicas,
		leaders == 0 && left == 0 && len(j.Moves) == 0 && (node.Gone() || node.Replicas == 0):
		a.End, a.State = true, JobDone
	case left == 0 && len(j.Moves) == 0 && j.Spec.Replicas:
		moving = fmt.Sprintf("%s still has %s on its disk that no shard lists", j.Spec.From, base.Count(node.Replicas, "replica"))
		over = stuck >= w.Limits.Stall
	default:
		over = stuck >= w.Limits.Stall && len(j.Moves) == 0
	}
	// A decommission never gives up. It waits until the obstacle is gone, and its steps name the obstacle.
	if over && !a.End && !(leaving && j.State == JobRunning) {
		a.End, a.State = true, JobFailed
		why := strings.Join(append([]string{moving}, blocked...), "; ")
		a.Reason = fmt.Sprintf("the drain of %s made no progress for %s (%s): fix the cause and drain again, "+
			"or run shardctl nodes undrain %s",
			j.Spec.From, stuck.Round(time.Second), strings.Trim(why, "; "), j.Spec.From)
	}
	a.Steps = drainSteps(j, &a, leaders, moving, blocked)
	return a
}

// chooseMoves chooses the next moves, so that atOnce of them run. It also says which replicas cannot be moved, which
// wait for their turn, and why.
func chooseMoves(j *Job, w DrainInput, atOnce int) (start []Move, blocked, waiting []string) {
	nodes := maps.Clone(w.Nodes)
	for _, m := range j.Moves {
		countReplica(nodes, m.To)
	}
	shards := slices.Clone(w.Shards)
	slices.SortFunc(shards, func(a, b *base.Descriptor) int {
		// The meta shard moves last, because all other moves need it.
		if meta := base.MetaShard; (a.Shard == meta) != (b.Shard == meta) {
			return cmp.Compare(b.Shard, a.Shard)
		}
		return cmp.Compare(a.Shard, b.Shard)
	})
	for _, d := range shards {
		if slices.ContainsFunc(j.Moves, func(m Move) bool { return m.Shard == d.Shard }) {
			continue
		}
		r, ok := d.ReplicaOn(j.Spec.From)
		if !ok {
			continue
		}
		if why, coolingDown := w.CoolingDown[d.Shard]; coolingDown {
			blocked = append(blocked, d.Shard.String()+": "+why)
			continue
		}
		pick := w.Pick
		if pick == nil {
			pick = PickTarget
		}
		to, why := pick(d, nodes)
		if to == j.Spec.From {
			waiting = append(waiting, fmt.Sprintf("%s (%s)", d.Shard, why))
			continue
		}
		if to == 0 {
			blocked = append(blocked, fmt.Sprintf("no node can take a replica of %s (%s)", d.Shard, why))
			continue
		}
		if len(j.Moves)+len(start) < atOnce && !w.Settling {
			start = append(start, Move{
				Shard: d.Shard, Replica: r.Replica, To: to, Learner: r.Role == base.RoleLearner, State: JobRunning,
			})
			countReplica(nodes, to)
		}
	}
	return start, blocked, waiting
}

// StepBlocked names the last step of a dry run whose job would meet obstacles, which its Detail lists. Its State is
// StepFailed if the job would fail at once, else StepWaiting.
const StepBlocked = "blocked"

// PlanDrain returns the steps of a whole drain for a dry run, with the target of each replica. It asks bytes for the
// sizes of the listed shards only.
func PlanDrain(j *Job, w DrainInput, bytes func(base.ShardID) uint64) []Step {
	const most = maxSteps - 4
	start, blocked, waiting := chooseMoves(j, w, len(w.Shards))
	node := w.Nodes[j.Spec.From]
	steps := drainSteps(&Job{Spec: j.Spec}, &DrainAction{}, node.leaderships(), "", nil)[:2]
	for _, m := range start[:min(len(start), most)] {
		steps = append(steps, Step{Name: fmt.Sprintf("%s to %s", m.Shard, m.To), Bytes: bytes(m.Shard)})
	}
	if more := max(len(start)-most, 0) + len(waiting); more > 0 {
		steps = append(steps, Step{Name: fmt.Sprintf("and %d more", more)})
	}
	if len(blocked) > 0 {
		steps = append(steps, Step{Name: StepBlocked, Detail: firstFew(blocked)})
	}
	for i := range steps {
		steps[i].State = StepWaiting
	}
	return steps
}

func countReplica(nodes map[base.StoreID]NodeStatus, id base.StoreID) {
	n := nodes[id]
	n.ID = id
	n.Replicas++
	nodes[id] = n
}

// PickTarget chooses the node for a replica. The node must be alive, have free space, not be drained and have no
// replica of the shard. Of these nodes it takes the one with the fewest replicas, then the one with the lowest id. It
// returns 0 if there is none, and says why for each node.
func PickTarget(d *base.Descriptor, nodes map[base.StoreID]NodeStatus) (to base.StoreID, why string) {
	var wrong []string
	for _, id := range slices.Sorted(maps.Keys(nodes)) {
		n := nodes[id]
		if _, has := d.ReplicaOn(id); has {
			wrong = append(wrong, id.String()+" already has a replica")
			continue
		}
		if reason, _ := n.unfit(0); reason != "" {
			wrong = append(wrong, id.String()+" "+reason)
			continue
		}
		if to == 0 || n.Replicas < nodes[to].Replicas {
			to = id
		}
	}
	if to != 0 {
		return to, ""
	}
	return 0, strings.Join(wrong, ", ")
}

// blockedLeaders names the shards whose leadership stays on the node: it has their only voter, or their best one.
func blockedLeaders(j *Job, w DrainInput) (out []string) {
	for _, d := range w.Shards {
		voters := 0
		for _, r := range d.Replicas {
			if r.Role != base.RoleLearner {
				voters++
			}
		}
		if r, ok := d.ReplicaOn(j.Spec.From); ok && r.Role != base.RoleLearner && voters == 1 {
			out = append(out, fmt.Sprintf("%s has its only voter on %s: add a replica, or drain with --replicas",
				d.Shard, j.Spec.From))
		} else if why := whyNoBetterLeader(w.Ranks, d, j.Spec.From); why != "" {
			out = append(out, fmt.Sprintf("%s has no better leader: %s", d.Shard, why))
		}
	}
	slices.Sort(out)
	return out
}

// whyNoBetterLeader names the flaws of a shard's other voters. It returns "" if one of them is fit, or better than the given node.
func whyNoBetterLeader(ranks leadrank.Source, d *base.Descriptor, node base.StoreID) string {
	if ranks == nil {
		return ""
	}
	var flaws []string
	for _, r := range d.Replicas {
		if r.Store == node || r.Role == base.RoleLearner {
			continue
		}
		rank := ranks.LeaderRank(d, r.Store)
		if rank.Flaws == 0 || rank.Better(ranks.LeaderRank(d, node)) {
			return ""
		}
		flaws = append(flaws, fmt.Sprintf("%s %s", r.Store, rank.Flaws))
	}
	return strings.Join(flaws, ", ")
}

func drainText(j *Job, left uint64, blocked []string) string {
	if len(blocked) == 0 || left == 0 {
		return ""
	}
	if len(j.Moves) == 0 && uint64(len(blocked)) >= left {
		return "blocked: " + firstFew(blocked)
	}
	return fmt.Sprintf("%s cannot be moved now: %s", base.Count(len(blocked), "shard"), firstFew(blocked))
}

// firstFew returns the first few entries of a list as text, and how many more there are.
func firstFew(list []string) string {
	const few = 3
	if len(list) <= few {
		return strings.Join(list, "; ")
	}
	return fmt.Sprintf("%s; and %d more", strings.Join(list[:few], "; "), len(list)-few)
}

// drainSteps returns the progress of the drain as steps for people.
func drainSteps(j *Job, a *DrainAction, leaders uint64, moving string, blocked []string) []Step {
	state := StepRunning
	if a.End {
		state = stepStateOf(a.State)
	}
	mark := Step{Name: "mark " + j.Spec.From.String(), State: StepDone, Detail: "no leaderships"}
	if j.Spec.Kind == JobDecommission {
		mark.Name += " as leaving"
	}
	lead := Step{Name: "hand leaderships over", State: state}
	most := leaders
	for _, s := range j.Steps {
		if s.Name == lead.Name {
			most = max(most, s.Total)
		}
	}
	lead.Done, lead.Total = most-leaders, most
	switch {
	case leaders == 0:
		lead.State = StepDone
	case !j.Spec.Replicas && len(blocked) > 0:
		lead.Detail = firstFew(blocked)
	}
	out := []Step{mark, lead}
	if !j.Spec.Replicas {
		return out
	}
	out[0].Detail = "no leaderships, no new replicas"
	out = append(out, Step{Name: "move replicas", State: state, Detail: moving, Done: a.Done, Total: a.Total})
	for _, m := range slices.Concat(j.Moves, a.Start) {
		out = append(out, moveStep(&m))
	}
	return out
}

// stepStateOf returns the state of a job's main step for a state of the job.
func stepStateOf(s JobState) StepState {
	return cmp.Or(map[JobState]StepState{JobDone: StepDone, JobFailed: StepFailed, JobCancelled: StepSkipped}[s], StepRunning)
}

// moveStep returns one step that shows the present state of a move.
func moveStep(m *Move) Step {
	s := Step{Name: fmt.Sprintf("%s to %s", m.Shard, m.To), State: StepRunning}
	for _, sub := range m.Steps {
		if sub.Bytes > 0 {
			s.BytesDone, s.Bytes = sub.BytesDone, sub.Bytes
		}
		if sub.State == StepRunning {
			s.Detail, s.Rate, s.Lag = sub.Name, sub.Rate, sub.Lag
			if sub.Detail != "" {
				s.Detail += ": " + sub.Detail
			}
			break
		}
	}
	return s
}
