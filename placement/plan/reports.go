package plan

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// StoreReport is what a store reports about itself, about once a second.
type StoreReport struct {
	Store       base.StoreID
	Incarnation uint64
	// Number rises with each report of an incarnation. It is 0 if the store runs a version that does not count reports.
	Number uint64
	// At is when the report arrived, on the owner's boot clock.
	At time.Duration
	// Full means that Replicas holds every replica of the store. Otherwise Replicas holds those that have changed since
	// the last answered report, and Removed the shards whose replica has gone since.
	Full     bool
	Replicas []ReplicaReport
	Removed  []base.ShardID
	// Digest is Digest.Sum over all replicas of the store after this report. It is 0 if the store sends no digest.
	Digest uint64

	DiskBytes, DiskFree, DiskCapacity uint64
	DiskLow                           uint64 // what the store keeps free itself; 0 if it does not say
	DiskLowIsSet                      bool   // DiskLow is a setting of the operator, and not the default
	Disk                              Disk
	// Unhealthy is the check that fails on the store. Slow is the reason why the store is slow. Both are empty if all is
	// well.
	Unhealthy, Slow string
	CPUMillis       uint64
	// Contacts has the incarnation of each store that this store hears. What its leaders say about followers holds only for these.
	// It is nil if the store does not say. The view keeps the map.
	Contacts map[base.StoreID]uint64
}

// ReplicaReport describes one replica. The view copies what it keeps, so the caller may reuse the memory.
type ReplicaReport struct {
	Shard   base.ShardID
	Replica base.ReplicaID
	// Desc is the descriptor that the replica has applied, nil if it has none yet.
	Desc    *base.Descriptor
	Leads   bool
	Term    uint64
	Faulted string
	// KeptAside says that the replica is faulted, and may hold the only copy of acknowledged writes.
	KeptAside bool
	// Uninitialised means that the replica has no state yet.
	Uninitialised bool
	Put, Size     uint64
	// MergingInto and MergeID are set while the shard is frozen for a merge.
	MergingInto base.ShardID
	MergeID     uint64

	// The following fields are set by leaders only.
	Load Load
	// HotKey is the key that carries most of the load. SplitKey is a key that divides the load. Both are routing keys,
	// and empty if there is no such key.
	HotKey, SplitKey []byte
	// Silent are the replicas that the leader has not heard from lately. Behind are those that need a snapshot.
	Silent, Behind []base.ReplicaID
	// Lagging are the replicas that lack entries which are seconds old, or have not confirmed their position.
	Lagging []base.ReplicaID
	// Refusal says why the shard accepts no puts. It is empty if the shard accepts them.
	Refusal string
}

