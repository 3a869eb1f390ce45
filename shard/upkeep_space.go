package shard

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/liveness"
)

// A store that runs out of space or is being drained. In low space, leaders refuse writes that add bytes and hand their
// leaderships over, snapshots are declined, and logs are cut to their floor. In critical need of space, followers also
// drop appended entries before they reach the log, unless the shard has no quorum without them (refuseEntries). All of
// this ends by itself once there is room again.
//
// A drained store hands over every leadership that it gets, and campaigns only where nobody else does.

// quietElections is for how many election timeouts a drained store leaves an election to the others.
const quietElections = 5

// SetSpace tells the store how much room its disk has. The store acts on it at once and on every later tick.
//
// spare is how many more bytes of entries the store may take in critical need of space, for shards that have no quorum without it.
// Small entries are always taken. The writes that Config.Upkeep recognizes count against the same limit.
func (s *Store) SetSpace(level engine.SpaceLevel, spare int64) {
	s.space.setSpare(spare)
	if old := s.space.setLevel(level); old != level {
		s.log.Warn("disk space level changed", "level", level.String(), "was", old.String())
		s.peerStores.wakeQuiesced()
	}
}

// addsBytes reports whether a valid write stores a value in a row.
func addsBytes(op *wire.Op) bool {
	for _, step := range wire.Steps(op.Steps()) {
		if step.Code == wire.OpPut || step.Modifies() {
			return true
		}
	}
	return op.Code == wire.OpPut
}

// Full disks of other stores. A follower in critical need of space takes no entries while the others are a quorum
// without it. Without such a quorum nothing could be committed any more: not the first entry of a new leader, without
// which nobody can read, and not the deletes and changes of members that free space. So the leader then refuses all
// writes that add bytes, with the names of the full stores, and the followers take the other entries into the space
// that is left. Both sides learn the state of the disks from the beats of store liveness. If they disagree for a
// moment, a few entries are refused in vain or sent again.

// smallAppend is how many bytes of entries a store takes for a quorum that needs it, however little space is left.
// Deletes, changes of members and the first entry of a term are smaller.
const smallAppend = 4 << 10

// OnDisk tells the store how much room another store has. Store liveness calls it, unless leases are off. level is
// an engine.SpaceLevel.
func (s *Store) OnDisk(store base.StoreID, level uint8) {
	s.space.setOther(store, engine.SpaceLevel(level))
	s.peerStores.wakeQuiesced() // quiesced leaders may have to send entries to that store, or may take writes again
}

// answers reports whether a store is alive, as far as store liveness knows.
func (g *space) answers(store base.StoreID) bool {
	if store == g.self || g.live == nil || g.live.Promise() == 0 {
		return true
	}
	held := g.live.Held(store)
	return held != nil && held.Until > g.clock.Boot()
}

// space tracks the free disk space of this store and of its peers. It is safe for concurrent use.
type space struct {
	self  base.StoreID
	clock clock.Clock
	live  *liveness.Monitor

	upkeep   func(steps []byte) (bytes int64, ok bool) // see Config.Upkeep
	describe func() string                             // the free space and the thresholds of this store

	own              atomic.Uint32          // engine.SpaceLevel of this store's disk
	declineSnapshots atomic.Pointer[string] // why this store takes no snapshots; nil: it does
	spare            atomic.Int64           // bytes of entries that may still be taken in critical need of space
	fullSpare        atomic.Int64           // what SetSpare was told last
	borrowed         atomic.Int64           // bytes of upkeep that the full disks of other stores had to take
	tight            atomic.Bool            // any disk is short of space: the one flag that writes look at

	others struct {
		sync.Mutex // held over a change
		short      atomic.Pointer[map[base.StoreID]engine.SpaceLevel]
	}
}

// level returns the space level of this store's disk.
func (g *space) level() engine.SpaceLevel { return engine.SpaceLevel(g.own.Load()) }

// setLevel records the space level of this store's disk and returns the one before.
func (g *space) setLevel(level engine.SpaceLevel) (old engine.SpaceLevel) {
	if level == engine.SpaceOK {
		g.declineSnapshots.Store(nil)
	} else {
		why := "the disk of the receiver is short of space"
		g.declineSnapshots.Store(&why)
	}
	old = engine.SpaceLevel(g.own.Swap(uint32(level)))
	g.updateTight()
	return old
}

