// Package fitness decides whether a node that runs should lead shards. Once a second, a node measures its disk, its CPU and its links,
// and compares them with what its peers have measured. A node that is much worse than most of them cools down: it gives up its leaderships
// until it has been well for a while. docs/design/reads.md explains the rules.
//
// The package only chooses leaders. It never affects what commits, who votes, or when a lease ends. Each node judges only itself,
// so no decision needs the meta leader, which may be the slow node.
package fitness

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
	"github.com/shardd/shardd/transport"
)

const (
	interval = time.Second
	cpuProbe = 20 * time.Millisecond
	// mostMissed is the most missed intervals that one measurement stands for.
	mostMissed = 2
	// slowLinkAfter is the number of intervals in a row after which a link's delay counts.
	slowLinkAfter = 6
	// A node cools down until it has been well for firstCoolDown. That time doubles with each relapse, up to longestCoolDown. A node that has
	// been well for twice longestCoolDown starts over.
	firstCoolDown   = 15 * time.Second
	longestCoolDown = 30 * time.Minute

	causeSlowLinks = "slow links"
	causeSlowCPU   = "a slow CPU"
	causeCutLink   = "a cut link"
)

// Links is the part of transport.Transport that a Monitor uses.
type Links interface {
	Reception(from base.StoreID) transport.Reception
	SetVitals(vitals []byte, padded bool)
}

