package plan

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/google/btree"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/copyset"
)

// ErrStale means that a later report of the same store has already arrived.
var ErrStale = errors.New("stale report")

// ClusterView is the cluster as its stores report it. Only SetMember, Forget, Report, Silence and the passing of time (tick) change it.
//
// INVARIANT(index): the totals of each Store equal those of a walk over all shards, byKey holds every shard with a
// range, and Peer.pos is the index of the shard in Store.shards. Check tests this.
type ClusterView struct {
	// Events is called for everything that the reports show to have happened to shards. It may be nil, and must not call
	// the view.
	Events func(Event)

	stores map[base.StoreID]*Store
	order  []*Store // by id
	shards map[base.ShardID]*Shard
	byKey  *btree.BTreeG[*Shard] // shards with a range, by start, then id

	dirty []*Shard
	needs [needKinds]*btree.BTreeG[*Shard] // shards that need something, by urgency and id
	// rechecks holds the shards whose checks must run again at a later time. The key is that time in units of
	// recheckUnit.
	rechecks map[int64][]base.ShardID

	handovers map[base.ShardID]*handover

	limits thresholds
	rules  Rules
	now    time.Duration
	// Mismatches counts full reports whose digest differs from that of their replicas. It means that the store and the
	// view compute digests differently.
	Mismatches uint64
	// revision rises with each change after which a scheduler may find something to do.
	revision uint64
	// bestFits caches the best fits for the set of stores that bestFitsKey stands for. labelRevision rises when labels
	// change.
	bestFits      map[Rule]Fit
	bestFitsKey   uint64
	labelRevision uint64

	copysets copysetState
	scratch  []Placed // for keepsFit
}

// thresholds are all settings that the class and the checks of a shard depend on. If one changes, all shards are checked again.
type thresholds struct {
	splitSize, mergeSize      uint64
	splitRequests, splitBytes uint64
	splitCPU                  uint64
	mergeAge, mergeColdFor    time.Duration
	settle                    time.Duration
}

// NewClusterView returns an empty view.
func NewClusterView() *ClusterView {
	v := &ClusterView{
		stores: make(map[base.StoreID]*Store), shards: make(map[base.ShardID]*Shard),
		byKey: btree.NewG(64, keyLess), rechecks: make(map[int64][]base.ShardID), handovers: make(map[base.ShardID]*handover),
		bestFits: make(map[Rule]Fit), copysets: copysetState{layouts: make(map[Rule]*copyset.Layout)},
	}
	for i := range v.needs {
		v.needs[i] = btree.NewG(64, urgencyLess)
	}
	return v
}

func keyLess(a, b *Shard) bool {
	if a.Start != b.Start {
		return a.Start < b.Start
	}
	return a.ID < b.ID
}

// Store returns a store, nil if nothing is known of it.
func (v *ClusterView) Store(id base.StoreID) *Store { return v.stores[id] }

// Stores returns all stores by id. The slice belongs to the view.
func (v *ClusterView) Stores() []*Store { return v.order }

// Shard returns a shard, nil if nothing is known of it.
func (v *ClusterView) Shard(id base.ShardID) *Shard { return v.shards[id] }

// Len is the number of shards.
func (v *ClusterView) Len() int { return len(v.shards) }

// Shards returns the shards whose start is at or above a routing key, in key order. It leaves out shards that have
// been merged away. The view must not change during the iteration.
func (v *ClusterView) Shards(from string) iter.Seq[*Shard] {
	return func(yield func(*Shard) bool) {
		v.byKey.AscendGreaterOrEqual(&Shard{Start: from}, func(s *Shard) bool { return s.superseded || yield(s) })
	}
}

// Find returns the shard that owns a routing key, or nil. If two shards claim the key, the one with the newer range
// owns it.
func (v *ClusterView) Find(key string) *Shard {
	var found *Shard
	n := 0
	v.byKey.DescendLessOrEqual(&Shard{Start: key, ID: ^base.ShardID(0)}, func(s *Shard) bool {
		if s.End > key && (found == nil || s.Epoch.Version > found.Epoch.Version) {
			found = s
		}
		n++
		return n < 8 // older ranges that have not shrunk yet may lie before it
	})
	return found
}

// rightOf returns the shard that begins where this one ends, or nil.
func (v *ClusterView) rightOf(s *Shard) *Shard {
	var right *Shard
	v.byKey.AscendGreaterOrEqual(&Shard{Start: s.End}, func(o *Shard) bool {
		if o.Start != s.End {
			return false
		}
		if !o.superseded {
			right = o
		}
		return right == nil
	})
	return right
}

