package shard

import (
	"slices"

	"go.etcd.io/etcd/raft/v3"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"go.etcd.io/etcd/raft/v3/tracker"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/space"
)

// A store that runs out of space or is being drained. In low space, leaders refuse writes that add bytes and hand their
// leaderships over, snapshots are declined, and logs are cut to their floor. In critical need of space, followers also
// drop appended entries before they reach the log, unless the shard has no quorum without them (refuseEntries). All of
// this ends by itself once there is room again. Package space makes the decisions, and this file gives it the state of replicas.
//
// A drained store hands over every leadership that it gets, and campaigns only where nobody else does.

// quietElections is for how many election timeouts a drained store leaves an election to the others.
const quietElections = 5

// SetSpace tells the store how much room its disk has. The store acts on it at once and on every later tick.
//
// spare is how many more bytes of entries the store may take in critical need of space, for shards that have no quorum without it.
// Small entries are always taken. The writes that Config.Upkeep recognizes count against the same limit.
func (s *Store) SetSpace(level engine.SpaceLevel, spare int64) {
	s.space.SetSpare(spare)
	if old := s.space.SetLevel(level); old != level {
		s.log.Warn("disk space level changed", "level", level.String(), "was", old.String())
		s.peerStores.wakeQuiesced()
	}
}

// OnDisk tells the store how much room another store has. Store liveness calls it, unless leases are off. level is
// an engine.SpaceLevel.
func (s *Store) OnDisk(store base.StoreID, level uint8) {
	s.space.SetOther(store, engine.SpaceLevel(level))
	s.peerStores.wakeQuiesced() // quiesced leaders may have to send entries to that store, or may take writes again
}

// responds reports whether a store is alive, as far as store liveness knows.
func (s *Store) responds(store base.StoreID) bool {
	if store == s.cfg.Store || !s.hasLeases() {
		return true
	}
	held := s.live.Held(store)
	return held != nil && held.Until > s.clock.Boot()
}

func (s *Store) hasLeases() bool { return s.live != nil && s.live.Promise() > 0 }

// isStrained reports whether the leader has seen lately that the shard can commit only with the help of full disks.
func (r *replica) isStrained() bool { return r.strain.Noted() && r.strain.Holds(r.store.clock.Boot()) }

// forSpace describes a leader to package space.
func (r *replica) forSpace() space.Shard {
	return space.Shard{Desc: r.desc.Load(), Strained: r.isStrained()}
}

// sparesFull reports whether a leader may leave out a follower because its disk is full.
func (r *replica) sparesFull(store base.StoreID) bool {
	return r.store.space.Tight() && r.store.space.Spares(r.forSpace(), store)
}

// refuseEntries reports whether a store in critical need of space drops the entries of a message.
func (r *replica) refuseEntries(m *raftwire.RaftMessage) bool {
	if m.Msg.Type != raftpb.MsgApp || len(m.Msg.Entries) == 0 || r.store.space.Level() != engine.SpaceCritical {
		return false
	}
	return r.store.space.DropsEntries(r.desc.Load(), dataBytes(m.Msg.Entries))
}

// refuseForSpace answers a write for which a leader has no room. ok is true if the write may be proposed.
func (r *replica) refuseForSpace(op *wire.Op) (resp wire.Response, ok bool) {
	if !r.store.space.Tight() || !r.lead.Load().leads {
		return wire.Response{}, true
	}
	return r.store.space.CheckWrite(r.forSpace(), op)
}

// strains finds the shards of a worker that depend on followers with full disks. Only the worker uses it.
type strains struct {
	w     *worker
	stuck map[*replica]space.Stall // leaders with a full follower; empty while no disk is full
}

// tick finds out whether a shard is under space.Strain.
func (x *strains) tick(r *replica, ticks int) {
	s := x.w.store
	if !s.space.Tight() {
		clear(x.stuck)
		return
	}
	d := r.desc.Load()
	roomy := func(o base.StoreID) bool { return s.space.LevelOf(o) != engine.SpaceCritical }
	st := r.worker.rn.BasicStatus()
	if d == nil || st.RaftState != raft.StateLeader ||
		!slices.ContainsFunc(d.Replicas, func(rep base.ReplicaDesc) bool { return !roomy(rep.Store) }) {
		delete(x.stuck, r)
		return
	}
	seen := x.stuck[r].After(ticks, st.Commit, r.lastIndex())
	if x.stuck == nil {
		x.stuck = make(map[*replica]space.Stall)
	}
	x.stuck[r] = seen
	needed := seen.Ticks > s.cfg.ElectionTick
	if !needed && r.isStrained() { // would the latest entries have been committed without them?
		has := map[base.StoreID]bool{s.cfg.Store: true}
		r.worker.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			if pr.Match >= st.Commit {
				has[r.storeOf(base.ReplicaID(id))] = true
			}
		})
		needed = !base.HasQuorum(d, func(o base.StoreID) bool { return roomy(o) && has[o] })
	}
	if needed {
		if !r.isStrained() {
			s.log.Warn("a shard depends on replicas with full disks, because its other replicas have stopped", "replica", r.String(),
				"full", s.space.VotersShort(d, engine.SpaceCritical))
		}
		r.strain.Note(x.w.now)
	}
}
