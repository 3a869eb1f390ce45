// Package space decides what a store still accepts when its disk, or those of its peers, run out of space. It is told the levels
// of the disks, and takes descriptors and operations. It reads no disk and no clock, and starts no goroutine.
//
// A follower in critical need of space takes no entries while the others are a quorum
// without it. Without such a quorum nothing could be committed any more: not the first entry of a new leader, without
// which nobody can read, and not the deletes and changes of members that free space. So the leader then refuses all
// writes that add bytes, with the names of the full stores, and the followers take the other entries into the space
// that is left. Both sides learn the state of the disks from the heartbeats of store liveness. If they disagree for a
// moment, a few entries are refused in vain or sent again.
package space

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// Config is what a Policy knows of its store.
type Config struct {
	Self base.StoreID
	// Leases says that store liveness runs, and so tells the leaders about the disks of their followers.
	Leases bool
	// Alive reports whether a store responds.
	Alive func(base.StoreID) bool
	// Upkeep recognizes the steps of a write that is needed to free space, and returns the bytes that it adds. It may be nil.
	Upkeep func(steps []byte) (bytes int64, ok bool)
	// Describe returns the free space and the thresholds of this store, for error messages.
	Describe func() string
}

// Policy tracks the free disk space of a store and of its peers. It is safe for concurrent use.
type Policy struct {
	cfg Config

	own       atomic.Uint32 // engine.SpaceLevel of this store's disk
	spare     atomic.Int64  // bytes of entries that may still be taken in critical need of space
	fullSpare atomic.Int64  // what SetSpare was told last
	borrowed  atomic.Int64  // bytes of upkeep that the full disks of other stores had to take
	tight     atomic.Bool   // any disk is short of space: the one flag that writes look at

	others struct {
		sync.Mutex // held over a change
		short      atomic.Pointer[map[base.StoreID]engine.SpaceLevel]
	}
}

// New returns a Policy for which all disks have room.
func New(cfg Config) *Policy { return &Policy{cfg: cfg} }

// Shard is what a Policy needs to know of a shard that its store leads.
type Shard struct {
	Desc     *base.Descriptor
	Strained bool // see Strain
}

// Tight reports whether any disk is short of space. If not, the Policy refuses nothing.
func (p *Policy) Tight() bool { return p.tight.Load() }

// Level returns the space level of this store's disk.
func (p *Policy) Level() engine.SpaceLevel { return engine.SpaceLevel(p.own.Load()) }

// SetLevel records the space level of this store's disk and returns the one before.
func (p *Policy) SetLevel(level engine.SpaceLevel) (old engine.SpaceLevel) {
	old = engine.SpaceLevel(p.own.Swap(uint32(level)))
	p.updateTight()
	return old
}

// SetOther records the space level of another store's disk.
func (p *Policy) SetOther(store base.StoreID, level engine.SpaceLevel) {
	p.others.Lock()
	next := maps.Clone(p.shortStores())
	if next == nil {
		next = make(map[base.StoreID]engine.SpaceLevel)
	}
	if next[store] = level; level == engine.SpaceOK {
		delete(next, store)
	}
	p.others.short.Store(&next)
	if !slices.Contains(slices.Collect(maps.Values(next)), engine.SpaceCritical) {
		p.borrowed.Store(0)
	}
	p.others.Unlock()
	p.updateTight()
}

// SetSpare says how many more bytes this store may take in critical need of space.
func (p *Policy) SetSpare(bytes int64) {
	p.spare.Store(bytes)
	p.fullSpare.Store(bytes)
}

// shortStores returns the other stores that are known to be short of space. The map is never changed, only replaced.
func (p *Policy) shortStores() map[base.StoreID]engine.SpaceLevel {
	if p := p.others.short.Load(); p != nil {
		return *p
	}
	return nil
}

// updateTight sets the flag by which writes see whether any disk is short of space.
func (p *Policy) updateTight() {
	p.others.Lock()
	defer p.others.Unlock()
	p.tight.Store(p.Level() != engine.SpaceOK || len(p.shortStores()) > 0)
}

// LevelOf returns the space level of a store's disk, as far as this store knows.
func (p *Policy) LevelOf(store base.StoreID) engine.SpaceLevel {
	if store == p.cfg.Self {
		return p.Level()
	}
	return p.shortStores()[store]
}

// HasRoom reports whether a quorum of a shard's voters has room. If not, no other leader could take more either.
func (p *Policy) HasRoom(d *base.Descriptor) bool {
	return base.HasQuorum(d, func(o base.StoreID) bool { return p.LevelOf(o) != engine.SpaceCritical })
}

// TakesEntries reports whether a store is alive and has room for entries.
func (p *Policy) TakesEntries(store base.StoreID) bool {
	return p.LevelOf(store) != engine.SpaceCritical && p.cfg.Alive(store)
}

// canSpare reports whether a shard has a live quorum with room for entries without the replica on a store.
func (p *Policy) canSpare(d *base.Descriptor, store base.StoreID) bool {
	return base.HasQuorum(d, func(o base.StoreID) bool {
		return o != store && p.TakesEntries(o)
	})
}

// VotersShort names the stores with a voter of a shard whose disks have the given level or less room. It returns an
// empty string if there are none.
func (p *Policy) VotersShort(d *base.Descriptor, level engine.SpaceLevel) string {
	var stores []base.StoreID
	for i := range d.Replicas {
		if rep := &d.Replicas[i]; rep.Role != base.RoleLearner && p.LevelOf(rep.Store) >= level {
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
