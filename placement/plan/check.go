package plan

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Need is a set of things that the checks found missing or wrong with a shard. The view keeps an ordered set of shards
// for each kind of need, the most urgent first, so a round looks only at shards that need something.
type Need uint16

// Kinds of need.
const (
	NeedLeaveJoint  Need = 1 << iota // between two configurations for too long
	NeedRepair                       // a voter is lost or faulted, or there are too few
	NeedPlace                        // a replica is where the rule does not want it, or on a store that must lose it
	NeedTrim                         // too many replicas, learners left over
	NeedLeader                       // the leader is on a store that should not lead it
	NeedSplit                        // above the size or load, or another rule begins inside
	NeedMerge                        // small and cold, beside one that is too
	NeedHotKey                       // one key carries the load; reported only
	NeedSpread                       // replicas could be spread better
	NeedUnavailable                  // fewer live voters than a quorum; nothing that the planner could do
)

const needKinds = 10

// needNames are identifiers: metric labels and JSON keys are made from them. needPhrases complete "the shard is".
var (
	needNames = [needKinds]string{
		"between two configurations", "short of voters", "misplaced", "too many replicas", "led from the wrong node",
		"to split", "to merge", "hot by one key", "badly spread", "without quorum",
	}
	needPhrases = [needKinds]string{
		"stuck in a joint configuration", "short of voters", "misplaced", "over-replicated", "led from the wrong node",
		"due to be split", "due to be merged", "busy because of one key", "badly spread", "without quorum",
	}
)

// namesOf returns the names of the bits that are set, lowest first.
func namesOf[T Need | Parts](set T, names []string) (out []string) {
	for i, name := range names {
		if set&(1<<i) != 0 {
			out = append(out, name)
		}
	}
	return out
}

// urgencyLess puts shards with fewer spare voters first.
func urgencyLess(a, b *Shard) bool {
	if a.spareVoters != b.spareVoters {
		return a.spareVoters < b.spareVoters
	}
	return a.ID < b.ID
}

// setNeed moves a shard between the sets.
func (v *ClusterView) setNeed(sh *Shard, n Need, spare int8) {
	if n == sh.need && spare == sh.spareVoters {
		return
	}
	for m := uint(sh.need); m != 0; m &= m - 1 {
		v.needs[bits.TrailingZeros(m)].Delete(sh)
	}
	sh.need, sh.spareVoters = n, spare
	for m := uint(n); m != 0; m &= m - 1 {
		v.needs[bits.TrailingZeros(m)].ReplaceOrInsert(sh)
	}
}

// Needs counts the shards of each kind of need as of the last round.
func (v *ClusterView) Needs() map[string]int {
	out := make(map[string]int)
	for i, set := range v.needs {
		if n := set.Len(); n > 0 {
			out[needNames[i]] = n
		}
	}
	return out
}

// Problems is like Needs, but does not count the extra replica that a shard has while one of the operators moves it.
func (v *ClusterView) Problems(running []*Operator) map[string]int {
	out, name := v.Needs(), needNames[bits.TrailingZeros(uint(NeedTrim))]
	moving := map[base.ShardID]bool{}
	for _, op := range running {
		if sh := v.shards[op.Shard]; sh != nil && sh.need&NeedTrim != 0 {
			moving[sh.ID] = true
		}
	}
	if out[name] -= len(moving); out[name] == 0 {
		delete(out, name)
	}
	return out
}

// The checks of a shard run when the shard has changed, or when a time has come that an earlier check waits for. They
// look at the shard, its stores and its right neighbour, and store the result in Shard.need. A planning round then
// serves these needs.

// checkDirtyShards runs the checks of every shard that has changed, and returns their number.
func (v *ClusterView) checkDirtyShards(cfg *Config) int {
	n := 0
	// A check may mark neighbours as changed. Three passes are enough, since the readiness to merge settles after two
	// steps.
	for range 3 {
		list := v.dirty
		if len(list) == 0 {
			break
		}
		v.dirty = nil
		for _, sh := range list {
			sh.dirty = false
			if v.shards[sh.ID] != sh {
				continue
			}
			n++
			need, spare := v.check(cfg, sh, nil)
			v.setNeed(sh, need, spare)
			v.noteScattered(sh)
		}
	}
	return n
}