// setOther records the space level of another store's disk.
func (g *space) setOther(store base.StoreID, level engine.SpaceLevel) {
	g.others.Lock()
	next := maps.Clone(g.shortStores())
	if next == nil {
		next = make(map[base.StoreID]engine.SpaceLevel)
	}
	if next[store] = level; level == engine.SpaceOK {
		delete(next, store)
	}
	g.others.short.Store(&next)
	if !slices.Contains(slices.Collect(maps.Values(next)), engine.SpaceCritical) {
		g.borrowed.Store(0)
	}
	g.others.Unlock()
	g.updateTight()
}

func (g *space) setSpare(bytes int64) {
	g.spare.Store(bytes)
	g.fullSpare.Store(bytes)
}

// takeSpare reports whether entries of so many bytes may be taken in critical need of space, and counts them if so.
func (g *space) takeSpare(size int64) bool {
	if size <= smallAppend || g.spare.Add(-size) >= 0 {
		return true
	}
	g.spare.Add(size)
	return false
}

// shortStores returns the other stores that are known to be short of space. The map is never changed, only replaced.
func (g *space) shortStores() map[base.StoreID]engine.SpaceLevel {
	if p := g.others.short.Load(); p != nil {
		return *p
	}
	return nil
}

// updateTight sets the flag by which writes see whether any disk is short of space.
func (g *space) updateTight() {
	g.others.Lock()
	defer g.others.Unlock()
	g.tight.Store(g.level() != engine.SpaceOK || len(g.shortStores()) > 0)
}

// diskOf returns the space level of a store's disk, as far as this store knows.
func (g *space) diskOf(store base.StoreID) engine.SpaceLevel {
	if store == g.self {
		return g.level()
	}
	return g.shortStores()[store]
}

// hasRoom reports whether a quorum of a shard's voters has room. If not, no other leader could take more either.
func (g *space) hasRoom(d *base.Descriptor) bool {
	return base.HasQuorum(d, func(o base.StoreID) bool { return g.diskOf(o) != engine.SpaceCritical })
}

// takesEntries reports whether a store is alive and has room for entries.
func (g *space) takesEntries(store base.StoreID) bool {
	return g.diskOf(store) != engine.SpaceCritical && g.answers(store)
}

// canSpare reports whether a shard has a live quorum with room for entries without the replica on a store.
func (g *space) canSpare(d *base.Descriptor, store base.StoreID) bool {
	return base.HasQuorum(d, func(o base.StoreID) bool {
		return o != store && g.takesEntries(o)
	})
}

// votersShort names the stores with a voter of a shard whose disks have the given level or less room. It returns an
// empty string if there are none.
func (g *space) votersShort(d *base.Descriptor, level engine.SpaceLevel) string {
	var stores []base.StoreID
	for i := range d.Replicas {
		if rep := &d.Replicas[i]; rep.Role != base.RoleLearner && g.diskOf(rep.Store) >= level {
			stores = append(stores, rep.Store)
		}
	}
	slices.Sort(stores)
	names := make([]string, len(stores))
	for i, id := range stores {
		names[i] = id.String()
	}
	what := "full"
	if level == engine.SpaceLow {
		what = "short of space"
	}
	switch len(names) {
	case 0:
		return ""
	case 1:
		return fmt.Sprintf("the disk of %s is %s", names[0], what)
	}
	last := len(names) - 1
	return fmt.Sprintf("the disks of %s and %s are %s", strings.Join(names[:last], ", "), names[last], what)
}

// sparesFull reports whether a leader may leave out a follower because its disk is full.
func (g *space) sparesFull(r *replica, store base.StoreID) bool {
	if !g.tight.Load() || g.diskOf(store) != engine.SpaceCritical || g.isStrained(r) {
		return false
	}
	d := r.desc.Load()
	return d != nil && g.canSpare(d, store)
}

// stuck describes a leader that cannot commit without a follower whose disk is full.
type stuck struct {
	commit uint64
	ticks  int // for which that has been the commit index
}

// strains finds the shards of a worker that depend on followers with full disks. Only the worker uses it.
type strains struct {
	w     *worker
	stuck map[*replica]stuck // leaders with a full follower; empty while no disk is full
}

