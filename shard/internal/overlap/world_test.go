package overlap

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/shard/internal/raftseed"
)

// world is one raft group without a clock: a seed decides which of all that could happen next does. Messages are lost,
// doubled and overtake each other, replicas are cut off, disks and apply stall, and a crash may come between any two events.
type world struct {
	rand     *rand.Rand
	without  part
	replicas []*replica // by id - 1
	network  []raftpb.Message
	faulty   bool
	calm     int // the higher, the fewer faults
	events   int
	counts   counts
	breach   string

	committed []uint64            // terms by index, of all that anybody has taken for committed
	sent      map[position]uint64 // terms of entries
	leaders   map[uint64]uint64   // by term
}

// position is an index in the log of the leader of a term.
type position struct{ term, index uint64 }

type counts map[string]int

// breach is the value of the panic that ends a run.
type breach string

func breaks(format string, args ...any) { panic(breach(fmt.Sprintf(format, args...))) }

const (
	faultyEvents  = 3000
	healingEvents = 100_000
)

func run(seed int64, without part) (w *world) {
	raftseed.Set(seed)
	w = &world{
		rand: rand.New(rand.NewPCG(uint64(seed), 0)), without: without, faulty: true, counts: counts{},
		committed: []uint64{0, 1}, sent: map[position]uint64{}, leaders: map[uint64]uint64{},
	}
	defer func() {
		switch v := recover().(type) {
		case nil:
		case breach:
			w.breach = string(v)
		default:
			panic(fmt.Sprintf("seed %d: %v", seed, v))
		}
	}()
	w.calm = 1 + w.rand.IntN(3)
	size := 3 + w.rand.IntN(3)
	conf := w.someVoters(size)
	for id := range uint64(size) {
		r := &replica{w: w, id: id + 1, overlaps: !w.oneIn(8)}
		r.stored = stored{hard: raftpb.HardState{Term: 1, Commit: 1}, log: []raftpb.Entry{{}, {Index: 1, Term: 1}}}
		r.applied = machine{index: 1, conf: conf}
		w.replicas = append(w.replicas, r)
		r.start()
	}
	for range faultyEvents {
		w.event()
	}
	if without == whole {
		w.heal()
	}
	return w
}

func (w *world) oneIn(n int) bool { return w.rand.IntN(n) == 0 }

// someVoters returns a configuration of all replicas in which at least one votes.
func (w *world) someVoters(size int) (conf raftpb.ConfState) {
	voters := []int{1, 2, 3, 3, 3, size}[w.rand.IntN(6)]
	for i, at := range w.rand.Perm(size) {
		if i < voters {
			conf.Voters = append(conf.Voters, uint64(at+1))
		} else {
			conf.Learners = append(conf.Learners, uint64(at+1))
		}
	}
	return conf
}

func (w *world) event() {
	w.events++
	r := w.replicas[w.rand.IntN(len(w.replicas))]
	switch n := w.rand.IntN(1000); {
	case n < 330:
		w.deliver()
	case n < 660:
		r.visit(w.oneIn(4))
	case n < 760:
		if !r.slowDisk || w.oneIn(8) {
			r.sync()
		}
	case n < 840:
		r.apply()
	case n < 900:
		r.ticks = min(r.ticks+1, electionTicks/2)
	case n < 970:
		r.proposals = 1 + w.rand.IntN(2)
	case n < 980:
		r.heartbeatNow()
	case w.faulty && w.oneIn(w.calm):
		w.disturb(r)
	}
}

func (w *world) disturb(r *replica) {
	switch w.rand.IntN(12) {
	case 0:
		r.crash()
	case 1:
		if !w.oneIn(4) {
			return
		}
		for _, r := range w.replicas {
			r.crash()
		}
	case 2, 3:
		for _, o := range w.replicas {
			o.cutOff = o.leads && w.oneIn(2)
		}
	case 4:
		r.cutOff = !r.cutOff
	case 5, 6:
		r.slowDisk = !r.slowDisk
	case 7:
		r.calls = append(r.calls, r.truncate)
	case 8:
		r.calls = append(r.calls, func() { r.rn.TransferLeader(uint64(1 + w.rand.IntN(len(w.replicas)))) })
	case 9:
		// As at a transfer, whatever the others believe of their leader.
		r.calls = append(r.calls, func() { _ = r.rn.Step(raftpb.Message{Type: raftpb.MsgTimeoutNow}) })
	default:
		for _, r := range w.replicas {
			r.calls = append(r.calls, r.changeMembers)
		}
	}
}