// recheckUnlessTraced schedules a check with recheckAt, unless this check runs only to explain a shard.
func (v *ClusterView) recheckUnlessTraced(tr *trace, sh *Shard, at time.Duration) {
	if !tr.on() {
		v.recheckAt(sh, at)
	}
}

// health counts the replicas of a shard by their state.
type health struct {
	voters int // voters after a joint change
	live   int // voters that work: initialised, not faulted, on a store that reports
	quorum int
	lost   []*Peer // to be replaced: faulted, or on a store that is down
	leave  []*Peer // on a store that must lose its replicas
}

func (v *ClusterView) health(sh *Shard) health {
	var h health
	peers := sh.Listed()
	for i := range peers {
		p := &peers[i]
		s := v.stores[p.Store]
		lost := s.down || p.Flags&PeerFaulted != 0
		if p.Role == base.RoleVoter || p.Role == base.RoleIncoming {
			h.voters++
			if s.alive && !lost && p.Flags&PeerUninitialised == 0 {
				h.live++
			}
		}
		switch {
		case lost:
			h.lost = append(h.lost, p)
		case s.leaving():
			h.leave = append(h.leave, p)
		}
	}
	h.quorum = h.voters/2 + 1
	return h
}

// LacksVoter reports whether a shard has a voter that does not work, or fewer voters than its rule asks for.
func (v *ClusterView) LacksVoter(id base.ShardID) bool {
	sh := v.Shard(id)
	if sh == nil || sh.rule == nil {
		return false
	}
	h := v.health(sh)
	return h.live < h.voters || sh.rule.Fit(v.placed(sh, nil)).Voters > 0
}

// leaving reports whether a store must lose its replicas.
func (s *Store) leaving() bool { return s.Commission != Active || s.Drain == DrainReplicas }

// placed returns where the listed replicas are, without those on the given stores.
func (v *ClusterView) placed(sh *Shard, buf []Placed, without ...base.StoreID) []Placed {
	buf = buf[:0]
	for _, p := range sh.Listed() {
		if p.Role == base.RoleOutgoing || slices.Contains(without, p.Store) {
			continue
		}
		buf = append(buf, Placed{v.storeOrBlank(p.Store), p.Role == base.RoleLearner})
	}
	return buf
}

// check returns what a shard needs and how many live voters it has more than its quorum. tr may be nil; otherwise it
// records the reasons.
func (v *ClusterView) check(cfg *Config, sh *Shard, tr *trace) (need Need, spare int8) {
	if sh.End == "" || len(sh.Listed()) == 0 {
		tr.note("range", "no node has reported the shard's key range yet, so nothing is planned")
		return 0, 0
	}
	if sh.superseded {
		tr.note("range", "the shard was merged away, and a newer shard owns its key range")
		return 0, 0
	}
	h := v.health(sh)
	spare = int8(h.live - h.quorum)
	tr.notef("voters", "the shard has %d voters, of which %d are alive; a quorum needs %d", h.voters, h.live, h.quorum)
	if spare < 0 {
		tr.note("quorum", "the shard has no quorum, so it cannot be changed until a node returns or an operator recovers the quorum")
		need |= NeedUnavailable
	}
	if sh.joint() {
		// A new leader gets the same time to leave the joint configuration.
		since := max(sh.ConfChanged, sh.Led)
		if at := since + jointTimeout; v.checkTime() >= at {
			tr.notef("joint", "the shard has been in a joint configuration for %s", (v.now - since).Round(time.Second))
			return need | NeedLeaveJoint, spare
		} else {
			v.recheckUnlessTraced(tr, sh, at)
		}
		tr.note("joint", "the shard is in a joint configuration; nothing else is planned until the change finishes")
		return need, spare
	}
	if sh.class&classFrozen != 0 {
		into, _ := sh.MergingInto()
		tr.notef("frozen", "the shard is frozen for a merge into %s; nothing else is planned until the merge commits or aborts", into)
		if !tr.on() {
			v.setReadyToMerge(sh, false)
		}
		return need, spare
	}
	if p := sh.keptAside(); p != nil {
		tr.notef("kept aside", "nothing is planned until an operator decides what to do with the replica on %s: %s",
			p.Store, sh.Fault(p.Store))
		if !tr.on() {
			v.setReadyToMerge(sh, false)
		}
		return need, spare
	}
	need |= v.checkPlacement(sh, &h, tr)
	need |= v.checkSplit(cfg, sh, tr)
	need |= v.checkMerge(cfg, sh, need, tr)
	return need, spare
}