// Report applies the report of a store. wantFull asks the store for a full report: either the view does not know the
// state that this report builds on, and has ignored its replicas, or the digests differ and an earlier report was
// lost. ErrStale means that the view already has a later report of this store.
func (v *ClusterView) Report(r *StoreReport) (wantFull bool, err error) {
	s := v.ensureStore(r.Store)
	if r.Incarnation < s.Incarnation {
		return false, fmt.Errorf("the report of %s is from incarnation %d, but incarnation %d has already reported: %w",
			r.Store, r.Incarnation, s.Incarnation, ErrStale)
	}
	if r.Incarnation == s.Incarnation && r.Number < s.Number {
		return false, fmt.Errorf("report %d of %s arrived after report %d: %w", r.Number, r.Store, s.Number, ErrStale)
	}
	s.Number = r.Number
	v.advance(r.At)
	if r.Incarnation != s.Incarnation {
		// The replicas of the old incarnation still count until the new one has reported all of its own. It leads no shard
		// yet.
		s.Incarnation, s.Full, s.contacts = r.Incarnation, false, nil
		for _, sh := range s.shards {
			if sh.Leader == s.ID {
				v.setLeader(sh, 0, sh.Term)
			}
		}
	}
	if s.silent {
		for _, sh := range s.shards {
			if sh.Leader == s.ID {
				v.discountUnknownLoad(sh)
			}
		}
	}
	changed := !s.Known || s.Disk != r.Disk || (s.Unhealthy == "") != (r.Unhealthy == "") || (s.Slow == "") != (r.Slow == "")
	s.Seen, s.Known, s.silent = max(s.Seen, r.At), true, false
	s.DiskBytes, s.DiskFree, s.DiskCapacity, s.Disk = r.DiskBytes, r.DiskFree, r.DiskCapacity, r.Disk
	s.DiskLow = r.DiskLow
	s.diskLowIsSet = r.DiskLowIsSet
	s.noteCapacity(r.DiskCapacity)
	if s.Unhealthy == "" {
		s.unhealthySince = v.now
	}
	s.Unhealthy, s.Slow, s.CPUMillis = r.Unhealthy, r.Slow, r.CPUMillis
	if s.Unhealthy != "" || s.Slow != "" {
		s.SlowSeen, s.SlowEver = v.now, true
	}
	if changed {
		v.revision++
	}
	if !r.Full && !s.Full {
		return true, nil
	}
	s.Full = true
	if r.Contacts != nil && (s.contacts == nil || !maps.Equal(s.contacts, r.Contacts)) {
		s.contacts = r.Contacts
		v.revision++
	}
	// Shards that the view does not know come first. While the old range of their parent is still in the view, the
	// parent can be found.
	for i := range r.Replicas {
		if v.shards[r.Replicas[i].Shard] == nil {
			v.applyReplicaReport(s, &r.Replicas[i])
		}
	}
	for i := range r.Replicas {
		v.applyReplicaReport(s, &r.Replicas[i])
	}
	if r.Full {
		told := make(map[base.ShardID]bool, len(r.Replicas))
		for i := range r.Replicas {
			told[r.Replicas[i].Shard] = true
		}
		var gone []*Shard
		for _, sh := range s.shards {
			if p := sh.On(s.ID); p.Reported() && !told[sh.ID] {
				gone = append(gone, sh)
			}
		}
		for _, sh := range gone {
			v.removeReplica(s, sh)
		}
	}
	for _, id := range r.Removed {
		if sh := v.shards[id]; sh != nil {
			v.removeReplica(s, sh)
		}
	}
	if r.Digest != 0 && r.Digest != digestSum(s.digest) {
		if !r.Full {
			return true, nil
		}
		v.Mismatches++
	}
	return false, nil
}

// applyReplicaReport applies the report of one replica. Repeating it changes nothing.
func (v *ClusterView) applyReplicaReport(s *Store, r *ReplicaReport) {
	sh := v.shards[r.Shard]
	if sh == nil {
		sh = &Shard{ID: r.Shard, Changed: v.now, ConfChanged: v.now, Cold: v.now}
		v.shards[r.Shard] = sh
		v.markDirty(sh)
	}
	if r.Desc != nil && (sh.End == "" || r.Desc.Epoch.Newer(sh.Epoch)) {
		v.setDesc(sh, r.Desc)
	}
	p := sh.On(s.ID)
	if p == nil {
		sh.Peers = append(sh.Peers, Peer{Store: s.ID, Replica: r.Replica, pos: v.attach(s, sh)})
		p = &sh.Peers[len(sh.Peers)-1]
		v.markDirty(sh)
	}
	if h := r.hash(); h != p.hash {
		s.digest += h - p.hash
		p.hash = h
	}
	if p.Role == 0 {
		p.Replica = r.Replica
	}
	// A store may still report an older replica. That says nothing about the replica that the descriptor lists.
	if p.Replica == r.Replica {
		own := PeerFlags(bit(r.Faulted != "", uint8(PeerFaulted)) | bit(r.Uninitialised, uint8(PeerUninitialised)) |
			bit(r.MergeID != 0, uint8(PeerFrozen)) | bit(r.KeptAside, uint8(peerKeptAside)))
		v.setFlags(sh, p, p.Flags&leaderFlags|own)
		v.setFault(sh, s.ID, r.Faulted)
	}
	switch {
	case r.Leads && r.Term >= sh.Term:
		if sh.Leader != s.ID {
			v.beginHandover(sh)
		}
		v.setLeader(sh, s.ID, r.Term)
		v.applyLeaderReport(sh, r)
	case !r.Leads && sh.Leader == s.ID && r.Term >= sh.Term:
		v.setLeader(sh, 0, r.Term)
	case sh.Leader == 0:
		v.setNumbers(sh, max(sh.Size, r.Size), max(sh.Put, r.Put), sh.Load)
	}
}