// leftOf returns the shard that ends where this one begins, or nil.
func (v *ClusterView) leftOf(s *Shard) *Shard {
	var left *Shard
	n := 0
	v.byKey.DescendLessOrEqual(&Shard{Start: s.Start}, func(o *Shard) bool {
		if o.End == s.Start && !o.superseded {
			left = o
		}
		n++
		return left == nil && n < 8
	})
	return left
}

// storeOrBlank returns a store. For an unknown id it returns a store without labels that is not part of the view.
func (v *ClusterView) storeOrBlank(id base.StoreID) *Store {
	if s := v.stores[id]; s != nil {
		return s
	}
	return &Store{Member: Member{ID: id}}
}

// ensureStore returns a store, and creates it if it is unknown.
func (v *ClusterView) ensureStore(id base.StoreID) *Store {
	s := v.stores[id]
	if s == nil {
		s = &Store{Member: Member{ID: id}, Seen: v.now}
		v.stores[id] = s
		at, _ := slices.BinarySearchFunc(v.order, id, func(s *Store, id base.StoreID) int { return cmp.Compare(s.ID, id) })
		v.order = slices.Insert(v.order, at, s)
		v.renumberStores()
		v.revision++
	}
	return s
}

func (v *ClusterView) renumberStores() {
	for i, s := range v.order {
		s.index = int32(i)
	}
}

// SetMember applies the records of the meta shard about a node. A node that has never reported counts as last seen at
// the first call.
func (v *ClusterView) SetMember(m Member, now time.Duration) {
	v.advance(now)
	s := v.ensureStore(m.ID)
	sameLabels := maps.Equal(s.Labels, m.Labels)
	if !s.Listed || !sameLabels {
		v.labelRevision++
	}
	same := s.Listed && s.Commission == m.Commission && s.Drain == m.Drain && sameLabels
	if sameLabels && s.Labels != nil {
		m.Labels = s.Labels // rules cache their results by the map of labels
	} else if m.Labels = maps.Clone(m.Labels); m.Labels == nil {
		m.Labels = map[string]string{}
	}
	if s.Drain == DrainNone {
		s.drainedSince = v.now
	}
	s.Member, s.Listed = m, true
	if !same {
		v.markStoreDirty(s)
	}
}

// Forget removes a node that is no longer a member, and the replicas that it has reported.
func (v *ClusterView) Forget(id base.StoreID) {
	s := v.stores[id]
	if s == nil {
		return
	}
	for _, sh := range slices.Clone(s.shards) {
		v.removeReplica(s, sh)
	}
	s.Member, s.Listed, s.Known, s.Full = Member{ID: id}, false, false, false
	v.markStoreDirty(s)
	if len(s.shards) == 0 { // otherwise descriptors still list it
		delete(v.stores, id)
		v.order = slices.DeleteFunc(v.order, func(o *Store) bool { return o == s })
		v.renumberStores()
		v.refreshCopysets(false) // a copyset must not name an unknown store
	}
}

// markStoreDirty makes the checks of all shards on the store run again.
func (v *ClusterView) markStoreDirty(s *Store) {
	v.revision++
	for _, sh := range s.shards {
		v.markDirty(sh)
	}
}

// markDirty makes the checks of a shard run again in the next round.
func (v *ClusterView) markDirty(sh *Shard) {
	if !sh.dirty {
		sh.dirty = true
		v.dirty = append(v.dirty, sh)
	}
}

// recheckAt makes the checks of a shard run again at a later time.
func (v *ClusterView) recheckAt(sh *Shard, at time.Duration) {
	slot := int64((at + recheckUnit - 1) / recheckUnit)
	v.rechecks[slot] = append(v.rechecks[slot], sh.ID)
}

const recheckUnit = time.Second

// checkTime returns the time that checks use. It is rounded down to whole units, so that a scheduled check finds its
// time reached.
func (v *ClusterView) checkTime() time.Duration { return v.now / recheckUnit * recheckUnit }

func (v *ClusterView) advance(now time.Duration) { v.now = max(v.now, now) }

// tick sets the time of the view. Stores that have been silent for too long now count as down.
func (v *ClusterView) tick(cfg *Config, now time.Duration) {
	v.advance(now)
	v.setLimits(cfg)
	for _, s := range v.order {
		down, alive := v.isDown(s, cfg), v.isAlive(s, cfg)
		if down != s.down || alive != s.alive {
			s.down, s.alive = down, alive
			s.aliveSince = v.now
			v.markStoreDirty(s)
		}
		if slow := s.SlowEver && v.now-s.SlowSeen < slowFor; slow != s.slow {
			s.slow = slow
			v.revision++
		}
		if flaws := s.flaws(); flaws != s.checkedFlaws {
			s.checkedFlaws = flaws
			v.markStoreDirty(s)
		}
	}
	v.refreshBestFits()
	v.fadeFormerReads()
	for slot, ids := range v.rechecks {
		if int64(v.now/recheckUnit) < slot {
			continue
		}
		delete(v.rechecks, slot)
		for _, id := range ids {
			if sh := v.shards[id]; sh != nil {
				v.markDirty(sh)
			}
		}
	}
	slices.SortFunc(v.dirty, func(a, b *Shard) int { return cmp.Compare(a.ID, b.ID) })
}

