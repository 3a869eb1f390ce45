package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
	"github.com/shardd/shardd/internal/leadrank"
)

// A scatter spreads the shards of a range evenly over the nodes, whatever other shards there are. It moves the
// replicas first, a few at a time, and then the leaders. Each step depends only on the present state, so a scatter can
// be stopped or continued by another node at any point. It ends when no step would improve the spread.
//
// A shard moves to another copyset one replica at a time. The scatter finishes such shards before it begins with others.

// ScatterAtOnce is how many replicas a scatter moves at the same time.
const ScatterAtOnce = 4

// ScatterShard is one of the shards of a scatter.
type ScatterShard struct {
	Desc   *base.Descriptor
	Leader base.StoreID // 0 if unknown
}

// ScatterInput is the state on which the next step of a scatter depends.
type ScatterInput struct {
	Nodes  map[base.StoreID]NodeStatus
	Shards []ScatterShard
	// CoolingDown shards are left alone for now. The text says why.
	CoolingDown map[base.ShardID]string
	// Fits reports whether the rules hold at least as well after a replica moves to another node.
	Fits func(d *base.Descriptor, from, to base.StoreID) bool
	// Ranks ranks the nodes as leaders. It may be nil.
	Ranks leadrank.Source
	// Copysets returns the copysets for a shard. It may be nil, and may return nil.
	Copysets func(d *base.Descriptor) *copyset.Layout
}

// ScatterStep is the next step: moves to begin, or a leadership to transfer. It is neither if the shards are spread.
type ScatterStep struct {
	Start []Move
	// To becomes the leader of Shard, if Shard is not 0.
	Shard base.ShardID
	To    base.StoreID
	// Replicas and Leaders are the differences between the fullest and the emptiest node.
	Replicas, Leaders int
}

// NextScatter returns the next step. It is a pure function.
func NextScatter(j *Job, w ScatterInput) ScatterStep {
	replicas, leaders := make(map[base.StoreID]int), make(map[base.StoreID]int)
	for _, s := range w.Shards {
		leaders[s.Leader]++
		for _, r := range s.Desc.Replicas {
			replicas[r.Store]++
		}
	}
	moving := make(map[base.ShardID]base.StoreID) // to the target
	for _, m := range j.Moves {
		moving[m.Shard] = m.To
		if d := w.desc(m.Shard); d != nil {
			if _, there := d.ReplicaOn(m.To); !there {
				replicas[m.To]++
			}
		}
		replicas[MoveJob(j, &m).Spec.From]--
	}
	// The nodes that may get replicas.
	ids := slices.DeleteFunc(slices.Sorted(maps.Keys(w.Nodes)), func(id base.StoreID) bool { return new(w.Nodes[id]).Unfit() != "" })
	var step ScatterStep
	for len(j.Moves)+len(step.Start) < ScatterAtOnce {
		m, ok := w.move(ids, replicas, moving)
		if !ok {
			break
		}
		step.Start = append(step.Start, m)
		moving[m.Shard] = m.To
		replicas[m.From]--
		replicas[m.To]++
	}
	step.Replicas, step.Leaders = spreadOf(ids, replicas), spreadOf(ids, leaders)
	if len(step.Start) > 0 || len(j.Moves) > 0 {
		return step
	}
	step.Shard, step.To = w.transfer(ids, leaders)
	return step
}

func (w *ScatterInput) desc(id base.ShardID) *base.Descriptor {
	for _, s := range w.Shards {
		if s.Desc.Shard == id {
			return s.Desc
		}
	}
	return nil
}

func spreadOf(ids []base.StoreID, n map[base.StoreID]int) int {
	if len(ids) == 0 {
		return 0
	}
	lo, hi := n[ids[0]], n[ids[0]]
	for _, id := range ids {
		lo, hi = min(lo, n[id]), max(hi, n[id])
	}
	return hi - lo
}

// unevenness returns by how much a node with n replicas is fuller than another with m. It is positive if the move of one
// replica makes them more even, and 0 if the move only swaps their roles.
func (w *ScatterInput) unevenness(from base.StoreID, n int, to base.StoreID, m int) int {
	return w.Nodes[from].Weight.Last(n) - w.Nodes[to].Weight.Next(m)
}

func (w *ScatterInput) layout(d *base.Descriptor) *copyset.Layout {
	if w.Copysets == nil {
		return nil
	}
	return w.Copysets(d)
}

// newMove returns the move of a shard's replica, and false if that move is not possible now.
func (w *ScatterInput) newMove(d *base.Descriptor, from, to base.StoreID, moving map[base.ShardID]base.StoreID) (Move, bool) {
	r, has := d.ReplicaOn(from)
	_, there := d.ReplicaOn(to)
	if !has || there || moving[d.Shard] != 0 || w.CoolingDown[d.Shard] != "" || !w.Fits(d, from, to) {
		return Move{}, false
	}
	return Move{Shard: d.Shard, From: from, Replica: r.Replica, To: to, Learner: r.Role == base.RoleLearner, State: JobRunning}, true
}

// move returns the next move. ids are the nodes that may get replicas, in ascending order.
func (w *ScatterInput) move(ids []base.StoreID, count map[base.StoreID]int, moving map[base.ShardID]base.StoreID) (Move, bool) {
	if m, ok := w.moveToCopyset(ids, count, moving); ok {
		return m, true
	}
	// First try a move that is right even after all shards have reached the copysets to which they are on their way.
	if least, most := w.finalCounts(count, moving); least != nil {
		if m, ok := w.moveToEmptiest(ids, count, least, most, moving); ok || len(moving) > 0 {
			return m, ok
		}
	}
	return w.moveToEmptiest(ids, count, count, count, moving)
}

