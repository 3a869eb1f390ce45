package shard

import (
	"fmt"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
	"github.com/shardd/shardd/shard/internal/isolation"
	"github.com/shardd/shardd/shard/internal/loadstats"
	"github.com/shardd/shardd/shard/internal/raftlog"
	"github.com/shardd/shardd/shard/internal/space"
)

// replica is one member of one Raft group on this store. replica_states.go describes its states. When its state on disk is replaced, for
// example by a Raft snapshot, a new object replaces this one. A store has tens of thousands of replicas, and most are quiesced. To
// keep them small, rarely used state is behind pointers, and flags are adjacent (TestAReplicaThatSleepsTakesLittleMemory).
//
// INVARIANT(parked): while the replica is parked, raft group and log belong to the caller of park.
//
// INVARIANT(home): only the worker that owns the shard touches the field worker. The machine belongs to the apply
// worker while it is not halted, or to the worker if nothing is handed to apply or worker.run holds all of it.
//
// INVARIANT(inflight): while a Ready is in flight, nothing is stepped into worker.rn. While worker.disk is syncing, only
// stepDuringSync steps (R1).
//
// INVARIANT(applied): applied never exceeds the index of the last committed batch of the state machine.
//
// replica_states.go checks these.
type replica struct {
	store *Store
	shard base.ShardID
	id    base.ReplicaID
	born  time.Duration // this object, on Clock.Boot

	// Published: written by the owner, read by anyone.
	desc       atomic.Pointer[base.Descriptor] // nil: this object is uninitialised, and stays so
	leaseDesc  atomic.Pointer[base.Descriptor] // of the configuration that worker and lease go by; may be older than desc
	lead       atomic.Pointer[leadership]
	vote       atomic.Uint64 // of the last hard state that was logged
	commit     atomic.Uint64
	applied    atomic.Uint64
	faulted    atomic.Pointer[faultCause]    // set once
	frozen     atomic.Pointer[engine.Freeze] // nil: the shard is not frozen
	frozenAt   atomic.Int64                  // Clock.Boot at which this object learned of the freeze
	merged     atomic.Pointer[wire.Response] // response to waiting requests once the shard is merged away; set once
	grant      atomic.Pointer[leaseGrant]    // to the leader that it follows; nil: none; written by its worker
	lease      atomic.Pointer[lease]         // of this leader; nil: none
	removed    atomic.Uint64                 // no row was removed at a higher timestamp; stored before the removal shows
	skips      atomic.Pointer[apply.Skips]   // timestamps that the shard never had; stored before a higher one shows
	restoring  atomic.Pointer[restoringKeys] // the keys that clients must not read; nil: none
	followed   atomic.Pointer[wire.Span]     // the keys for which the cluster is a standby; nil: none
	silent     atomic.Int64                  // ticks since the last word from a leader, or since this one led
	newer      atomic.Bool                   // messages for a newer replica of the shard have come to this store
	quiesced   atomic.Bool                   // it is neither ticked nor looked at
	hasNotices atomic.Bool                   // worker.notices is not empty
	changed    atomic.Bool                   // in Store.changes.queue
	suspected  atomic.Bool                   // in Store.suspects.list
	wanted     atomic.Bool                   // its worker has yet to learn that a request needs a leader
	dataGoing  atomic.Bool                   // its data is being removed or replaced, so reads now prove nothing
	urgent     bool                          // in Store.changes.urgent; guarded by its lock
	strain     space.Strain                  // when it last needed a full disk

	size shardSize
	load loadstats.Meter

	isolation     isolation.Shard
	in            inbox
	wait          waiting
	followerReads followerReads
	applyQueue    applyQueue

	state struct {
		sync.Mutex
		applied engine.AppliedState // as of the last committed apply batch
	}

	machine *apply.Machine // apply worker only, or the step of a halt; nil if uninitialised

	worker replicaWorker
}

// leadership describes the leader that a replica knows. It is immutable once published.
type leadership struct {
	term   uint64
	leader base.ReplicaID // 0: none known
	store  base.StoreID   // of leader, 0 if not known
	leads  bool           // this replica is the leader
}