// Forgive subtracts a time in which the driver received no reports from the silence of all stores, for example because
// its process was suspended. Without this all stores would count as down. Call it before tick.
func (v *ClusterView) Forgive(deaf, now time.Duration) {
	for _, s := range v.order {
		s.Seen = min(s.Seen+deaf, max(now, s.Seen))
	}
}

// isDown reports whether the replicas of a store have to be replaced.
func (v *ClusterView) isDown(s *Store, cfg *Config) bool {
	return s.Commission == Removed || s.ReplacedBy != 0 || v.now-s.Seen > cfg.DownAfter
}

// Silence records that a store is known to have stopped. Until its next report it is not alive, and the loads of the shards that it
// has led are unknown. Its replicas are replaced no sooner, because it may be restarting.
func (v *ClusterView) Silence(id base.StoreID) {
	if s := v.stores[id]; s != nil {
		s.silent = true
	}
}

// isAlive reports whether a store has reported within cfg.AliveFor, and is not known to have stopped since.
func (v *ClusterView) isAlive(s *Store, cfg *Config) bool {
	return s.Known && !s.silent && s.Commission != Removed && s.ReplacedBy == 0 && v.now-s.Seen <= cfg.AliveFor
}

// CaughtUp reports whether a replica has the recent writes of its shard, as far as the leader's last report goes. It does not check
// that the two stores are still alive.
func (v *ClusterView) CaughtUp(sh *Shard, p *Peer) bool {
	return sh.Leader != 0 && v.stores[p.Store].Full && p.Flags&(PeerFaulted|PeerUninitialised|leaderFlags) == 0 && v.leaderHears(sh, p)
}

// leaderHears returns false if the leader's store has reported that it does not hear the present incarnation of a replica's store.
func (v *ClusterView) leaderHears(sh *Shard, p *Peer) bool {
	leader := v.stores[sh.Leader]
	return leader == nil || leader.contacts == nil || p.Store == sh.Leader || leader.contacts[p.Store] == v.stores[p.Store].Incarnation
}

// hasDeadReplica reports whether a replica of a shard does not run or does not respond, even if it does not count as lost yet.
// Only repairs and drains move the replicas of such a shard. Any other move would keep the shard locked, and might take the
// store that its repair needs.
func (v *ClusterView) hasDeadReplica(sh *Shard) bool {
	return slices.ContainsFunc(sh.Listed(), func(p Peer) bool { return !v.responds(sh, &p) })
}

// Down reports whether the replicas of a store are to be replaced, as of the last tick.
func (s *Store) Down() bool { return s.down }

func (v *ClusterView) setLimits(cfg *Config) {
	l := thresholds{
		splitSize: cfg.SplitBytes, mergeSize: cfg.MergeBytes,
		splitRequests: cfg.SplitRequests, splitBytes: cfg.SplitByteRate, splitCPU: cfg.SplitCPUMicros,
		mergeAge: cfg.MergeAge, mergeColdFor: cfg.MergeColdFor, settle: cfg.Settle,
	}
	rules := cfg.Rules
	if sameUniform(rules, v.rules) {
		rules = v.rules // filling in the defaults makes a new value each time
	}
	if l == v.limits && v.rules == rules {
		return
	}
	if v.rules != rules {
		clear(v.bestFits)
		clear(v.copysets.layouts)
	}
	v.limits, v.rules = l, rules
	v.revision++
	for _, sh := range v.shards {
		v.setRule(sh)
		v.classify(sh)
		v.markDirty(sh)
	}
}

// setRule looks up the rule of a shard's range.
func (v *ClusterView) setRule(sh *Shard) {
	if v.rules != nil && sh.End != "" {
		sh.rule = v.rules.For(sh.Start, sh.End)
	}
}

// splitSize is the size above which a shard splits.
func (v *ClusterView) splitSize(sh *Shard) uint64 {
	if sh.rule != nil {
		if n := sh.rule.SplitBytes(); n > 0 {
			return n
		}
	}
	return v.limits.splitSize
}

