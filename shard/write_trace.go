package shard

import (
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/clock"
)

// Trace follows one sampled request through the store. The sender of the request creates it and reads it after
// Complete. A request without a Trace costs a comparison with nil at each stage. Times are on Clock.Boot. The time of a
// pass is when it began, so no clock is read for requests that are not traced.
//
//	write   Arrived --queue--> proposed --propose--> handed --commit--> committed --apply--> applied
//	                                                   |-- sync ------> synced      both inside commit
//	                                                   |-- replicate -> acked       (the second of three replicas)
//	read    Arrived --queue--> asked --replicate--> confirmed --apply--> applied
type Trace struct {
	Arrived time.Duration // when the node had the request

	proposed  instant // its pass began; of a read, the one that asked for a read index
	handed    instant // to the disk, and to the other stores
	synced    instant // durable here
	acked     instant // the first of the other stores said that it has it
	committed instant // a quorum has it: taken out of raft; of a read, its index is known
	applied   instant // visible, answered

	// shared is the first Trace in the same log entry, if that is another one. Only the first one is marked.
	shared atomic.Pointer[Trace]
}

// instant is a time that is set once.
type instant struct{ at atomic.Int64 }

func (m *instant) set(now time.Duration) { m.at.CompareAndSwap(0, int64(now)) }

// Stage is a part of a request's time; see Trace.
type Stage uint8

// The stages, in order. Response is from there until the response has left, and Total is all of it: those two are the
// caller's to measure, as is Read, the look-up itself.
const (
	StageQueue Stage = iota
	StagePropose
	StageReplicate
	StageSync
	StageCommit
	StageApply
	StageRead
	StageResponse
	StageTotal

	NumStages
)

var stageNames = [NumStages]string{"queue", "propose", "replicate", "sync", "commit", "apply", "read", "answer", "total"}

// String returns the word used in metrics and tables.
func (s Stage) String() string { return stageNames[s] }

// Stages calls f with each stage whose beginning and end are known. applied is the end of the last one, or 0 if the
// request was refused before.
func (t *Trace) Stages(f func(Stage, time.Duration)) (applied time.Duration) {
	return t.Intervals(func(s Stage, from, to time.Duration) { f(s, to-from) })
}

// Intervals is Stages with the beginning and the end of each stage.
func (t *Trace) Intervals(f func(s Stage, from, to time.Duration)) (applied time.Duration) {
	arrived := t.Arrived
	if first := t.shared.Load(); first != nil {
		t = first
	}
	at := func(m *instant) time.Duration { return time.Duration(m.at.Load()) }
	span := func(s Stage, from, to time.Duration) {
		if from != 0 && to != 0 {
			f(s, from, max(to, from)) // a pass's time is from its beginning
		}
	}
	proposed, handed, committed, applied := at(&t.proposed), at(&t.handed), at(&t.committed), at(&t.applied)
	span(StageQueue, arrived, proposed)
	if handed == 0 {
		span(StageReplicate, proposed, committed)
	}
	span(StagePropose, proposed, handed)
	span(StageReplicate, handed, at(&t.acked))
	span(StageSync, handed, at(&t.synced))
	span(StageCommit, handed, committed)
	span(StageApply, committed, applied)
	return applied
}

// awaitedAck is a traced proposal that waits for the first acknowledgement of another store.
type awaitedAck struct {
	index uint64
	trace *Trace
}

// maxAwaitedAcks bounds the awaited acknowledgements of a group. A proposal that ends without one leaves its entry
// behind.
const maxAwaitedAcks = 4

// awaitAck has the first acknowledgement of a proposal noticed when it arrives. Raft sees the acknowledgement only
// after the sync.
func (in *inbox) awaitAck(p *proposal) {
	in.Lock()
	defer in.Unlock()
	if len(in.awaitedAcks) == maxAwaitedAcks {
		in.awaitedAcks = slices.Delete(in.awaitedAcks, 0, 1)
	}
	in.awaitedAcks = append(in.awaitedAcks, awaitedAck{p.index, p.trace})
}

// acknowledgedLocked checks an acknowledgement as it arrives. The inbox is locked.
func (in *inbox) acknowledgedLocked(m *raftpb.Message, clk clock.Clock) {
	if m.Type != raftpb.MsgAppResp || m.Reject {
		return
	}
	now := clk.Boot()
	in.awaitedAcks = slices.DeleteFunc(in.awaitedAcks, func(w awaitedAck) bool {
		if w.index > m.Index {
			return false
		}
		w.trace.acked.set(now)
		return true
	})
}

// traceReads sets an instant of those reads that are traced.
func traceReads(reqs []ReadRequest, of func(*Trace) *instant, now time.Duration) {
	for i := range reqs {
		if t := reqs[i].Trace; t != nil {
			of(t).set(now)
		}
	}
}