// strainFor is for how many seconds a leader counts on followers with full disks after it last saw that it needs them.
const strainFor = 2

// tick finds out that a shard needs its followers with full disks, although the stores of the other followers
// answer and have room. That happens if a replica there has stopped: it cannot be replaced before something is
// committed.
func (x *strains) tick(r *replica, ticks int) {
	s := x.w.store
	if !s.space.tight.Load() {
		clear(x.stuck)
		return
	}
	d := r.desc.Load()
	roomy := func(o base.StoreID) bool { return s.space.diskOf(o) != engine.SpaceCritical }
	st := r.worker.rn.BasicStatus()
	if d == nil || st.RaftState != raft.StateLeader ||
		!slices.ContainsFunc(d.Replicas, func(rep base.ReplicaDesc) bool { return !roomy(rep.Store) }) {
		delete(x.stuck, r)
		return
	}
	seen := x.stuck[r]
	if seen.commit != st.Commit || st.Commit == r.lastIndex() {
		seen = stuck{commit: st.Commit}
	} else {
		seen.ticks += ticks
	}
	if x.stuck == nil {
		x.stuck = make(map[*replica]stuck)
	}
	x.stuck[r] = seen
	needed := seen.ticks > s.cfg.ElectionTick
	if !needed && s.space.isStrained(r) { // would the latest entries have been committed without them?
		has := map[base.StoreID]bool{s.cfg.Store: true}
		r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			if pr.Match >= st.Commit {
				has[r.storeOf(base.ReplicaID(id))] = true
			}
		})
		needed = !base.HasQuorum(d, func(o base.StoreID) bool { return roomy(o) && has[o] })
	}
	if needed {
		if !s.space.isStrained(r) {
			s.log.Warn("a shard depends on replicas with full disks, because its other replicas have stopped", "replica", r.String(),
				"full", s.space.votersShort(d, engine.SpaceCritical))
		}
		r.strained.Store(uint32(x.w.now/time.Second) + 1)
	}
}

// isStrained reports whether the leader has seen lately that the shard can commit only with the help of full disks.
func (g *space) isStrained(r *replica) bool {
	at := r.strained.Load()
	return at != 0 && uint32(g.clock.Boot()/time.Second)+1-at <= strainFor
}

// refuseEntries reports whether a store in critical need of space drops the entries of a message. It drops them before
// they reach the log, and the leader sends them again once there is room.
func (g *space) refuseEntries(r *replica, m *raftwire.RaftMessage) bool {
	if m.Msg.Type != raftpb.MsgApp || len(m.Msg.Entries) == 0 || g.level() != engine.SpaceCritical {
		return false
	}
	d := r.desc.Load()
	// Without leases a leader may not know about this disk. With them, it sends entries here only because its shard needs
	// this replica.
	if d == nil || g.live == nil || g.live.Promise() == 0 {
		return true
	}
	return !g.takeSpare(dataBytes(m.Msg.Entries))
}

// refuseWrite refuses a write for which there is no room on this disk or on those of a quorum. Arg of the answer
// says whether it makes sense to try again. The records of the control plane always pass, since without them no shard
// could be moved and no node be added.
func (g *space) refuseWrite(r *replica, op *wire.Op) (a wire.Answer, ok bool) {
	if !g.tight.Load() || r.shard == base.MetaShard || !r.lead.Load().leads {
		return wire.Answer{}, true
	}
	adds := addsBytes(op)
	if !adds && !op.RecordsValue() {
		return wire.Answer{}, true
	}
	refusal, ok := g.refuseGrowth(r)
	if ok {
		return wire.Answer{}, true
	}
	size, ok := g.upkeepOf(op)
	if !adds {
		// A deletion records a row if its condition fails, so it pays for that in advance. It borrows nothing, because a thousand
		// such payments would leave nothing for the leases of keyspaces.
		size, ok = wire.MaxReturnedValue, !g.borrows(r)
	}
	switch {
	case !ok:
		return refusal, false
	case size == 0:
		return wire.Answer{}, true
	}
	return g.admitUpkeep(r, op, size)
}

