package shard

import (
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard/internal/overlap"
)

// replicaWorker is the state of a replica that only its worker touches. It is grouped by the files that own it. Other files read a
// group freely, but should change it through its owner.
type replicaWorker struct {
	raftState       // pass_worker.go
	readyProgress   // pass_worker.go
	outgoingState   // pass_outbox.go, pass_flow.go
	tickState       // pass_quiesce.go, pass_steady.go
	requestState    // write_propose.go, read_index.go
	leaderState     // lead_lease.go, lead_transfer.go
	electionState   // lead_election.go
	lifeCycleState  // life_cycle.go
	delayState      // write_propose.go; shares a word with lifeCycleState
	memberState     // life_membership.go
	snapshotState   // life_snapshot.go, upkeep_catchup.go
	truncationState // upkeep_compact.go, upkeep_backlog.go
}

// readyInFlight reports whether a Ready of the group is not advanced, or not durable.
func (rw *replicaWorker) readyInFlight() bool { return rw.inflight() || rw.disk.Syncing() }

// raftState is a replica's Raft group, its log, and what the worker has seen of them.
type raftState struct {
	rn            *raft.RawNode
	log           *engine.Log
	disk          overlap.Disk // how much of log is durable
	term          uint64
	keptCommit    uint64 // the commit index that is on disk or being written
	committedTerm uint64 // highest term of a committed entry; reads wait until it equals term
}

// lifeCycleState says whether the worker may touch a replica.
type lifeCycleState struct {
	life lifeState
}

// tickState says how much attention a replica gets from its worker.
type tickState struct {
	activity     activity
	listed       bool   // in worker.awake
	noticeQueued bool   // in outbox.noticed
	unusual      bool   // the visit at hand does more than replicate writes, so the replica may have to wake
	steadyAt     int32  // position in worker.steady, plus 1; 0 unless it is steady
	awakeFor     int32  // ticks since it was last woken, up to wakeTicks; checkQuorum starts it below 0
	shedWait     int32  // ticks until the next attempt to give the leadership away; it outlasts a leadership on purpose
	ticks        int    // not yet given to Raft
	activeAt     uint64 // worker.turns when it last had an entry or was woken
	tidiedAt     uint64 // worker.turns when a look last truncated its log, or when it became steady
	visited      uint64 // number of the pass that last picked the replica up
}

// readyProgress follows a replica's Ready from the pass that takes it until it is advanced.
type readyProgress struct {
	ready      inflightReady
	run        *applyRun // entries that the worker applies itself at the end of this pass
	confs      int32     // conf changes in ready that apply has not decided
	readyState readyState
	awaitsSync bool
	withheld   bool // committed entries wait until apply has capacity, until they are durable here, or for a view
	stepping   bool // Raft is being stepped, so any entries that it reads from the log are for followers
}

// outgoingState holds the messages that a replica has not sent yet.
type outgoingState struct {
	held      []raftpb.Message // messages that wait for a sync, in order
	notices   []notice         // delayed commit notices
	flows     *flow            // list of a leader's streams of entries (pass_flow.go)
	noticeDue time.Duration    // when notices must be sent; may be never
}

// leaderState is a replica's leadership, and the requests to give it away.
type leaderState struct {
	leading  leading // state of the current leadership
	transfer *transfer
	asked    []transferRequest // taken from the inbox, not started
}

// electionState says whether a replica leads, and when it wakes and campaigns.
type electionState struct {
	predecessor *replica        // the replaced object, whose lease grant this one inherits; nil if none
	wakeFor     base.StoreID    // store of the follower for which it is in worker.queue.wakes; 0 for any other reason
	released    releasedBy      // the last leader that gave up its lease
	election    pendingElection // the election that it is queued for
	retries     int16           // remaining retries of a campaign that got no response
	retryIn     int16           // ticks until the next retry
	deferring   int32           // ticks during which another candidate goes first
	voteGrace   int32           // ticks that it skips as a candidate; see awaitsVotes
	notifyIn    int32           // ticks until a leader of an earlier term is notified again
	campaign    campaignMode
	leads       bool // according to Raft; requests see replica.lead
	waking      bool // in worker.queue.wakes
	inElections bool // in worker.queue.elections
	nonvoter    bool // according to the applied configuration (V13)
}

// delayState says why the writes of a replica wait.
type delayState struct {
	blocked  bool   // writes wait for uncommitted entries to commit
	freezing bool   // writes wait for the outcome of a proposed Freeze
	orphans  uint16 // sweeps that pending writes have waited since the leadership was lost
}

// requestState holds the requests that the worker has taken from a replica's inbox, and has not answered.
type requestState struct {
	writes  []WriteRequest   // not yet proposed
	unbound []*proposal      // proposed in this step, before Ready
	pending []*proposal      // in (term, index) order
	reads   []ReadRequest    // not yet assigned to a read index
	indexes []readIndex      // requested, oldest first
	calls   []func(*replica) // taken from the inbox, not run
	trackedEntries
}

// memberState is what a replica knows of its group's members.
type memberState struct {
	peers     []peer            // the stores of replicas, from the descriptor and from messages
	conf      *raftpb.ConfState // Raft's configuration; replaced, never modified
	confEntry uint64            // highest log index that may hold a conf change
	history   confHistory
	change    *changeRequest // waits for its checks to pass
}

// truncationState decides how much of a replica's Raft log is kept.
type truncationState struct {
	compaction compaction
	backlog    *backlog // nil: no member lags
	logSeen    uint64   // bytes of this Raft log that worker.total counts
}

// inflightReady is the part of a Ready that is needed until it is advanced. A whole raft.Ready is four times as large,
// since it has room for a snapshot, which no Ready here ever has.
type inflightReady struct {
	hard      raftpb.HardState
	entries   []raftpb.Entry
	committed []raftpb.Entry
}

// asReady returns the Ready in the form that RawNode.Advance takes.
func (u *inflightReady) asReady() raft.Ready {
	return raft.Ready{HardState: u.hard, Entries: u.entries, CommittedEntries: u.committed}
}

type peer struct {
	replica base.ReplicaID
	store   base.StoreID
}