// keptAside returns a faulted replica that only a person may remove, or nil.
func (s *Shard) keptAside() *Peer {
	peers := s.Listed()
	for i := range peers {
		if p := &peers[i]; p.Flags&peerKeptAside != 0 {
			return p
		}
	}
	return nil
}

// checkPlacement compares the replicas with the rule.
func (v *ClusterView) checkPlacement(sh *Shard, h *health, tr *trace) (need Need) {
	if len(h.lost) > 0 {
		for _, p := range h.lost {
			tr.notef("replicas", "the replica on %s is lost: %s", p.Store, v.whyLost(sh, p))
		}
		need |= NeedRepair
	}
	for _, p := range h.leave {
		tr.notef("replicas", "all replicas must move off %s", p.Store)
		need |= NeedPlace
	}
	var buf [16]Placed
	placed := v.placed(sh, buf[:0])
	fit := sh.rule.Fit(placed)
	if tr.on() {
		tr.notef("rule", "under rule %s, the shard has %s; the isolation score is %.3f", sh.rule.Name(), describeFit(fit), fit.Isolation)
	}
	if fit.Voters > 0 || fit.Learners > 0 {
		need |= NeedRepair
	}
	if fit.Voters < 0 || fit.Learners < 0 {
		need |= NeedTrim
	}
	if fit.Misplaced > 0 {
		need |= NeedPlace
	}
	if need == 0 {
		if best := v.bestFit(sh.rule); fit.spreadsWorseThan(best) {
			if fit.VoterIsolation < best.VoterIsolation {
				tr.notef("spread", "the voters have an isolation score of %.3f, but %.3f is possible", fit.VoterIsolation, best.VoterIsolation)
			} else {
				tr.note("spread", "other nodes may spread the learners better, or meet more of the rule's preferences")
			}
			need |= NeedSpread
		}
	}
	return need | v.checkLeader(sh, tr)
}

// describeFit says how the replicas of a shard differ from what its rule requires.
func describeFit(fit Fit) string {
	var out []string
	add := func(n int, noun, what string) {
		if n > 1 {
			noun += "s"
		}
		if n > 0 {
			out = append(out, fmt.Sprintf("%d %s %s", n, noun, what))
		}
	}
	add(fit.Voters, "voter", "too few")
	add(-fit.Voters, "voter", "too many")
	add(fit.Learners, "learner", "too few")
	add(-fit.Learners, "learner", "too many")
	add(fit.Misplaced, "replica", "misplaced")
	return cmp.Or(strings.Join(out, " and "), "the required replicas")
}

// whyLost says why a replica has to be replaced.
func (v *ClusterView) whyLost(sh *Shard, p *Peer) string {
	s := v.stores[p.Store]
	switch {
	case s.Commission == Removed:
		return p.Store.String() + " was removed"
	case s.ReplacedBy != 0:
		return fmt.Sprintf("%s responds at the address of %s", s.ReplacedBy, p.Store)
	case s.down && !s.Known:
		return p.Store.String() + " has never reported to this placement driver"
	case s.down:
		return fmt.Sprintf("%s has not reported for %s", p.Store, (v.now - s.Seen).Round(time.Second))
	}
	return "the replica is faulted: " + sh.Fault(p.Store)
}