func (w *world) deliver() {
	if len(w.network) == 0 {
		return
	}
	at := 0
	if w.faulty && w.oneIn(10) {
		at = w.rand.IntN(len(w.network))
	}
	m := w.network[at]
	if !w.faulty || !w.oneIn(30) {
		w.network = slices.Delete(w.network, at, at+1)
	}
	if to := w.replicas[m.To-1]; !w.faulty || !to.cutOff && !w.replicas[m.From-1].cutOff && !w.oneIn(30) {
		to.inbox = append(to.inbox, m)
	}
	if len(w.network) > 8 {
		w.deliver()
	}
}

// heal ends the faults and waits until all replicas have applied something new.
func (w *world) heal() {
	w.faulty = false
	for _, r := range w.replicas {
		r.slowDisk = false
	}
	want := uint64(len(w.committed))
	for range healingEvents {
		if w.event(); !slices.ContainsFunc(w.replicas, func(r *replica) bool { return r.applied.index < want }) {
			return
		}
	}
	breaks("entry %d is not applied everywhere long after the faults", want)
}

// The oracle looks at the disks alone, at the moment at which something is said or done. That stands for a crash of all
// replicas right then.

// send checks a message and gives it to the network.
func (w *world) send(r *replica, m raftpb.Message) {
	hard := r.stored.hard
	switch {
	case m.Type == raftpb.MsgPreVote || m.Type == raftpb.MsgPreVoteResp: // they promise nothing
	case m.Term > hard.Term:
		breaks("%d sends %s in term %d with term %d on disk", r.id, m.Type, m.Term, hard.Term)
	case m.Type == raftpb.MsgApp:
		w.appends(m)
		fallthrough
	case m.Type == raftpb.MsgHeartbeat:
		w.commits(r, m.Commit, "sends")
	case m.Term < hard.Term || m.Reject: // it has been overtaken by a later term, as it could be on its way
	case m.Type == raftpb.MsgVote && hard.Vote != r.id, m.Type == raftpb.MsgVoteResp && hard.Vote != m.To:
		breaks("%d sends %s to %d with a vote for %d on disk", r.id, m.Type, m.To, hard.Vote)
	case m.Type == raftpb.MsgAppResp && m.Index > 0 && !r.stored.has(m.Index, w.acknowledged(m)):
		breaks("%d acknowledges entry %d in term %d, which is not on its disk", r.id, m.Index, m.Term)
	}
	w.network = append(w.network, m)
}

// commits checks that a replica may take its log up to an index for committed.
func (w *world) commits(r *replica, index uint64, how string) {
	if index >= uint64(len(w.committed)) {
		for _, half := range [][]uint64{r.conf.Voters, r.conf.VotersOutgoing} {
			copies := 0
			for _, id := range half {
				if w.replicas[id-1].stored.has(index, r.log[index].Term) {
					copies++
				}
			}
			if len(half) > 0 && 2*copies <= len(half) {
				breaks("%d %s commit index %d, which %d of the voters %v have on disk", r.id, how, index, copies, half)
			}
		}
		for _, e := range r.log[len(w.committed) : index+1] {
			w.committed = append(w.committed, e.Term)
		}
	}
	if r.log[index].Term != w.committed[index] {
		breaks("%d %s entry %d as committed in term %d, others in term %d", r.id, how, index, r.log[index].Term, w.committed[index])
	}
}

// appends checks the sender of an append, and notes what it says of its log.
func (w *world) appends(m raftpb.Message) {
	if other, ok := w.leaders[m.Term]; ok && other != m.From {
		breaks("%d and %d lead in term %d", other, m.From, m.Term)
	}
	w.leaders[m.Term] = m.From
	w.sent[position{m.Term, m.Index}] = m.LogTerm
	for _, e := range m.Entries {
		w.sent[position{m.Term, e.Index}] = e.Term
	}
}

// acknowledged returns the term of the entry that an acknowledgement means: the leader has sent it, or it is committed.
func (w *world) acknowledged(m raftpb.Message) uint64 {
	if term, ok := w.sent[position{m.Term, m.Index}]; ok {
		return term
	}
	return w.committed[m.Index]
}

// quiet is raft's logger. A panic of raft is a breach.
type quiet struct{ raft.Logger }

func (quiet) Debugf(string, ...any)             {}
func (quiet) Infof(string, ...any)              {}
func (quiet) Warningf(string, ...any)           {}
func (quiet) Panicf(format string, args ...any) { breaks("raft: "+format, args...) }
