package shard

import (
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/admission"
)

// Load shedding (docs/design/write-path.md#overload). Enqueue: a leader rejects a write if the shard's backlog would delay it for
// too long. Propose: it rejects a write whose deadline is nearer than any recent commit took. Publish: the writes that were
// applied update the estimates. Both rejections come before the Raft log, so they are definite.

const (
	// freeBacklog is the amount of unfinished writes up to which a store never counts as overloaded, in bytes.
	freeBacklog = 128 << 10
	// overloadPauseMs is the back-off for clients that do not know wire.FlagOverloaded, in ms.
	overloadPauseMs = 100
	// shortDeadline is the most time that a write can have left and yet be rejected as too late. Routers give each attempt a
	// timeout of its own, which is longer than this and says nothing of the caller's deadline.
	shortDeadline = time.Second
)

// writeClass says how admission control treats a write.
type writeClass uint8

const (
	exempt writeClass = iota // see mustBeAdmitted
	foreground
	lowPriority
)

// writeState is what admission control notes in a WriteRequest.
type writeState struct {
	class     writeClass
	sheddable bool          // nobody waits for the write's locks or claim
	granted   bool          // it has waited for a turn, or was given one, so a backlog is no reason to reject it
	unqueued  bool          // it found no backlog
	enqueued  time.Duration // when it entered the inbox
}

// leaderDelay holds the estimates of one leadership. The lock of the replica's inbox guards it.
type leaderDelay struct {
	admission.Delay
	term uint64
}

// overloaded returns a Busy response that asks the client to keep fewer writes in flight to the shard.
func (s *Store) overloaded(limit string, ms uint64, format string, args ...any) wire.Response {
	resp := s.busy(limit, ms)
	resp.Flags, resp.Payload = wire.FlagOverloaded, fmt.Appendf(append(resp.Payload, ": "...), format, args...)
	return resp
}

// refuseForDelayLocked rejects a write that would wait too long behind the shard's backlog. ok is true if it may be queued.
func (r *replica) refuseForDelayLocked(req *WriteRequest, now time.Duration) (resp wire.Response, ok bool) {
	s, in := r.store, &r.in
	if s.cfg.NoAdmission || r.shard == base.MetaShard {
		return resp, true
	}
	if term := r.lead.Load().term; in.delay == nil || in.delay.term != term {
		in.delay = &leaderDelay{term: term}
	}
	backlog := in.writeBytes.Load() + in.uncommitted.Load() + r.applyQueue.bytes.Load()
	if backlog == 0 {
		in.delay.Begin(now)
	}
	st := &req.state
	st.enqueued = now
	st.unqueued = backlog == 0 || s.used.queue.Load()+s.used.uncommitted.Load()+s.used.apply.Load() <= freeBacklog
	if st.unqueued || st.granted || !st.sheddable {
		return resp, true
	}
	expected, over := in.delay.Overloaded(backlog, req.Deadline-now, now)
	if !over {
		return resp, true
	}
	s.admissions.shed.note(now)
	return s.overloaded("overload", overloadPauseMs, "%s gets more writes than it can commit, and this one would wait for %s; "+
		"write more slowly, or see shardctl why writes", r.shard, expected.Round(time.Millisecond)), false
}

// fastestCommit returns a time within which the shard is not expected to commit a proposal, or 0.
func (r *replica) fastestCommit(now time.Duration) time.Duration {
	r.in.Lock()
	defer r.in.Unlock()
	if r.in.delay == nil {
		return 0
	}
	return r.in.delay.Fastest(now)
}

// tooLate is the response to a write that has less time left than a commit takes.
func (r *replica) tooLate(left, fastest time.Duration) wire.Response {
	resp := r.store.busy("deadline", uint64(left.Milliseconds()))
	resp.Payload = fmt.Appendf(resp.Payload, ": the write has %s left, but commits of %s take at least %s; allow more time, or see "+
		"shardctl why writes", left.Round(time.Microsecond), r.shard, fastest.Round(time.Microsecond))
	return resp
}

// measureDelay updates the estimates with proposals that were applied together.
func (r *replica) measureDelay(applied []*proposal, now time.Duration) {
	first := &applied[0].reqs[0].state
	c := admission.Commit{
		Latency: now - first.enqueued, Replication: now - applied[len(applied)-1].at, Unqueued: first.unqueued, Low: true,
	}
	var lowBytes int64
	for _, p := range applied {
		c.Bytes += p.bytes
		c.Low = c.Low && !p.foreground
		lowBytes += p.lowBytes
	}
	r.in.Lock()
	d := r.in.delay
	if d == nil || d.term != applied[0].term {
		r.in.Unlock()
		return
	}
	d.Finish(c, now)
	unloaded := d.Base()
	r.in.Unlock()

	g := &r.store.admissions
	if !c.Low {
		hintFor := g.governor.NoteWait(governor.Commits, c.Latency, unloaded)
		if hintFor > 0 {
			g.slow.noteUntil(now + hintFor)
		}
	}
	if lowBytes > 0 {
		g.finishLow(c.Latency-unloaded, lowBytes)
	}
}