func (v *ClusterView) checkSplit(cfg *Config, sh *Shard, tr *trace) (need Need) {
	if sh.meta() {
		return 0
	}
	// The size and load of a shard that has just been split or merged are still those of its old range. They count only
	// after some time, unless the leader has measured the new range and the shard will soon reject writes.
	age := v.checkTime() - sh.Changed
	if b := v.rules.Boundary(sh.Start, sh.End); b != "" {
		tr.notef("split", "another rule begins inside the shard, at %q", shownKey(b))
		need |= NeedSplit
	}
	if sh.class&classBig != 0 {
		if age >= cfg.Settle/12 || sh.class&classOverdue != 0 {
			tr.notef("split", "the shard has %s, which is above the split size of %s",
				formatBytes(sh.Size), formatBytes(v.splitSize(sh)))
			need |= NeedSplit
		} else {
			v.recheckUnlessTraced(tr, sh, sh.Changed+cfg.Settle/12)
		}
	}
	if sh.class&classBusy != 0 {
		switch {
		case sh.class&classHotKey != 0:
			tr.notef("split", "the shard is busy, but a split would not help because key %q carries the load", shownKey(sh.HotKey()))
			need |= NeedHotKey
		case sh.class&classHasSpot == 0:
			tr.note("split", "the shard is busy, but its leader has found no key that divides the load")
		case age < cfg.Settle:
			tr.note("split", "the shard is busy, but it was split or merged too recently")
			v.recheckUnlessTraced(tr, sh, sh.Changed+cfg.Settle)
		default:
			tr.notef("split", "the shard is busy, with %d requests and %s per second",
				sh.Load.Requests(), formatBytes(sh.Load.Bytes()))
			need |= NeedSplit
		}
	}
	return need
}

// checkMerge returns NeedMerge if both the shard and its right neighbour are ready to merge and fit together.
func (v *ClusterView) checkMerge(cfg *Config, sh *Shard, need Need, tr *trace) Need {
	ready := v.isReadyToMerge(cfg, sh, need, tr)
	if !tr.on() {
		v.setReadyToMerge(sh, ready)
	}
	if !ready {
		return 0
	}
	right := v.rightOf(sh)
	if why := v.whyNotMerged(cfg, sh, right); why != "" {
		tr.note("merge", why)
		if base.CutsKeyspace([]byte(sh.End)) || right != nil && right.readyToMerge && v.tooLargeTogether(sh, right) {
			// The shards may shrink without changing their class. The time is rounded, so that repeated checks schedule only one more.
			v.recheckUnlessTraced(tr, sh, v.now.Truncate(cfg.MergeColdFor)+cfg.MergeColdFor)
		}
		return 0
	}
	tr.notef("merge", "the shard can merge with its right neighbour %s", right.ID)
	return NeedMerge
}

func (v *ClusterView) setReadyToMerge(sh *Shard, ready bool) {
	if sh.readyToMerge == ready {
		return
	}
	sh.readyToMerge = ready
	if l := v.leftOf(sh); l != nil {
		v.markDirty(l)
	}
}

func (v *ClusterView) isReadyToMerge(cfg *Config, sh *Shard, need Need, tr *trace) bool {
	// The parts of a keyspace merge as soon as they fit together, however busy they are, because writes to one shard are cheaper.
	idleOnly, obstacles := true, NeedRepair|NeedPlace|NeedTrim|NeedUnavailable|NeedSplit|NeedHotKey
	if base.CutsKeyspace([]byte(sh.Start)) || base.CutsKeyspace([]byte(sh.End)) {
		idleOnly, obstacles = false, obstacles&^NeedHotKey
	}
	switch {
	case sh.meta():
		return false
	case idleOnly && !sh.smallAndCold():
		tr.notef("merge", "the shard is too large or too busy to merge, with %s and %d requests per second",
			formatBytes(sh.Size), sh.Load.Requests())
		return false
	case v.servable(sh, need)&obstacles != 0:
		tr.note("merge", "the shard needs other changes before it can merge")
		return false
	case !sh.rule.Merges():
		tr.notef("merge", "rule %s does not allow merges", sh.rule.Name())
		return false
	case v.checkTime() < sh.Changed+cfg.MergeAge:
		tr.notef("merge", "the shard's key range changed only %s ago", (v.now - sh.Changed).Round(time.Second))
		v.recheckUnlessTraced(tr, sh, sh.Changed+cfg.MergeAge)
		return false
	case idleOnly && v.checkTime() < sh.Cold+cfg.MergeColdFor:
		tr.notef("merge", "the shard has been idle for only %s", (v.now - sh.Cold).Round(time.Second))
		v.recheckUnlessTraced(tr, sh, sh.Cold+cfg.MergeColdFor)
		return false
	}
	for _, p := range sh.Listed() {
		if p.Role != base.RoleVoter || p.Flags != 0 || !v.stores[p.Store].alive {
			tr.notef("merge", "the replica on %s is not a healthy voter", p.Store)
			return false
		}
	}
	return true
}