// inbox buffers messages and requests for the group until its worker can step them.
type inbox struct {
	sync.Mutex
	closed      wire.Code // not OK: refuse with this, and reason
	campaign    bool
	lateSplit   bool        // a split has created the replica after its leader had found it uninitialised
	gone        bool        // no worker reads this inbox any more
	parking     atomic.Bool // park is set; read without the lock
	reason      string
	msgs        []inMessage
	writes      []WriteRequest
	reads       []ReadRequest
	rare        *rareInbox // nil: nothing
	confs       []confResult
	park        func(ok bool)
	awaitedAcks []awaitedAck
	delay       *leaderDelay // nil until the replica gets a write as the leader

	msgBytes    int64
	writeBytes  atomic.Int64 // unproposed, here and in worker.writes
	uncommitted atomic.Int64 // bytes of worker.pending and worker.unbound
	readCount   atomic.Int64 // unanswered, wherever they are
}

// takeLateSplit returns lateSplit, and clears it.
func (in *inbox) takeLateSplit() (was bool) {
	in.Lock()
	defer in.Unlock()
	was, in.lateSplit = in.lateSplit, false
	return was
}

// rareInbox is the part of an inbox that is empty nearly always.
type rareInbox struct {
	unreachable []base.ReplicaID
	transfers   []transferRequest
	calls       []func(*replica) // run on the worker between two Readys
	sent        []snapshotDone
}

// rareLocked returns the rare part, to add to it.
func (in *inbox) rareLocked() *rareInbox {
	if in.rare == nil {
		in.rare = &rareInbox{}
	}
	return in.rare
}

// takeRareLocked empties the rare part and returns what was there.
func (in *inbox) takeRareLocked() (out rareInbox) {
	if in.rare != nil {
		out, in.rare = *in.rare, nil
	}
	return out
}

type inMessage struct {
	store base.StoreID
	ack   raftwire.LeaseAck
	msg   raftpb.Message
}

func (r *replica) String() string { return base.ReplicaName(r.shard, r.id) }

// uninitialised reports whether the replica still waits for its first snapshot.
func (r *replica) uninitialised() bool { return r.desc.Load() == nil }

// entries iterates over the entries [from, last] of the Raft log. An error ends the iteration.
func (r *replica) entries(from, last uint64) iter.Seq2[*raftpb.Entry, error] {
	return func(yield func(*raftpb.Entry, error) bool) {
		for at := from; at <= last; {
			ents, err := r.worker.log.Entries(at, last+1, r.store.cfg.MaxSizePerMsg)
			if err != nil {
				yield(nil, err)
				return
			}
			for i := range ents {
				if !yield(&ents[i], nil) {
					return
				}
			}
			at += uint64(len(ents))
		}
	}
}

func (r *replica) faultReason() (string, bool) {
	if p := r.faulted.Load(); p != nil {
		return p.reason, true
	}
	return "", false
}

// setFrozen publishes the freeze of a replica, or nil once it is thawed.
func (r *replica) setFrozen(f *engine.Freeze) {
	if f != nil && r.frozen.Load() != f {
		r.frozenAt.Store(int64(r.store.clock.Boot()))
	}
	r.frozen.Store(f)
}

func (r *replica) appliedState() engine.AppliedState {
	r.state.Lock()
	defer r.state.Unlock()
	return r.state.applied
}

// offer returns the position of a snapshot when raft asks the log for one.
func (r *replica) offer() (raftpb.SnapshotMetadata, bool) {
	if r.store.cfg.Snapshots == nil || r.uninitialised() {
		return raftpb.SnapshotMetadata{}, false
	}
	st := r.appliedState()
	return raftpb.SnapshotMetadata{Index: st.Index, Term: st.Term, ConfState: st.Conf}, true
}

// logBytes returns the size of the log. Any goroutine may call it.
func (r *replica) logBytes() uint64 {
	if l := r.worker.log; l != nil { // set once, before the replica is published
		return l.Bytes()
	}
	return 0
}

