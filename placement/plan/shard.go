package plan

import (
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// PeerFlags hold what the reports say about one replica.
type PeerFlags uint8

// The leader reports Silent, Behind and Lagging. The store of the replica reports the other flags.
const (
	PeerFaulted       PeerFlags = 1 << iota // stopped, must be replaced
	PeerUninitialised                       // waits for its first snapshot or split
	PeerSilent                              // the leader has not heard of it lately
	PeerBehind                              // needs a snapshot
	PeerFrozen                              // frozen for a merge
	PeerLagging                             // lacks entries that are seconds old, or has not confirmed its position
	peerKeptAside                           // faulted, and only an operator may remove it

	leaderFlags = PeerSilent | PeerBehind | PeerLagging
)

// Peer is one replica of a shard. Either the descriptor lists it, or only its store reports it (a stray, with Role 0).
type Peer struct {
	Store   base.StoreID
	Replica base.ReplicaID
	hash    uint64 // part of the store's digest; 0 if the store has not reported the replica
	pos     int32  // in Store.shards
	Role    base.Role
	Flags   PeerFlags
}

// Reported says whether the store of the peer has reported it.
func (p *Peer) Reported() bool { return p.hash != 0 }

// Shard is what the view knows of one shard: the newest descriptor that a store has reported, and the numbers of its
// leader. Other packages may only read it. The view may hold a million shards, so fields that few shards need are in
// rare.
type Shard struct {
	ID         base.ShardID
	Start, End string // routing keys
	Epoch      base.Epoch
	Next       base.ReplicaID
	Peers      []Peer // the replicas of the descriptor in their order, then strays

	Leader base.StoreID // 0: none known
	Term   uint64
	// Size is the bytes on disk that the leader has measured, or the largest reported size if there is no leader. Put
	// counts all bytes that were ever written.
	Size, Put uint64
	Load      Load

	// Changed is when the view last saw the range change, by creation, split or merge. Cold is since when the load has
	// been low enough for a merge. ConfChanged is when the replicas last changed.
	Changed, Cold, ConfChanged time.Duration
	// Led is the time at which the present leader took over.
	Led time.Duration

	rare  *rare
	rule  Rule // of the range, as of the last tick
	class class
	dirty bool
	// sizeIsCurrent says that the leader has reported the size since the range last changed.
	sizeIsCurrent bool
	// readyToMerge says that the last check found the shard small, cold and unchanged for long enough to be merged.
	readyToMerge bool
	// superseded says that a newer descriptor of another shard holds the range. This shard was merged away, or has not
	// shrunk yet.
	superseded bool
	// need is what the planner's last check found.
	need Need
	// spareVoters is the number of live voters above the quorum, as of the last check.
	spareVoters int8
	// scatteredAt is one more than the index of the shard in the view's list of scattered shards, and 0 if it is not there.
	scatteredAt int32
}

type rare struct {
	hotKey, splitKey string
	refusal          string
	mergingInto      base.ShardID
	mergeID          uint64
	faults           map[base.StoreID]string
	// parent is the shard from which this one was split, if the view has seen that.
	parent base.ShardID
}

// class says on which side of the thresholds in the settings a shard lies. Reports of size and load cause new checks
// only if the class changes.
type class uint8

const (
	classBig     class = 1 << iota // above the size to split at
	classBusy                      // above the load to split at
	classSmall                     // below the size to merge at
	classCold                      // below the load to merge at
	classHotKey                    // one key carries the load
	classHasSpot                   // the leader knows a key that divides the load
	classFrozen                    // frozen for a merge
	classOverdue                   // a quarter above the size to split at, as the leader has measured the present range
)

// Listed returns the peers of the descriptor.
func (s *Shard) Listed() []Peer {
	n := len(s.Peers)
	for n > 0 && s.Peers[n-1].Role == 0 {
		n--
	}
	return s.Peers[:n]
}

// On returns the peer on a store, also a stray, or nil.
func (s *Shard) On(id base.StoreID) *Peer {
	for i := range s.Peers {
		if s.Peers[i].Store == id {
			return &s.Peers[i]
		}
	}
	return nil
}

// ListedOn returns the peer on a store if the descriptor lists it, else nil.
func (s *Shard) ListedOn(id base.StoreID) *Peer {
	if p := s.On(id); p != nil && p.Role != 0 {
		return p
	}
	return nil
}

// joint reports whether the shard is between two configurations.
func (s *Shard) joint() bool {
	return slices.ContainsFunc(s.Peers, func(p Peer) bool { return p.Role == base.RoleIncoming || p.Role == base.RoleOutgoing })
}

// meta reports whether the shard holds the system's own data. It is never split or merged.
func (s *Shard) meta() bool {
	return s.ID == base.MetaShard || len(s.Start) > 0 && s.Start[0] == base.SpaceSystem
}

// Rule returns the rule of the shard's range, nil before the first tick.
func (s *Shard) Rule() Rule { return s.rule }

// Desc returns a new copy of the newest descriptor.
func (s *Shard) Desc() *base.Descriptor {
	d := &base.Descriptor{
		Shard: s.ID, Start: []byte(s.Start), End: []byte(s.End), Epoch: s.Epoch, NextReplicaID: s.Next,
	}
	for _, p := range s.Listed() {
		d.Replicas = append(d.Replicas, base.ReplicaDesc{Replica: p.Replica, Store: p.Store, Role: p.Role})
	}
	return d
}

// HotKey returns the key that carries most of the load. It is empty if there is none.
func (s *Shard) HotKey() string {
	if s.rare == nil {
		return ""
	}
	return s.rare.hotKey
}

// splitKey returns a key that would divide the load, empty if the leader knows none.
func (s *Shard) splitKey() string {
	if s.rare == nil {
		return ""
	}
	return s.rare.splitKey
}

// Refusal says why the shard accepts no puts, as its last leader has reported. It is empty if the shard accepts them.
func (s *Shard) Refusal() string {
	if s.rare == nil {
		return ""
	}
	return s.rare.refusal
}

// MergingInto returns the shard into which this one is being merged, and the id of the merge; zeroes if there is no
// merge.
func (s *Shard) MergingInto() (base.ShardID, uint64) {
	if s.rare == nil {
		return 0, 0
	}
	return s.rare.mergingInto, s.rare.mergeID
}

// Fault says why the replica on a store has stopped. It is empty if the replica works.
func (s *Shard) Fault(on base.StoreID) string {
	if s.rare == nil {
		return ""
	}
	return s.rare.faults[on]
}

// ensureRare returns s.rare, and creates it if the shard has none yet.
func (s *Shard) ensureRare() *rare {
	if s.rare == nil {
		s.rare = &rare{}
	}
	return s.rare
}

// String returns a short text for traces, in which the leader has a star: s12 n1* n2 n3:learner.
func (s *Shard) String() string {
	var b strings.Builder
	b.WriteString(s.ID.String())
	for _, p := range s.Peers {
		b.WriteString(" " + p.Store.String())
		if p.Store == s.Leader {
			b.WriteByte('*')
		}
		switch {
		case p.Role == 0:
			b.WriteString(":stray")
		case p.Role != base.RoleVoter:
			b.WriteString(":" + p.Role.String())
		}
		if p.Flags&PeerFaulted != 0 {
			b.WriteString(":faulted")
		}
	}
	return b.String()
}
