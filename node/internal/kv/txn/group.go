package txn

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
)

// Group commit (T14). A batch locks a counter for a round of consensus, so batches that add to one counter would take turns. Instead,
// those that arrive during a turn wait in a line, and the next turn commits them as one batch.
//
// Join: a batch enters the line of one of its counters. Commit: the steps of the members are concatenated, each behind a step that has
// its session. Their additions become one step for each counter, so that watchers see one value for each version. Disband: if the
// group does not commit, its members run alone, and so get their own errors. After a crash, the group is recovered like any batch.
// A member with locks names their owner beside each of its keys, so that the group may use them.
//
// Nobody waits in a line for the keys of another batch (INVARIANT(aside)). A turn ends after the waitLimit, even if its batch has not.
// If a group stalls, each member steps aside for its own keys and joins again, which leaves behind only the one that was in the way.

const (
	maxMemberBytes = 16 << 10
	maxGroupBytes  = 256 << 10
	maxMembers     = 256
	maxAdds        = 8                                      // of one member
	maxAddend      = math.MaxInt64 / (maxMembers * maxAdds) // so that the sum of a group fits
)

// lines has the batches that wait for a group, by counter.
type lines struct {
	sync.Mutex
	of map[string]*line
}

type line struct {
	counters []string // under which it is listed
	waiting  []*member
}

// member is a batch in a line. It is immutable.
type member struct {
	steps    []byte // with that of its session, and without its additions
	size     int    // of the whole batch
	count    uint32 // of these
	adds     []wire.Sub
	session  wire.Session
	holding  bool // its client has locks
	client   string
	deadline time.Time
	counters wire.Spans     // the keys that it only adds to
	others   wire.Footprint // of its other steps
	verdict  chan verdict   // capacity 1
}

// verdict tells a member what has become of it.
type verdict struct {
	response *wire.Response // nil: it has to run alone
	unsure   bool           // see batch.unsure
	reason   string         // why there is no response
}

// The reasons why a batch that adds to a counter runs alone, as shardd_txn_fallbacks_total reports them.
const (
	ownVersion   = "own-version" // its caller gets the version
	hasOptions   = "options"     // it has low priority or no session, was resent, or needs a newer cluster version
	unfitSteps   = "steps"       // it is too large, or has a step that a group cannot have
	sharesKeys   = "conflict"    // another member needs one of its other keys
	mustWait     = "locked"      // one of its keys is not available
	groupAborted = "aborted"     // its step or its group has failed
)

// newMember returns the member for a batch that adds to a counter, or the reason why it cannot share a commit.
func newMember(ctx context.Context, b *batch) (_ *member, reason string) {
	op := &b.op
	switch {
	case op.Flags&wire.FlagSharedVersion == 0:
		return nil, ownVersion
	case op.Flags&^wire.FlagReturnValue != wire.FlagSession|wire.FlagSharedVersion || op.Low:
		return nil, hasOptions
	case (op.HasRequestID() || op.Arg != 0) && !b.c.cfg.Gate.Allows(clusterversion.V9):
		return nil, hasOptions
	case b.startsTTL || len(op.Value) > maxMemberBytes:
		return nil, unfitSteps
	}
	m := &member{session: op.Session, holding: op.Arg != 0, client: b.client, count: 1, size: len(op.Value), verdict: make(chan verdict, 1)}
	m.deadline, _ = ctx.Deadline()
	var others []byte
	for _, s := range wire.Steps(op.Value) {
		switch {
		case s.End() != nil || s.CopiesRow(): // their limits hold for a whole batch
			return nil, unfitSteps
		case s.Code == wire.OpAdd && (wire.NumberOf(s.Value) > maxAddend || wire.NumberOf(s.Value) < -maxAddend):
			return nil, unfitSteps
		case s.Adds():
			s.Key, s.Value = bytes.Clone(s.Key), bytes.Clone(s.Value)
			m.adds = append(m.adds, s)
			m.counters = append(m.counters, wire.SpanOf(s.Key))
		case m.holding && !s.IsStamped():
			owner := wire.OwnerStep(s.Key, op.Arg)
			others = s.Append(owner.Append(others))
			m.count += 2
		default:
			others = s.Append(others)
			m.count++
		}
	}
	m.counters = wire.Union(m.counters)
	m.others = wire.FootprintOf(others)
	if len(m.adds) > maxAdds || m.needs(m.counters) {
		return nil, unfitSteps
	}
	session := wire.SessionStep(op.Anchor(), op.Session)
	m.steps = append(session.Append(nil), others...)
	return m, ""
}

func (m *member) needs(keys wire.Spans) bool {
	return m.others.Conflicts(&wire.Footprint{Writes: keys})
}

// conflicts reports whether two members must not have the same version. Two copies of a request have the same session.
func (m *member) conflicts(o *member) bool {
	return m.session == o.session || m.others.Conflicts(&o.others) || m.needs(o.counters) || o.needs(m.counters)
}

// join puts a member into the line of one of its counters. If there is none, it starts an empty line, whose turn the member has.
func (ls *lines) join(m *member) (l *line, waits bool) {
	ls.Lock()
	defer ls.Unlock()
	for _, key := range m.counters {
		if l := ls.of[string(key.Start)]; l != nil {
			l.waiting = append(l.waiting, m)
			return l, true
		}
	}
	l = &line{}
	for _, key := range m.counters {
		l.counters = append(l.counters, string(key.Start))
		ls.of[string(key.Start)] = l
	}
	return l, false
}

// leave reports whether a member was still waiting.
func (ls *lines) leave(l *line, m *member) bool {
	ls.Lock()
	defer ls.Unlock()
	i := slices.Index(l.waiting, m)
	if i >= 0 {
		l.waiting = slices.Delete(l.waiting, i, i+1)
	}
	return i >= 0
}