// applyLeaderReport applies what only the leader of a shard reports.
func (v *ClusterView) applyLeaderReport(sh *Shard, r *ReplicaReport) {
	v.setNumbers(sh, r.Size, r.Put, v.withFormerReads(sh, r.Load))
	if !sh.sizeIsCurrent && r.Desc != nil && r.Desc.Epoch.Version == sh.Epoch.Version {
		sh.sizeIsCurrent = true
		v.classify(sh)
	}
	if sh.rare != nil || len(r.HotKey) > 0 || len(r.SplitKey) > 0 || r.MergeID != 0 || r.Refusal != "" {
		x := sh.ensureRare()
		if x.hotKey != string(r.HotKey) {
			x.hotKey = string(r.HotKey)
		}
		if x.splitKey != string(r.SplitKey) {
			x.splitKey = string(r.SplitKey)
		}
		x.mergingInto, x.mergeID, x.refusal = r.MergingInto, r.MergeID, r.Refusal
	}
	for i := range sh.Peers {
		p := &sh.Peers[i]
		if p.Role == 0 {
			continue
		}
		f := p.Flags &^ leaderFlags
		if slices.Contains(r.Silent, p.Replica) {
			f |= PeerSilent
		}
		if slices.Contains(r.Behind, p.Replica) {
			f |= PeerBehind
		}
		if slices.Contains(r.Lagging, p.Replica) {
			f |= PeerLagging
		}
		v.setFlags(sh, p, f)
	}
	v.classify(sh)
}

func (v *ClusterView) setFlags(sh *Shard, p *Peer, f PeerFlags) {
	if p.Flags != f {
		p.Flags = f
		v.markDirty(sh)
	}
}

func (v *ClusterView) setFault(sh *Shard, on base.StoreID, why string) {
	if sh.Fault(on) == why {
		return
	}
	x := sh.ensureRare()
	if why == "" {
		delete(x.faults, on)
		return
	}
	if x.faults == nil {
		x.faults = make(map[base.StoreID]string)
	}
	x.faults[on] = why
}

func (v *ClusterView) setLeader(sh *Shard, to base.StoreID, term uint64) {
	if sh.Leader == to {
		sh.Term = term
		return
	}
	v.discountUnknownLoad(sh)
	v.updateTotals(sh, -1)
	was := sh.Leader
	sh.Leader, sh.Term, sh.Led = to, term, v.now
	v.updateTotals(sh, 1)
	v.revision++
	v.markDirty(sh)
	if to != 0 {
		v.emit(Event{Kind: EventLeader, Shard: sh.ID, Store: to, From: was, Term: term})
	}
}

func (v *ClusterView) setNumbers(sh *Shard, size, put uint64, load Load) {
	sh.Put = put
	if sh.Size == size && sh.Load == load {
		return
	}
	v.updateTotals(sh, -1)
	sh.Size, sh.Load = size, load
	v.updateTotals(sh, 1)
	v.classify(sh)
}

// updateTotals adds a shard to the totals of its stores if sign is 1, and removes it if sign is -1.
func (v *ClusterView) updateTotals(sh *Shard, sign int) {
	if sh.superseded || sh.End == "" {
		return
	}
	for _, p := range sh.Listed() {
		s := v.stores[p.Store]
		s.Replicas += sign
		s.Bytes += uint64(sign) * sh.Size // sign -1 wraps around to a subtraction
	}
	if sh.Leader != 0 {
		s := v.ensureStore(sh.Leader)
		s.Leaders += sign
		s.Load.add(sh.Load, int64(sign))
	}
}

func (v *ClusterView) attach(s *Store, sh *Shard) int32 {
	s.shards = append(s.shards, sh)
	return int32(len(s.shards) - 1)
}

