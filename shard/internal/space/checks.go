package space

import (
	"fmt"
	"slices"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// smallAppend is how many bytes of entries a store takes for a quorum that needs it, however little space is left.
// Deletes, changes of members and the first entry of a term are smaller.
const smallAppend = 4 << 10

// DropsEntries reports whether a follower drops appended entries of so many bytes before they reach its log. The leader sends them
// again once there is room. d is nil if the replica is uninitialised.
func (p *Policy) DropsEntries(d *base.Descriptor, size int64) bool {
	if p.Level() != engine.SpaceCritical {
		return false
	}
	// Without leases a leader may not know about this disk. With them, it sends entries here only because its shard needs
	// this replica.
	return d == nil || !p.cfg.Leases || !p.takeSpare(size)
}

// takeSpare reports whether entries of so many bytes may be taken in critical need of space, and counts them if so.
func (p *Policy) takeSpare(size int64) bool {
	if size <= smallAppend || p.spare.Add(-size) >= 0 {
		return true
	}
	p.spare.Add(size)
	return false
}

// Spares reports whether a leader may leave out a follower because its disk is full.
func (p *Policy) Spares(sh Shard, store base.StoreID) bool {
	return p.LevelOf(store) == engine.SpaceCritical && !sh.Strained && sh.Desc != nil && p.canSpare(sh.Desc, store)
}

// AddsBytes reports whether a valid write stores a value in a row.
func AddsBytes(op *wire.Op) bool {
	for _, step := range wire.Steps(op.Steps()) {
		if step.Code == wire.OpPut || step.Modifies() {
			return true
		}
	}
	return op.Code == wire.OpPut
}

// CheckWrite has a leader refuse a write for which there is no room on this disk or on those of a quorum. Arg of the response
// says whether it makes sense to try again. The records of the control plane always pass, since without them no shard
// could be moved and no node be added.
func (p *Policy) CheckWrite(sh Shard, op *wire.Op) (resp wire.Response, ok bool) {
	if !p.Tight() || sh.Desc.Shard == base.MetaShard {
		return wire.Response{}, true
	}
	adds := AddsBytes(op)
	if !adds && !op.RecordsValue() {
		return wire.Response{}, true
	}
	refusal, ok := p.CheckGrowth(sh)
	if ok {
		return wire.Response{}, true
	}
	size, ok := p.UpkeepOf(op)
	if !adds {
		// A deletion records a row if its condition fails, so it pays for that in advance. It borrows nothing, because a thousand
		// such payments would leave nothing for the leases of keyspaces.
		size, ok = wire.MaxReturnedValue, !p.borrows(sh)
	}
	switch {
	case !ok:
		return refusal, false
	case size == 0:
		return wire.Response{}, true
	}
	return p.admitUpkeep(sh, op, size)
}

// UpkeepOf reports whether Config.Upkeep recognizes a write, and how many bytes the write adds.
func (p *Policy) UpkeepOf(op *wire.Op) (bytes int64, ok bool) {
	steps := op.Steps()
	if isOwed(op) {
		return int64(len(steps)), true
	}
	if p.cfg.Upkeep == nil || len(steps) == 0 || op.RecordsValue() {
		return 0, false
	}
	return p.cfg.Upkeep(steps)
}

func isOwed(op *wire.Op) bool { return op.Code == wire.OpFenced && op.Flags&wire.FlagOwed != 0 }

// maxBorrowed bounds the upkeep that a store's leaders impose on the full disks of other stores, until those have room again. A
// leader knows only the level of such a disk, and its followers take small entries however little space is left.
const maxBorrowed = 4 << 20

// borrows reports whether a leader needs the full disks of other stores to commit.
func (p *Policy) borrows(sh Shard) bool {
	return sh.Strained || !base.HasQuorum(sh.Desc, func(o base.StoreID) bool {
		return o == p.cfg.Self || p.TakesEntries(o)
	})
}

// admitUpkeep counts the bytes of upkeep on a disk that is short of space, or refuses them if they do not fit.
func (p *Policy) admitUpkeep(sh Shard, op *wire.Op, size int64) (resp wire.Response, ok bool) {
	resp = p.refusal("too little disk space is left even to record a deletion, which must leave half of disk-critical free")
	borrows := p.borrows(sh) && !isOwed(op) // its writer bounds what it owes, and can free no space until that is written
	if size > p.fullSpare.Load() || borrows && p.borrowed.Load()+size > maxBorrowed {
		resp.Arg = wire.DiskFullForGood
		return resp, false
	}
	if op.Code == wire.OpClaim { // it only announces a write
		return wire.Response{}, true
	}
	left := p.spare.Add(-size)
	if left < 0 { // the next measurement of the disk may allow it
		p.spare.Add(size)
		return resp, false
	}
	if borrows {
		p.borrowed.Add(size)
	}
	return wire.Response{}, true
}

// refusal adds the thresholds and the remedy to the reason for refusing a write. A store knows only the levels of other disks.
func (p *Policy) refusal(reason string) wire.Response {
	figures := "A disk is full below disk-critical, whose value on each node `shardctl health` shows"
	if p.Level() != engine.SpaceOK {
		figures = fmt.Sprintf("On %s, %s", p.cfg.Self, p.cfg.Describe())
	}
	return wire.Response{Code: wire.DiskFull, Payload: []byte(reason + ". " + figures + ". Free disk space or add nodes")}
}

// CheckGrowth returns the response to a write that adds bytes, if a leader has no room for it.
func (p *Policy) CheckGrowth(sh Shard) (resp wire.Response, ok bool) {
	d := sh.Desc
	refuse := func(arg uint64, format string, args ...any) (wire.Response, bool) {
		reason := fmt.Sprintf(format, args...)
		if p.cfg.Leases || p.HasRoom(d) { // see DropsEntries
			reason += "; reads and deletes still work"
		}
		resp := p.refusal(reason)
		resp.Arg = arg
		return resp, false
	}
	if !p.HasRoom(d) {
		return refuse(wire.DiskFullForGood, "%s: no quorum of %s has free space", p.VotersShort(d, engine.SpaceCritical), sh.Desc.Shard)
	}
	if p.Level() != engine.SpaceOK {
		fit := func(rep base.ReplicaDesc) bool {
			return rep.Role != base.RoleLearner && p.LevelOf(rep.Store) == engine.SpaceOK
		}
		if !slices.ContainsFunc(d.Replicas, fit) {
			return refuse(wire.DiskFullForGood, "%s", p.VotersShort(d, engine.SpaceLow))
		}
		return refuse(0, "the leader's disk is short of space")
	}
	full := func(rep base.ReplicaDesc) bool {
		return rep.Role != base.RoleLearner && p.LevelOf(rep.Store) == engine.SpaceCritical
	}
	if slices.ContainsFunc(d.Replicas, full) && (sh.Strained ||
		!base.HasQuorum(d, func(o base.StoreID) bool { return p.TakesEntries(o) })) {
		return refuse(0, "%s, and other nodes do not respond: no quorum of %s has free space",
			p.VotersShort(d, engine.SpaceCritical), sh.Desc.Shard)
	}
	return wire.Response{}, true
}