// take returns the members of the next turn. If there are none, it ends the line.
func (ls *lines) take(l *line) []*member {
	ls.Lock()
	defer ls.Unlock()
	n := 0
	for size := 0; n < min(len(l.waiting), maxMembers) && size < maxGroupBytes; n++ {
		size += l.waiting[n].size
	}
	if n == 0 {
		for _, key := range l.counters {
			delete(ls.of, key)
		}
	}
	members := slices.Clone(l.waiting[:n])
	l.waiting = slices.Delete(l.waiting, 0, n)
	return members
}

// awaitGroup commits a batch that adds to a counter in a group if that helps. If it returns no response, the caller has to run the batch.
func (b *batch) awaitGroup(ctx context.Context) *wire.Response {
	m, reason := newMember(ctx, b)
	if _, others := b.separate(b.op.Value); b.adds() && b.c.awaited.overlap(others).shared > 0 { // it would only stall an attempt too
		b.blocked, reason = others, cmp.Or(reason, mustWait)
	}
	v := verdict{reason: reason}
	if reason == "" {
		v = b.waitInLine(ctx, m)
		if v.reason == mustWait && !v.unsure && !m.holding {
			err := b.stepAside(ctx, b.op.Value)
			b.unclaim(ctx)
			if err == nil {
				v = b.waitInLine(ctx, m)
			}
		}
	}
	if v.response == nil && v.reason != "" {
		b.c.metrics.fallback("group", v.reason)
	}
	b.unsure = v.unsure
	return v.response
}

// waitInLine returns the verdict of a member. That is empty if the member has the turn itself, or has run out of time in the line.
func (b *batch) waitInLine(ctx context.Context, m *member) verdict {
	l, waits := b.c.lines.join(m)
	if !waits {
		b.passTurn = b.c.beginTurn(l)
		return verdict{}
	}
	select {
	case v := <-m.verdict:
		return v
	case <-ctx.Done():
		if b.c.lines.leave(l, m) {
			return verdict{}
		}
		return verdict{response: new(textResponse(wire.Ambiguous, "a shard did not respond in time"))}
	}
}

// beginTurn starts the next group of a line after the waitLimit, or when pass is called. The caller must call that before it leaves
// Coordinator.running.
func (c *Coordinator) beginTurn(l *line) (pass func()) {
	next := sync.OnceFunc(func() {
		if members := c.lines.take(l); len(members) > 0 {
			c.running.Go(func() { c.runGroup(members, c.beginTurn(l)) })
		}
	})
	timer := time.AfterFunc(c.waitLimit(), next)
	return func() {
		timer.Stop()
		next()
	}
}

// runGroup gives each member its verdict, and passes the turn on.
func (c *Coordinator) runGroup(waiting []*member, passTurn func()) {
	var members []*member
	var deadline time.Time
	b := &batch{c: c, op: wire.Op{Code: wire.OpTransact}, client: waiting[0].client, counters: slices.Clone(waiting[0].counters), group: true}
	b.claim.Owner = rand.Uint64() | 1
	for _, m := range waiting {
		if slices.ContainsFunc(members, m.conflicts) {
			m.verdict <- verdict{reason: sharesKeys}
			continue
		}
		members, b.claim.Holding = append(members, m), b.claim.Holding || m.holding
		b.counters = slices.DeleteFunc(b.counters, func(key wire.Span) bool { return !m.counters.Covers(key) })
		b.op.Value = append(b.op.Value, m.steps...)
		if m.deadline.After(deadline) {
			deadline = m.deadline
		}
	}
	b.op.Value = appendSums(b.op.Value, members)
	ctx, cancel := context.WithDeadline(c.ctx, deadline)
	defer cancel()
	a := b.attempts(ctx)
	v := verdict{unsure: b.unsure, reason: groupAborted}
	if a.outcome == locked {
		v.reason = mustWait
	}
	if a.outcome == committed && len(members) > 1 {
		c.metrics.grouped.Add(float64(len(members)))
	}
	if a.outcome == committed || a.outcome == undecided {
		v.response = new(a.response)
		defer b.finish(a)
	} else {
		b.finish(a)
	}
	if a.outcome != committed {
		b.unclaim(ctx)
	}
	if i := failedMember(a, members); i >= 0 && !b.unsure && len(members) > 1 {
		// Only that member runs alone. The others keep the turn.
		members[i].verdict <- v
		c.running.Go(func() { c.runGroup(slices.Delete(members, i, i+1), passTurn) })
		return
	}
	for _, m := range members {
		m.verdict <- v
	}
	passTurn()
}

// appendSums appends one step for each counter of some members.
func appendSums(steps []byte, members []*member) []byte {
	var adds []wire.Sub
	for _, m := range members {
		adds = append(adds, m.adds...)
	}
	slices.SortStableFunc(adds, func(a, b wire.Sub) int { return bytes.Compare(a.Key, b.Key) })
	sum := adds[0]
	for _, s := range adds[1:] {
		switch {
		case s.Code != sum.Code || !bytes.Equal(s.Key, sum.Key):
			steps = sum.Append(steps)
			sum = s
		case s.OnNumber():
			sum.Value = wire.Number(wire.NumberOf(sum.Value) + wire.NumberOf(s.Value))
		default:
			sum.Value, _, _ = s.NewValue(sum.Value) // both have eight bytes
		}
	}
	return sum.Append(steps)
}

// failedMember returns the member whose own step has failed an attempt, or -1.
func failedMember(a *attempt, members []*member) int {
	if a.outcome != conflict {
		return -1
	}
	step := wire.FailureOf(a.response.Payload).Step
	for i, m := range members {
		if step < m.count {
			return i
		}
		step -= m.count
	}
	return -1
}