// detach removes a shard from the list of a store, and moves the last shard of the list to its place.
func (v *ClusterView) detach(s *Store, pos int32) {
	last := len(s.shards) - 1
	moved := s.shards[last]
	s.shards[pos] = moved
	s.shards[last] = nil
	s.shards = s.shards[:last]
	if int(pos) < last {
		for i := range moved.Peers {
			if p := &moved.Peers[i]; p.Store == s.ID && int(p.pos) == last {
				p.pos = pos
			}
		}
	}
}

// setDesc applies a newer descriptor to a shard.
func (v *ClusterView) setDesc(sh *Shard, d *base.Descriptor) {
	v.updateTotals(sh, -1)
	first, old := sh.End == "", *sh
	old.Peers = slices.Clone(sh.Peers)
	if sh.End != "" && sh.Start != string(d.Start) {
		v.byKey.Delete(sh)
		sh.End = ""
	}
	sh.Epoch, sh.Next = d.Epoch, d.NextReplicaID
	fresh := sh.End == ""
	if sh.Start != string(d.Start) {
		sh.Start = string(d.Start)
	}
	if sh.End != string(d.End) {
		sh.End = string(d.End)
		sh.Changed, sh.sizeIsCurrent, sh.class = v.now, false, sh.class&^classOverdue
	}
	v.setPeers(sh, d)
	if old.Start != sh.Start || old.End != sh.End {
		v.setRule(sh)
	}
	if fresh {
		v.byKey.ReplaceOrInsert(sh)
	}
	v.shareKeys(sh)
	v.updateTotals(sh, 1)
	v.revision++
	v.markDirty(sh)
	if first {
		v.emitFirstSeen(sh)
	} else {
		v.emitReplicaChanges(sh, old.Listed())
	}
	v.resolveOverlaps(sh)
	v.classify(sh)
	for _, n := range [...]*Shard{v.leftOf(sh), v.rightOf(sh)} {
		if n != nil && old.End != sh.End {
			v.markDirty(n) // it has another neighbour now
		}
	}
}

// setPeers replaces the peers by those of a descriptor. If a store still holds a replica that the descriptor does not
// list, its peer stays as a stray.
func (v *ClusterView) setPeers(sh *Shard, d *base.Descriptor) {
	old := sh.Peers
	peers := make([]Peer, 0, max(len(d.Replicas), len(old)))
	for _, r := range d.Replicas {
		p := Peer{Store: r.Store, Replica: r.Replica, Role: r.Role}
		if o := sh.On(r.Store); o != nil {
			p.hash, p.pos = o.hash, o.pos
			if o.Replica == r.Replica {
				p.Flags = o.Flags
			}
		} else {
			p.pos = v.attach(v.ensureStore(r.Store), sh)
		}
		peers = append(peers, p)
	}
	if !slices.EqualFunc(old, peers, func(a, b Peer) bool { return a.Replica == b.Replica && a.Role == b.Role }) {
		sh.ConfChanged = v.now
	}
	var gone []Peer
	for _, o := range old {
		if _, listed := d.ReplicaOn(o.Store); listed {
			continue
		}
		if o.Reported() {
			o.Role = 0
			peers = append(peers, o)
		} else {
			gone = append(gone, o)
		}
	}
	sh.Peers = slices.Clip(peers)
	for _, g := range gone {
		v.detach(v.stores[g.Store], g.pos)
		v.setFault(sh, g.Store, "")
	}
}

// shareKeys lets neighbours share the memory of the key between them.
func (v *ClusterView) shareKeys(sh *Shard) {
	if l := v.leftOf(sh); l != nil {
		sh.Start = l.End
	}
	if r := v.rightOf(sh); r != nil {
		sh.End = r.Start
	}
}

