package fitness

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
)

const (
	// A measurement is bad if it is above its limit, and worseFactor times that of most other nodes.
	worseFactor = 5
	syncLimit   = 50 * time.Millisecond
	cpuLimit    = 50 * time.Millisecond
	delayLimit  = 150 * time.Millisecond
	// furtherDelayLimit applies to a node's other links once one is slow. A busy link repairs most losses within delayLimit.
	furtherDelayLimit = delayLimit / 3
	// blockedAfter is the delay from which a link counts as blocked, and not just full.
	blockedAfter = 2 * time.Second

	// silent is the delay of a link on which nothing arrives. Measurements are shorter.
	silent = time.Minute
)

// vitals is what a node measures, and tells its peers.
type vitals struct {
	coolingDown bool                           // it has given up its leaderships
	clogged     bool                           // it cools down because its links were slow
	disk        uint8                          // its engine.SpaceLevel
	sync        time.Duration                  // of its disk
	cpu         time.Duration                  // how late its timers fire
	delays      map[base.StoreID]time.Duration // of the link from each peer

	// See load.go.
	blamesLoad bool          // it has evidence that the load makes its leader slow
	capacity   time.Duration // the CPU time that it may use in a second; 0: not measured
	load       uint64        // the bytes per second of its leaders; 0: not measured
}

// delayed reports whether a link that works has a delay which a slow CPU would explain.
func (v *vitals) delayed() bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(v.delays)), func(d time.Duration) bool { return d > cpuLimit && d < silent })
}