// storeOf returns the store of a replica of the group, or 0 if that replica is not known.
func (r *replica) storeOf(id base.ReplicaID) base.StoreID {
	for i := range r.worker.peers {
		if r.worker.peers[i].replica == id {
			return r.worker.peers[i].store
		}
	}
	return 0
}

// livesOn reports whether the group has a replica on a store.
func (r *replica) livesOn(store base.StoreID) bool {
	return slices.ContainsFunc(r.worker.peers, func(p peer) bool { return p.store == store })
}

// learnPeer remembers the store that a message came from. A leader may be newer than this replica's descriptor.
func (r *replica) learnPeer(id base.ReplicaID, s base.StoreID) {
	if r.storeOf(id) == 0 {
		r.worker.peers = append(r.worker.peers, peer{id, s})
	}
}

func (r *replica) newMachine(d *base.Descriptor, st engine.AppliedState) *apply.Machine {
	m := apply.New(r.store.engine, d, st)
	m.Sessions = r.store.locks.sessions
	m.SetParticipants(r.isolation.Participants())
	m.Mismatch = func(op *wire.Op) []byte { return r.mismatchOf(op).Payload }
	return m
}

// openRaft creates the RawNode, which panics on an impossible state.
func (r *replica) openRaft(applied uint64) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = fmt.Errorf("load raft group: %v", v)
		}
	}()
	cfg := &r.store.cfg
	r.worker.rn, err = raft.NewRawNode(&raft.Config{
		ID:                       uint64(r.id),
		ElectionTick:             cfg.ElectionTick,
		HeartbeatTick:            cfg.HeartbeatTick,
		Storage:                  raftStorage{r},
		Applied:                  applied,
		MaxSizePerMsg:            cfg.MaxSizePerMsg,
		MaxCommittedSizePerReady: maxCommittedPerReady,
		// Only a safeguard: propose keeps to GroupUncommitted itself, and gives clients a better response than raft's error.
		MaxUncommittedEntriesSize: uint64(cfg.Limits.GroupUncommitted) * 2,
		MaxInflightMsgs:           cfg.MaxInflightMsgs,
		CheckQuorum:               true,
		PreVote:                   true,
		ReadOnlyOption:            raft.ReadOnlySafe,
		Logger:                    raftLogger{Replica: r},
		DisableProposalForwarding: true, // R11: timestamps are the leader's
	})
	return err
}

// maxCommittedPerReady is the most that one Ready reads from the log for apply, in bytes.
const maxCommittedPerReady = 2 << 20

// notLeader is the response that sends a client to the leader. If that leader is lost, the election of the next becomes urgent.
func (r *replica) notLeader() wire.Response {
	resp := wire.Response{Code: wire.NotLeader}
	down := r.wantLeader()
	if l := r.lead.Load(); !l.leads && l.leader != r.id && !down { // V13: a leader that is no voter serves nobody
		resp.Arg = uint64(l.store)
	}
	return resp
}

// epochMismatch is the response to a client with an outdated route to [lo, hi), or to the key lo if hi is empty.
func (r *replica) epochMismatch(lo, hi []byte) wire.Response {
	return wire.Response{Code: wire.EpochMismatch, Payload: wire.AppendDescriptors(nil, r.store.routes(r, lo, hi)...)}
}

// mismatchOf is epochMismatch for the keys of an operation.
func (r *replica) mismatchOf(op *wire.Op) wire.Response {
	if op.Code.OnRange() {
		return r.epochMismatch(op.Key, op.Value)
	}
	return r.epochMismatch(op.Key, nil)
}

// complete answers a request. Only initialised replicas get requests.
func (r *replica) complete(w Waiter, req uint64, resp wire.Response) {
	resp.Req = req
	resp.Version = r.desc.Load().Epoch.Version
	w.Complete(req, resp)
}

func textResponse(c wire.Code, reason string) wire.Response {
	return wire.Response{Code: c, Payload: []byte(reason)}
}

type raftLogger = raftlog.Logger[*replica]

// Logger implements raftlog.Replica.
func (r *replica) Logger() *slog.Logger { return r.store.log }