// resolveOverlaps marks shards that have been merged away. A shard keeps its start key through splits and merges. If
// the start key lies in the newer range of another shard, that shard has taken it in.
func (v *ClusterView) resolveOverlaps(sh *Shard) {
	var inside []*Shard
	v.byKey.AscendGreaterOrEqual(&Shard{Start: sh.Start}, func(o *Shard) bool {
		if o.Start >= sh.End {
			return false
		}
		if o != sh && o.Epoch.Version < sh.Epoch.Version {
			inside = append(inside, o)
		}
		return true
	})
	for _, o := range inside {
		if !o.superseded {
			v.emit(Event{Kind: EventMerged, Shard: sh.ID, Other: o.ID})
			v.emit(Event{Kind: EventMergedInto, Shard: o.ID, Other: sh.ID})
			v.updateTotals(o, -1)
			o.superseded = true
			v.markDirty(o)
		}
		v.dropIfGone(o)
	}
	v.byKey.DescendLessOrEqual(&Shard{Start: sh.Start, ID: ^base.ShardID(0)}, func(o *Shard) bool {
		if o == sh {
			return true
		}
		if o.End > sh.Start && o.Epoch.Version > sh.Epoch.Version && !sh.superseded {
			v.updateTotals(sh, -1)
			sh.superseded = true
		}
		return false
	})
}

// removeReplica removes the replica on a store from the view.
func (v *ClusterView) removeReplica(s *Store, sh *Shard) {
	p := sh.On(s.ID)
	if p == nil || !p.Reported() && p.Role != 0 {
		return
	}
	s.digest -= p.hash
	p.hash = 0
	if sh.Leader == s.ID {
		v.setLeader(sh, 0, sh.Term)
	}
	v.setFault(sh, s.ID, "")
	v.markDirty(sh)
	if p.Role != 0 {
		v.setFlags(sh, p, p.Flags&leaderFlags)
	} else {
		pos := p.pos
		sh.Peers = slices.DeleteFunc(sh.Peers, func(o Peer) bool { return o.Store == s.ID })
		v.detach(s, pos)
	}
	v.dropIfGone(sh)
}

// dropIfGone removes a shard from the view if no store holds a replica and either the shard was merged away or its
// range was never known.
func (v *ClusterView) dropIfGone(sh *Shard) {
	if !sh.superseded && sh.End != "" {
		return
	}
	if slices.ContainsFunc(sh.Peers, func(p Peer) bool { return p.Reported() }) {
		return
	}
	v.updateTotals(sh, -1)
	for _, p := range sh.Peers {
		v.detach(v.stores[p.Store], p.pos)
	}
	sh.Peers = nil
	v.setNeed(sh, 0, sh.spareVoters)
	v.noteScattered(sh)
	if sh.End != "" {
		v.byKey.Delete(sh)
	}
	delete(v.shards, sh.ID)
	v.revision++
}

// digestSeed is the digest of a store without replicas. 0 means that there is no digest.
const digestSeed = 0x9e3779b97f4a7c15

// Digest is a hash over all replicas of a store, in any order. The store updates it when its replicas change, and the
// view computes the same from the reports. If the two differ, the view asks for a full report. The zero value is the
// digest of no replicas. It does not protect against an attacker.
type Digest struct{ sum uint64 }

// Add adds a replica, as it was reported or will be.
func (d *Digest) Add(r *ReplicaReport) { d.sum += r.hash() }

// Sub removes a replica, as it was last reported.
func (d *Digest) Sub(r *ReplicaReport) { d.sum -= r.hash() }

// Sum returns the digest for the report. It is never 0.
func (d *Digest) Sum() uint64 { return digestSum(d.sum) }

func digestSum(sum uint64) uint64 {
	if s := sum + digestSeed; s != 0 {
		return s
	}
	return digestSeed
}

// hash covers what decisions depend on: identity, epoch, leadership and faults. It leaves out loads and sizes, which
// always differ a little.
func (r *ReplicaReport) hash() uint64 {
	h := mix(uint64(r.Shard)) ^ uint64(r.Replica)
	var epoch base.Epoch
	if r.Desc != nil {
		epoch = r.Desc.Epoch
	}
	h = mix(h) ^ epoch.ConfVer
	h = mix(h) ^ epoch.Version
	h = mix(h) ^ uint64(bit(r.Leads, 1)|bit(r.Faulted != "", 2)|bit(r.Uninitialised, 4)|bit(r.MergeID != 0, 8))
	if h = mix(h); h == 0 {
		return 1 // 0 stands for not reported
	}
	return h
}

// mix is the finaliser of splitmix64 (Steele, Lea, Flood 2014): every bit of x moves about half of the result's.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

func bit(on bool, b uint8) uint8 {
	if on {
		return b
	}
	return 0
}
