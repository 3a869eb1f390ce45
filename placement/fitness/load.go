package fitness

import (
	"cmp"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// Load that follows the leaders is no fault: the next leader would be just as slow, and have more shards. A node recognizes such
// load in two ways. It may use about all the CPU time that its peers could get. Other limits, such as bandwidth, are unknown, so
// the first node that meets one cools down. If that cures it, and the node that has taken over its load slows down too, the load is to
// blame. No further node then cools down for it while it lasts.

const (
	// cpuContended is the lateness of timers from which nodes compare their CPU time.
	cpuContended = cpuLimit / worseFactor
	// blameLoadFor is how long the evidence against the load lasts. It covers a transfer, and the rise of the new leader's averages.
	blameLoadFor = 30 * time.Second
)

// Usage measures how busy a node is.
type Usage interface {
	// CPUTime returns the CPU time that the process has used so far.
	CPUTime() time.Duration
	// CPUCapacity returns the most CPU time that the process may use in a second.
	CPUCapacity() time.Duration
	// LeaderBytes returns the bytes per second that the node's leaders read and write.
	LeaderBytes() uint64
}

// loadWatch decides whether the load explains a node's delays. Only Monitor.Run uses it.
type loadWatch struct {
	usage               Usage
	at, cpuTime         time.Duration // Boot time and CPU time of the last measurement
	blamedUntil         time.Duration
	cooledDownUnderLoad bool // the node carried most of the load when it last began to cool down, for its CPU or its links
}

// measure completes a picture. The costly measurements are taken only while some node is delayed.
func (l *loadWatch) measure(p *picture, now time.Duration) {
	cpuTime := l.usage.CPUTime()
	usedPerSecond := time.Duration(float64(cpuTime-l.cpuTime) / max(now-l.at, time.Millisecond).Seconds())
	l.at, l.cpuTime = now, cpuTime

	contended := p.anyNode(func(v *vitals) bool { return v.cpu > cpuContended })
	if contended {
		p.own.capacity = l.usage.CPUCapacity()
	}
	if contended || p.anyNode((*vitals).delayed) {
		p.own.load = l.usage.LeaderBytes()
	}
	p.atCPULimit = p.own.cpu > cpuContended && !p.peersHaveMoreCPU(usedPerSecond)

	slowed := p.own.cpu > cpuLimit || len(p.badLinks(furtherDelayLimit)) > 0
	p.loadFollowed = now < l.blamedUntil && slowed && !p.own.coolingDown && p.carriesTheLoad()
	if p.loadFollowed || p.anyPeer(func(id base.StoreID) bool { return p.peers[id].blamesLoad }) {
		l.blamedUntil = now + blameLoadFor
	}
}

// blames reports whether the node has evidence against the load, after the verdict has changed from was to v.
func (l *loadWatch) blames(p *picture, was, v Verdict, cause string) bool {
	if was.CoolingDown == "" && v.CoolingDown != "" {
		l.cooledDownUnderLoad = (cause == causeSlowCPU || cause == causeSlowLinks) && p.carriesTheLoad()
	}
	curedByCoolDown := l.cooledDownUnderLoad && v.CoolingDown != "" && v.Fault == ""
	return curedByCoolDown || p.loadFollowed
}

// peersHaveMoreCPU reports whether most peers could use half as much CPU time again. One that does not say counts as this node's equal.
func (p *picture) peersHaveMoreCPU(used time.Duration) bool {
	larger := 0
	for _, v := range p.peers {
		if cmp.Or(v.capacity, p.own.capacity) > used+used/2 {
			larger++
		}
	}
	return 2*larger > len(p.peers)
}

// carriesTheLoad reports whether this node's leaders have over twice the load of each peer's.
func (p *picture) carriesTheLoad() bool {
	return !p.anyPeer(func(id base.StoreID) bool { return p.peers[id].load >= p.own.load/2 })
}

// overloaded reports whether the load explains why this node's timers and links are late.
func (p *picture) overloaded() bool { return p.atCPULimit || p.loadFollowed }