// Config has the dependencies of a Monitor. All fields but OnDisk and IgnoreSpeed are required.
type Config struct {
	Self     base.StoreID
	Peers    func() []base.StoreID // the nodes that share a shard with this one
	Links    Links
	Usage    Usage
	SyncTime func() time.Duration
	// OnSyncTimes receives the sync times of this node and of the peers that it hears, and may keep the map.
	OnSyncTimes func(map[base.StoreID]time.Duration)
	// DiskLevel returns this node's level of free space, and OnDisk receives the changes of its peers' levels. Only a node without
	// leases needs OnDisk, because store liveness tells the levels sooner.
	DiskLevel func() uint8
	OnDisk    func(base.StoreID, uint8)
	// OnChange is called when the node begins or ends a cool-down.
	OnChange func()
	// IgnoreSpeed makes the node cool down only for a cut link. It still measures, because its peers and elections need the results.
	IgnoreSpeed bool

	Clock      clock.Clock
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Verdict is what a node thinks of itself.
type Verdict struct {
	// Fault names the cause and the remedy while the node is slow. CoolingDown does so until the node takes leaderships again.
	Fault, CoolingDown string
}

// score rises by two in each interval that shows a fault, and falls by one in each other. So a fault that comes and goes adds up too.
type score int

// next returns the score after one more interval, for a fault that counts after so many in a row. A node that is starved of CPU time
// misses intervals. They count only for a known fault, so that one pause causes no cool-down.
func (s score) next(shown bool, missed, after int) score {
	if !shown {
		return max(s-1, 0)
	}
	if s > 0 {
		s += score(2 * missed)
	}
	return min(s+2, score(2*after))
}

func (s score) counts(after int) bool { return s == score(2*after) }

// symptom is one reason for a cool-down.
type symptom struct {
	cause string // for the metric
	find  func(*picture) string
	after int // intervals in a row after which it counts
	score score
}

// Monitor judges one node. Its methods are safe for concurrent use.
type Monitor struct {
	cfg     Config
	slow    *prometheus.GaugeVec
	verdict atomic.Pointer[Verdict]
	picture atomic.Pointer[picture]

	// Only Run uses these fields.
	symptoms  []symptom
	load      loadWatch
	disks     map[base.StoreID]uint8 // what OnDisk was told
	lastFault string
	lastCause string
	judgedAt  time.Duration // Boot time
	faultAt   time.Duration // likewise
	coolDown  time.Duration // how long the node must be well after faultAt
}

// New returns a Monitor. It measures nothing before Run.
func New(cfg Config) *Monitor {
	m := &Monitor{cfg: cfg, load: loadWatch{usage: cfg.Usage}, disks: make(map[base.StoreID]uint8), symptoms: []symptom{
		{cause: causeSlowLinks, find: (*picture).slowLinks, after: 1}, // the links have their own scores
		{cause: causeCutLink, find: (*picture).halfConnected, after: 5},
		{cause: "a slow disk", find: (*picture).slowDisk, after: 10},
		{cause: causeSlowCPU, find: (*picture).slowCPU, after: 5}, // the last one found counts, and this one causes the others
	}}
	m.slow = promutil.With(cfg.Registerer).GaugeVec("shardd_node_slow",
		"1 while the named cause makes this node much slower than its peers, otherwise 0.", "cause")
	m.verdict.Store(&Verdict{})
	m.picture.Store(&picture{own: &vitals{}})
	return m
}

// Verdict returns the result of the last interval.
func (m *Monitor) Verdict() Verdict { return *m.verdict.Load() }

// MayLead returns false for a peer that cools down.
func (m *Monitor) MayLead(id base.StoreID) bool { return m.picture.Load().mayLead(id) }

// SyncTime returns the last sync time of this node or of a peer, or 0 if it is unknown.
func (m *Monitor) SyncTime(id base.StoreID) time.Duration {
	switch p := m.picture.Load(); {
	case id == p.self:
		return p.own.sync
	case p.peers[id] != nil:
		return p.peers[id].sync
	}
	return 0
}

// Run measures and judges until ctx ends.
func (m *Monitor) Run(ctx context.Context) {
	for late := time.Duration(0); ctx.Err() == nil; {
		m.step(m.cfg.Clock.Boot(), late)
		late = 0
		// A CPU limit stops a process for the same part of each period, which an aligned timer may always miss. Further timers would
		// wake an idle node, so they run only while something is slow.
		if m.picture.Load().own.delayed() {
			late = min(lateness(ctx, cpuProbe), lateness(ctx, cpuProbe))
		}
		late = max(late, lateness(ctx, clock.NextAligned(interval)))
	}
}

// lateness sleeps, and returns how much longer that took than it should. One long pause must not count for many intervals.
func lateness(ctx context.Context, wait time.Duration) time.Duration {
	due := time.Now().Add(wait)
	ctxutil.Sleep(ctx, wait)
	return min(max(time.Since(due), 0), interval)
}

func (m *Monitor) step(now, late time.Duration) {
	p := m.measure(late)
	m.load.measure(p, now)
	was, v := m.Verdict(), m.judge(p, now)
	p.own.coolingDown = v.CoolingDown != ""
	p.own.clogged = p.own.coolingDown && m.lastCause == causeSlowLinks
	p.own.blamesLoad = m.load.blames(p, was, v, m.lastCause)
	m.picture.Store(p)
	m.verdict.Store(&v)
	m.cfg.Links.SetVitals(p.own.encode(), p.own.coolingDown && len(p.peers) >= 2)
	switch {
	case was.CoolingDown == "" && v.CoolingDown != "":
		m.cfg.Logger.Warn("this node is slow, so it gives up its leaderships", "reason", v.CoolingDown)
		m.cfg.OnChange()
	case was.CoolingDown != "" && v.CoolingDown == "":
		m.cfg.Logger.Info("this node accepts leaderships again")
		m.cfg.OnChange()
	}
}

func (m *Monitor) measure(late time.Duration) *picture {
	last := m.picture.Load().own
	own := &vitals{
		coolingDown: last.coolingDown, disk: m.cfg.DiskLevel(), sync: m.cfg.SyncTime(), cpu: (last.cpu + late) / 2,
		delays: make(map[base.StoreID]time.Duration),
	}
	p := &picture{self: m.cfg.Self, own: own, peers: make(map[base.StoreID]*vitals)}
	syncTimes := map[base.StoreID]time.Duration{p.self: own.sync}
	for _, id := range m.cfg.Peers() {
		r := m.cfg.Links.Reception(id)
		own.delays[id] = silent
		if v := decode(r.Vitals); v != nil {
			p.peers[id], own.delays[id], syncTimes[id] = v, min(r.Delay, silent/2), v.sync
			if m.cfg.OnDisk != nil && m.disks[id] != v.disk {
				m.disks[id] = v.disk
				m.cfg.OnDisk(id, v.disk)
			}
		}
	}
	m.cfg.OnSyncTimes(syncTimes)
	return p
}

func (m *Monitor) judge(p *picture, now time.Duration) (v Verdict) {
	missed := min(max(int((now-m.judgedAt)/interval)-1, 0), mostMissed)
	m.judgedAt = now
	p.scoreLinks(m.picture.Load().links, missed)
	var cause string
	for i := range m.symptoms {
		s := &m.symptoms[i]
		if m.cfg.IgnoreSpeed && s.cause != causeCutLink {
			continue
		}
		found := s.find(p)
		s.score = s.score.next(found != "", missed, s.after)
		if s.score.counts(s.after) {
			v.Fault, cause = found, s.cause
		}
	}
	for _, s := range m.symptoms {
		if s.cause == cause {
			m.slow.WithLabelValues(s.cause).Set(1)
		} else {
			m.slow.WithLabelValues(s.cause).Set(0)
		}
	}
	if v.Fault != "" {
		switch well := now - m.faultAt; {
		case m.coolDown == 0 || well >= 2*longestCoolDown:
			m.coolDown = firstCoolDown
		case well >= m.coolDown:
			m.coolDown = ctxutil.Backoff{Most: longestCoolDown}.After(m.coolDown)
		}
		m.lastFault, m.lastCause, m.faultAt = v.Fault, cause, now
	}
	if now-m.faultAt < m.coolDown && p.mayCoolDown() {
		v.CoolingDown = m.lastFault
	}
	return v
}