// moveToCopyset returns the move that brings a shard closest to one copyset without making the nodes less even.
func (w *ScatterInput) moveToCopyset(ids []base.StoreID, count map[base.StoreID]int,
	moving map[base.ShardID]base.StoreID) (best Move, found bool) {
	bestGain, bestUneven := 0, 0
	for _, s := range w.Shards {
		layout, on := w.layout(s.Desc), base.StoresOf(s.Desc)
		for _, to := range layout.Partners(on, nil) {
			for _, from := range on {
				gain, uneven := layout.Gain(on, from, to), w.unevenness(from, count[from], to, count[to])
				if uneven < 0 || cmp.Or(cmp.Compare(gain, bestGain), cmp.Compare(uneven, bestUneven)) <= 0 ||
					layout.Of(from) == layout.Of(to) || !slices.Contains(ids, from) || !slices.Contains(ids, to) {
					continue
				}
				if m, ok := w.newMove(s.Desc, from, to, moving); ok {
					best, found, bestGain, bestUneven = m, true, gain, uneven
				}
			}
		}
	}
	return best, found
}

// finalCounts returns how few and how many replicas each node may have once every shard that is on two complete copysets
// has reached one of them. Both are nil if there are no copysets.
func (w *ScatterInput) finalCounts(count map[base.StoreID]int, moving map[base.ShardID]base.StoreID) (
	least, most map[base.StoreID]int) {
	for _, s := range w.Shards {
		layout, on := w.layout(s.Desc), base.StoresOf(s.Desc)
		if layout == nil {
			continue
		}
		if least == nil {
			least, most = maps.Clone(count), maps.Clone(count)
		}
		if to := moving[s.Desc.Shard]; to != 0 && !slices.Contains(on, to) {
			on = append(on, to)
		}
		incomplete := func(id base.StoreID) bool { return layout.Of(id) == nil || !layout.Of(id).Complete }
		if layout.Together(on) || slices.ContainsFunc(on, incomplete) {
			continue
		}
		for _, id := range on {
			least[id]--
		}
		for _, id := range layout.Partners(on, nil) {
			most[id]++
		}
	}
	return least, most
}

// moveToEmptiest returns the move from the fullest possible node to the emptiest possible one. A source is taken to have the
// number of replicas in least, and a target the number in most.
func (w *ScatterInput) moveToEmptiest(ids []base.StoreID, count, least, most map[base.StoreID]int,
	moving map[base.ShardID]base.StoreID) (Move, bool) {
	last := func(id base.StoreID) int { return w.Nodes[id].Weight.Last(count[id]) }
	next := func(id base.StoreID) int { return w.Nodes[id].Weight.Next(most[id]) }
	from := slices.Clone(ids)
	slices.SortStableFunc(from, func(a, b base.StoreID) int { return cmp.Compare(last(b), last(a)) })
	to := slices.Clone(ids)
	slices.SortStableFunc(to, func(a, b base.StoreID) int { return cmp.Compare(next(a), next(b)) })
	for _, f := range from {
		for _, t := range to {
			if w.unevenness(f, least[f], t, most[t]) <= 0 {
				break
			}
			for _, s := range w.Shards {
				if m, ok := w.newMove(s.Desc, f, t, moving); ok {
					return m, true
				}
			}
		}
	}
	return Move{}, false
}

// transfer returns a leadership that can go from a node with many leaders to a node with few that leads no worse.
func (w *ScatterInput) transfer(ids []base.StoreID, count map[base.StoreID]int) (base.ShardID, base.StoreID) {
	for _, s := range w.Shards {
		if s.Leader == 0 || w.CoolingDown[s.Desc.Shard] != "" {
			continue
		}
		var best base.StoreID
		for _, r := range s.Desc.Replicas {
			if r.Role == base.RoleVoter && slices.Contains(ids, r.Store) && count[s.Leader]-count[r.Store] >= 2 &&
				(best == 0 || count[r.Store] < count[best]) && leadrank.CompareNodes(w.Ranks, s.Desc, r.Store, s.Leader) <= 0 {
				best = r.Store
			}
		}
		if best != 0 {
			return s.Desc.Shard, best
		}
	}
	return 0, 0
}

// ScatterSteps returns the progress of a scatter as steps for people.
func ScatterSteps(j *Job, s *ScatterStep, detail string, ended JobState) []Step {
	state := stepStateOf(ended)
	replicas := Step{Name: "spread replicas", State: state, Detail: detail}
	leaders := Step{Name: "spread leaders", State: StepWaiting}
	if s.Replicas > 0 {
		replicas.Detail = join(detail, fmt.Sprintf("replica counts differ by %d between nodes", s.Replicas))
	}
	switch {
	case ended != 0:
		leaders.State = state
	case len(j.Moves) == 0 && len(s.Start) == 0:
		replicas.State, leaders.State = StepDone, StepRunning
	}
	if s.Leaders > 0 {
		leaders.Detail = fmt.Sprintf("leader counts differ by %d between nodes", s.Leaders)
	}
	out := []Step{replicas}
	for _, m := range slices.Concat(j.Moves, s.Start) {
		out = append(out, moveStep(&m))
	}
	return append(out, leaders)
}