// classify updates the class of a shard. If the class changes, the checks run again.
func (v *ClusterView) classify(sh *Shard) {
	l, c := &v.limits, class(0)
	over := func(x, limit uint64) bool { return limit > 0 && x > limit }
	if over(sh.Size, v.splitSize(sh)) {
		c |= classBig
		if sh.sizeIsCurrent && sh.Size-v.splitSize(sh) > v.splitSize(sh)/4 {
			c |= classOverdue
		}
	}
	if over(sh.Load.Requests(), l.splitRequests) || over(sh.Load.Bytes(), l.splitBytes) ||
		over(uint64(sh.Load.CPUMicros), l.splitCPU) {
		c |= classBusy
	}
	if sh.Size <= l.mergeSize && l.mergeSize > 0 {
		c |= classSmall
	}
	if sh.Load.Requests() <= mergeRequests && sh.Load.Bytes() <= mergeByteRate {
		c |= classCold
	}
	if sh.HotKey() != "" {
		c |= classHotKey
	}
	if sh.splitKey() != "" {
		c |= classHasSpot
	}
	if _, id := sh.MergingInto(); id != 0 {
		c |= classFrozen
	}
	if c == sh.class {
		return
	}
	if c&classCold != 0 && sh.class&classCold == 0 {
		sh.Cold = v.now
	}
	sh.class = c
	v.markDirty(sh)
	if l := v.leftOf(sh); l != nil {
		v.markDirty(l) // its readiness to merge depends on this shard
	}
}

// Clone returns an independent copy to try changes on. All its checks run again. It does not pass events on.
func (v *ClusterView) Clone() *ClusterView {
	c := NewClusterView()
	c.now, c.Mismatches = v.now, v.Mismatches
	for _, s := range v.order {
		t := *s
		t.shards = make([]*Shard, len(s.shards))
		c.stores[t.ID] = &t
		c.order = append(c.order, &t)
	}
	for _, sh := range v.shards {
		d := *sh
		d.Peers = slices.Clone(sh.Peers)
		if sh.rare != nil {
			r := *sh.rare
			r.faults = maps.Clone(r.faults)
			d.rare = &r
		}
		d.need, d.dirty, d.scatteredAt = 0, false, 0
		c.shards[d.ID] = &d
		for i := range d.Peers {
			c.stores[d.Peers[i].Store].shards[d.Peers[i].pos] = &d
		}
		c.markDirty(&d)
	}
	v.byKey.Ascend(func(sh *Shard) bool {
		c.byKey.ReplaceOrInsert(c.shards[sh.ID])
		return true
	})
	for id, h := range v.handovers {
		c.handovers[id] = new(*h)
	}
	c.limits, c.rules = v.limits, v.rules
	maps.Copy(c.copysets.layouts, v.copysets.layouts)
	return c
}

// Check compares the totals and indexes with a walk over everything. It is for tests.
func (v *ClusterView) Check() error {
	type sums struct {
		replicas, leaders, held int
		bytes, digest           uint64
		load                    LoadSum
	}
	want := make(map[base.StoreID]*sums)
	at := func(id base.StoreID) *sums {
		if want[id] == nil {
			want[id] = &sums{}
		}
		return want[id]
	}
	ranged := 0
	for _, sh := range v.shards {
		if sh.End != "" {
			ranged++
			if got, ok := v.byKey.Get(sh); !ok || got != sh {
				return fmt.Errorf("%s is missing from the index by key", sh.ID)
			}
		}
		if at := int(sh.scatteredAt); at > len(v.copysets.scattered) || at > 0 && v.copysets.scattered[at-1] != sh {
			return fmt.Errorf("%s is not at position %d in the list of scattered shards", sh.ID, at)
		}
		for i, p := range sh.Peers {
			s := v.stores[p.Store]
			if s == nil || int(p.pos) >= len(s.shards) || s.shards[p.pos] != sh {
				return fmt.Errorf("%s: position %d in the shard list of %s holds another shard", sh, p.pos, p.Store)
			}
			if i > 0 && p.Role != 0 && sh.Peers[i-1].Role == 0 {
				return fmt.Errorf("%s: an unlisted replica comes before a listed replica", sh)
			}
			w := at(p.Store)
			w.held++
			w.digest += p.hash
			if p.Role != 0 && !sh.superseded && sh.End != "" {
				w.replicas++
				w.bytes += sh.Size
			}
		}
		if sh.Leader != 0 && !sh.superseded && sh.End != "" {
			w := at(sh.Leader)
			w.leaders++
			w.load.add(sh.Load, 1)
		}
	}
	if ranged != v.byKey.Len() {
		return fmt.Errorf("the index by key has %d shards, but should have %d", v.byKey.Len(), ranged)
	}
	for _, s := range v.order {
		w := at(s.ID)
		got := sums{s.Replicas, s.Leaders, len(s.shards), s.Bytes, s.digest, s.Load}
		if got != *w {
			return fmt.Errorf("%s has the counts %+v, but should have %+v", s.ID, got, *w)
		}
	}
	return nil
}