// upkeepOf reports whether Config.Upkeep recognizes a write, and how many bytes the write adds.
func (g *space) upkeepOf(op *wire.Op) (bytes int64, ok bool) {
	steps := op.Steps()
	if isOwed(op) {
		return int64(len(steps)), true
	}
	if g.upkeep == nil || len(steps) == 0 || op.RecordsValue() {
		return 0, false
	}
	return g.upkeep(steps)
}

func isOwed(op *wire.Op) bool { return op.Code == wire.OpFenced && op.Flags&wire.FlagOwed != 0 }

// maxBorrowed bounds the upkeep that a store's leaders impose on the full disks of other stores, until those have room again. A
// leader knows only the level of such a disk, and its followers take small entries however little space is left.
const maxBorrowed = 4 << 20

// borrows reports whether a leader needs the full disks of other stores to commit.
func (g *space) borrows(r *replica) bool {
	return g.isStrained(r) || !base.HasQuorum(r.desc.Load(), func(o base.StoreID) bool {
		return o == g.self || g.takesEntries(o)
	})
}

// admitUpkeep counts the bytes of upkeep on a disk that is short of space, or refuses them if they do not fit.
func (g *space) admitUpkeep(r *replica, op *wire.Op, size int64) (a wire.Answer, ok bool) {
	a = g.refusal("too little disk space is left even to record a deletion, which must leave half of disk-critical free")
	borrows := g.borrows(r) && !isOwed(op) // its writer bounds what it owes, and can free no space until that is written
	if size > g.fullSpare.Load() || borrows && g.borrowed.Load()+size > maxBorrowed {
		a.Arg = wire.DiskFullForGood
		return a, false
	}
	if op.Code == wire.OpClaim { // it only announces a write
		return wire.Answer{}, true
	}
	left := g.spare.Add(-size)
	if left < 0 { // the next measurement of the disk may allow it
		g.spare.Add(size)
		return a, false
	}
	if borrows {
		g.borrowed.Add(size)
	}
	return wire.Answer{}, true
}

// refusal adds the thresholds and the remedy to the reason for refusing a write. A store knows only the levels of other disks.
func (g *space) refusal(reason string) wire.Answer {
	figures := "A disk is full below disk-critical, whose value on each node `shardctl health` shows"
	if g.level() != engine.SpaceOK {
		figures = fmt.Sprintf("On %s, %s", g.self, g.describe())
	}
	return answerText(wire.DiskFull, reason+". "+figures+". Free disk space or add nodes")
}

// refuseGrowth returns the answer to a write that adds bytes, if a leader has no room for it.
func (g *space) refuseGrowth(r *replica) (a wire.Answer, ok bool) {
	d := r.desc.Load()
	refuse := func(arg uint64, format string, args ...any) (wire.Answer, bool) {
		reason := fmt.Sprintf(format, args...)
		if g.live == nil || g.live.Promise() > 0 || g.hasRoom(d) { // see refuseEntries
			reason += "; reads and deletes still work"
		}
		a := g.refusal(reason)
		a.Arg = arg
		return a, false
	}
	if !g.hasRoom(d) {
		return refuse(wire.DiskFullForGood, "%s: no quorum of %s has free space", g.votersShort(d, engine.SpaceCritical), r.shard)
	}
	if g.level() != engine.SpaceOK {
		fit := func(rep base.ReplicaDesc) bool {
			return rep.Role != base.RoleLearner && g.diskOf(rep.Store) == engine.SpaceOK
		}
		if !slices.ContainsFunc(d.Replicas, fit) {
			return refuse(wire.DiskFullForGood, "%s", g.votersShort(d, engine.SpaceLow))
		}
		return refuse(0, "the leader's disk is short of space")
	}
	full := func(rep base.ReplicaDesc) bool {
		return rep.Role != base.RoleLearner && g.diskOf(rep.Store) == engine.SpaceCritical
	}
	if slices.ContainsFunc(d.Replicas, full) && (g.isStrained(r) ||
		!base.HasQuorum(d, func(o base.StoreID) bool { return g.takesEntries(o) })) {
		return refuse(0, "%s, and other nodes do not respond: no quorum of %s has free space",
			g.votersShort(d, engine.SpaceCritical), r.shard)
	}
	return wire.Answer{}, true
}