// encode returns uvarints: flags, sync, cpu, the number of peers, the id and delay of each, and then capacity and load unless both
// are 0. Times are in milliseconds. A later release may append more. Bit 0 of the flags is coolingDown, the next two are disk, bit 3 is
// clogged, and bit 4 is blamesLoad.
func (v *vitals) encode() (b []byte) {
	flags := uint64(v.disk) << 1
	if v.coolingDown {
		flags |= 1
	}
	if v.clogged {
		flags |= 8
	}
	if v.blamesLoad {
		flags |= 16
	}
	numbers := []uint64{flags, uint64(v.sync.Milliseconds()), uint64(v.cpu.Milliseconds()), uint64(len(v.delays))}
	for _, id := range slices.Sorted(maps.Keys(v.delays)) {
		numbers = append(numbers, uint64(id), uint64(v.delays[id].Milliseconds()))
	}
	if v.capacity != 0 || v.load != 0 {
		numbers = append(numbers, uint64(v.capacity.Milliseconds()), v.load)
	}
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// decode returns nil unless b begins with complete vitals.
func decode(b []byte) *vitals {
	ok := true
	number := func() uint64 {
		n, size := binary.Uvarint(b)
		ok, b = ok && size > 0, b[max(size, 0):]
		return n
	}
	duration := func() time.Duration {
		return time.Duration(min(number(), uint64(silent.Milliseconds()))) * time.Millisecond
	}
	flags := number()
	v := &vitals{
		coolingDown: flags&1 != 0, clogged: flags&8 != 0, blamesLoad: flags&16 != 0, disk: uint8(flags >> 1 & 3),
		sync: duration(), cpu: duration(), delays: make(map[base.StoreID]time.Duration),
	}
	for left := number(); ok && left > 0; left-- {
		id := base.StoreID(number())
		v.delays[id] = duration()
	}
	if len(b) > 0 {
		v.capacity = time.Duration(uint32(number())) * time.Millisecond
		v.load = number()
	}
	if !ok {
		return nil
	}
	return v
}

// picture holds the vitals of a node, and of the peers that it hears. It is immutable.
type picture struct {
	self  base.StoreID
	own   *vitals
	peers map[base.StoreID]*vitals
	links map[base.StoreID]linkScores

	atCPULimit   bool // the node uses about all the CPU time that its peers could get
	loadFollowed bool // it is slowed by a load that has slowed a peer before
}

// linkScores has the scores of a link for delayLimit and for furtherDelayLimit.
type linkScores struct{ slow, delayed score }

// link returns the delay between two nodes in the worse direction. v are the vitals of a, or nil if a is silent. It may be down
// then, so its link is known only if b hears it.
func (p *picture) link(a base.StoreID, v *vitals, b base.StoreID) (delay time.Duration, known bool) {
	other := p.peers[b]
	if v == nil {
		if other != nil {
			delay, known = other.delays[a]
		}
		return delay, known && delay < silent
	}
	delay, known = v.delays[b]
	if other != nil {
		delay = max(delay, other.delays[a])
	}
	return delay, known
}

// standsOut reports whether a measurement of this node is bad. With only one peer there is no quorum without this node, so nothing is.
func (p *picture) standsOut(limit time.Duration, of func(*vitals) time.Duration) bool {
	better := 0
	for _, v := range p.peers {
		if worseFactor*of(v) < of(p.own) {
			better++
		}
	}
	return of(p.own) > limit && better >= 2 && 2*better > len(p.peers)
}

func (p *picture) slowDisk() string {
	limit := syncLimit
	if p.overloaded() { // the measured time includes several waits for the CPU
		limit = worseFactor * max(p.own.cpu, cpuLimit)
	}
	if !p.standsOut(limit, func(v *vitals) time.Duration { return v.sync }) {
		return ""
	}
	return fmt.Sprintf("its disk takes %s for a sync, over %d times as long as those of its peers; check the disk and its load",
		p.own.sync.Round(time.Millisecond), worseFactor)
}

func (p *picture) slowCPU() string {
	if p.overloaded() || !p.standsOut(cpuLimit, func(v *vitals) time.Duration { return v.cpu }) {
		return ""
	}
	return fmt.Sprintf("it waits %s for a CPU, over %d times as long as its peers; check its CPU limit and the machine's load",
		p.own.cpu.Round(time.Millisecond), worseFactor)
}

// badLinks returns the peers whose link to this node has at least the given delay, and is much worse than their links to most other
// nodes. That leaves out a peer that is down, or has only bad links itself.
func (p *picture) badLinks(least time.Duration) (bad []base.StoreID) {
	for peer := range p.own.delays {
		own, _ := p.link(p.self, p.own, peer)
		if own < least {
			continue
		}
		votes := 0
		for id := range p.own.delays {
			switch theirs, known := p.link(id, p.peers[id], peer); {
			case !known:
			case worseFactor*theirs < own && theirs < time.Second:
				votes++
			default:
				votes--
			}
		}
		if votes > 0 {
			bad = append(bad, peer)
		}
	}
	slices.Sort(bad)
	return bad
}

func (p *picture) halfConnected() string {
	cut := p.badLinks(silent)
	if len(cut) == 0 {
		return ""
	}
	return fmt.Sprintf("it has no working link to %s, which other nodes reach; check the network between the two", cut[0])
}

// scoreLinks continues the scores of the last interval. Each link has its own, because lossy links delay pings at different times.
//
// While a peer cools down for slow links, only a blocked link counts. The load may have filled that peer's links, and would follow the
// leaders from node to node. The same holds once the load is known to be the cause.
func (p *picture) scoreLinks(last map[base.StoreID]linkScores, missed int) {
	limit, further := delayLimit, furtherDelayLimit
	relievesPeer := !p.own.coolingDown && p.anyPeer(func(id base.StoreID) bool { return p.peers[id].clogged })
	if relievesPeer || p.overloaded() {
		limit, further = blockedAfter, blockedAfter
	}
	slow, delayed := p.badLinks(limit), p.badLinks(further)
	p.links = make(map[base.StoreID]linkScores, len(p.own.delays))
	for peer := range p.own.delays {
		p.links[peer] = linkScores{
			slow:    last[peer].slow.next(slices.Contains(slow, peer), missed, slowLinkAfter),
			delayed: last[peer].delayed.next(slices.Contains(delayed, peer), missed, slowLinkAfter),
		}
	}
}

// slowLinks needs one link to be slow, and most to be delayed. A single one may only be full, because the peer is catching up.
func (p *picture) slowLinks() string {
	var slow base.StoreID
	delayed := 0
	for _, id := range slices.Sorted(maps.Keys(p.links)) {
		if slow == 0 && p.links[id].slow.counts(slowLinkAfter) {
			slow = id
		}
		if p.links[id].delayed.counts(slowLinkAfter) {
			delayed++
		}
	}
	if slow == 0 || delayed < 2 || 2*delayed <= len(p.peers) {
		return ""
	}
	extent := "and has stopped"
	if delay, _ := p.link(p.self, p.own, slow); delay < silent {
		extent = "by " + delay.Round(time.Millisecond).String()
	}
	return fmt.Sprintf("replication with %d peers is held up, %s with %s; check the bandwidth, packet loss and MTU of its network",
		delayed, extent, slow)
}

// mayLead reports whether a peer would be a good leader, as far as this node knows.
func (p *picture) mayLead(id base.StoreID) bool {
	v := p.peers[id]
	return v == nil || !v.coolingDown
}

// mayCoolDown reports whether a peer can lead instead. If all nodes want to cool down, the one with the lowest id does not.
func (p *picture) mayCoolDown() bool {
	return p.anyPeer(func(id base.StoreID) bool { return p.mayLead(id) || id < p.self })
}

func (p *picture) anyPeer(f func(base.StoreID) bool) bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(p.peers)), f)
}

func (p *picture) anyNode(f func(*vitals) bool) bool {
	return f(p.own) || p.anyPeer(func(id base.StoreID) bool { return f(p.peers[id]) })
}