// servable returns the needs of a shard without those that the cluster lacks the stores for. Such a need may last for ever, as on a
// single node, so merges do not wait for it.
func (v *ClusterView) servable(sh *Shard, need Need) Need {
	if need&(NeedRepair|NeedPlace) == 0 {
		return need
	}
	h, best := v.health(sh), v.bestFit(sh.rule)
	if len(h.lost) == 0 && (best.Voters > 0 || best.Learners > 0) {
		need &^= NeedRepair
	}
	if len(h.leave) == 0 && sh.rule.Fit(v.placed(sh, nil)).Misplaced <= best.Misplaced {
		need &^= NeedPlace
	}
	return need
}

func (s *Shard) smallAndCold() bool { return s.class&classSmall != 0 && s.class&classCold != 0 }

func (v *ClusterView) tooLargeTogether(l, r *Shard) bool {
	return l.Size+r.Size > min(v.splitSize(l), v.splitSize(r))/2
}

// whyNotMerged returns why a shard that is ready to merge is not merged with its right neighbour, or an empty string
// if it is.
func (v *ClusterView) whyNotMerged(cfg *Config, l, r *Shard) string {
	switch {
	case r == nil:
		return "the shard has no known right neighbour"
	case !r.readyToMerge:
		return fmt.Sprintf("the right neighbour %s is not ready to merge", r.ID)
	case l.rule != r.rule:
		return fmt.Sprintf("the right neighbour %s belongs to a different rule, %s", r.ID, r.rule.Name())
	case len(l.Listed()) != len(r.Listed()):
		return fmt.Sprintf("the right neighbour %s has a different number of replicas", r.ID)
	case v.rules.Boundary(l.Start, r.End) != "":
		return fmt.Sprintf("a rule begins between the shard and its right neighbour %s", r.ID)
	case v.tooLargeTogether(l, r):
		return fmt.Sprintf("after a merge with %s, the shard would be large enough to split again soon", r.ID)
	case base.CutsKeyspace([]byte(l.End)):
		return "" // the load does not matter
	case !l.smallAndCold() || !r.smallAndCold(): // one of them is ready only to merge with another part of its keyspace
		return fmt.Sprintf("the shard or its right neighbour %s is too large or too busy to merge", r.ID)
	case l.Load.Requests()+r.Load.Requests() > cfg.SplitRequests/2:
		return fmt.Sprintf("after a merge with %s, the shard would be too busy", r.ID)
	}
	return ""
}

// formatBytes returns a number of bytes as text for people.
func formatBytes(n uint64) string {
	switch {
	case n >= 10<<30:
		return fmt.Sprintf("%d GiB", n>>30)
	case n >= 10<<20:
		return fmt.Sprintf("%d MiB", n>>20)
	case n >= 10<<10:
		return fmt.Sprintf("%d KiB", n>>10)
	}
	return fmt.Sprintf("%d B", n)
}

// shownKey returns a routing key as a user knows it, without the byte of the user space.
func shownKey(key string) string { return strings.TrimPrefix(key, string(base.UserStart())) }
