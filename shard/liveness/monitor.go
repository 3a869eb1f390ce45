package liveness

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/promutil"
)

// Config describes this store, the lease support that it grants, and its callbacks. Store, Incarnation, Clock and Send must be set.
//
// The On functions are called one at a time, in the order of the events, on the goroutine of whichever method of the
// Monitor was called, without a lock held. They must not block, and may call the Monitor.
type Config struct {
	Store       base.StoreID
	Incarnation uint64 // raised and synced before

	// Promise is D: the support that every heartbeat asks for, and the most that is granted, at most an hour. It must be
	// recorded in the store's ident before the Monitor takes its first body (V7). 0 means no leases: nothing is asked
	// for, granted or sent, and only QuietUntil tells what an earlier incarnation may have promised.
	Promise time.Duration
	// MaxPromise bounds promises that are longer than Promise, since support has lapsed repeatedly between two live
	// stores; see KeepRecord. The default is Promise, which means that promises never get longer.
	MaxPromise time.Duration
	// Recorded is the longest promise that any earlier incarnation of this store may have given. QuietUntil follows from it.
	Recorded time.Duration
	// Margin bounds the relative error between the rates of two stores' clocks, in [0, 1). It has no default, so that a
	// test can leave it out; nodes take the setting clock-margin, 0.05.
	Margin float64
	// Interval is the time between heartbeats. The default is a little less than a third of Promise, chosen so that heartbeats
	// divide a second or seconds divide them: a process that does other things each second wakes once for both.
	Interval time.Duration
	// CheckInterval is the mean time between two checks of what Follows returns (V8); default 10 s, negative: none.
	// An interval of 30 s would be too slow, because nothing else wakes a group whose release was lost.
	CheckInterval time.Duration
	Clock         clock.Clock

	// Healthy reports whether the store may lead. A store that may not asks for no support (V10). nil means always. It
	// must be cheap, and is called without a lock held.
	Healthy func() bool
	// Send hands a body to the transport. It never blocks, may drop, and keeps the payload. It is called with the
	// Monitor's lock held and must not call back.
	Send func(to base.StoreID, payload []byte)

	// Unreached reports that new connections to this incarnation of a store fail although its bodies arrive. The store is
	// told, since its clients will have the same trouble. It must be cheap, and is called with the Monitor's lock held.
	// nil means false.
	Unreached func(store base.StoreID, incarnation uint64) bool

	Hooks // may be set later, with Attach

	Logger     *slog.Logger          // nil: discarded
	Registerer prometheus.Registerer // nil: no metrics
}

// Hooks connect a Monitor to the replicas of its store. Any of them may be nil.
type Hooks struct {
	// Disk returns how full this store's disk is, from 0 (enough space) to 2 (next to none), for its peers. It must be
	// cheap. nil means 0.
	Disk func() uint8
	// WriteRate returns the bytes of writes a second that this store takes from each peer. It must be cheap, and is called
	// with the Monitor's lock held. nil or 0 means no limit.
	WriteRate func() uint64

	// OnLapse: this store no longer supports another one, since the time is over or the other store has a new
	// incarnation. What was promised under this epoch binds nobody any more.
	OnLapse func(store base.StoreID, epoch uint64)
	// OnSupport: another store begins to support this one, or does so again after this one had ceased to count on it.
	// fresh is true if the epoch is new.
	OnSupport func(store base.StoreID, epoch uint64, fresh bool)
	// OnDisk: the disk of a store has another level than before. Before the first body the level is 0.
	OnDisk func(store base.StoreID, level uint8)
	// OnWriteRate: a store has said what its WriteRate is. It is called for each body with a limit, and the first without.
	OnWriteRate func(store base.StoreID, rate uint64)
	// OnReleased: a store says that it does not lead these groups at these terms (V8). Each is told once, unless the
	// sender dropped it. The slice belongs to the callee.
	OnReleased func(from base.StoreID, items []Group)
	// Leads reports whether this store leads a group at a term, to answer the query of another store. nil: no response
	// is given.
	Leads func(g Group) bool
	// Follows returns the groups in which a replica here has granted a lease to a leader on that store. nil: no checks.
	Follows func(store base.StoreID) []Group
}

func (h Hooks) withDefaults() Hooks {
	if h.WriteRate == nil {
		h.WriteRate = func() uint64 { return 0 }
	}
	if h.Disk == nil {
		h.Disk = func() uint8 { return 0 }
	}
	return h
}

// Attach replaces the hooks. A store is created after its Monitor, and calls Attach before the Monitor runs or receives a body.
func (m *Monitor) Attach(h Hooks) { m.cfg.Hooks = h.withDefaults() }

// Validate returns why New would refuse the Config, or nil.
func (c *Config) Validate() error {
	switch {
	case c.Store == 0 || c.Incarnation == 0:
		return fmt.Errorf("liveness: store %s, incarnation %d: both must be set", c.Store, c.Incarnation)
	case c.Incarnation > maxIncarnation:
		return fmt.Errorf("liveness: incarnation %d is above the maximum of %d that fits in an epoch", c.Incarnation, maxIncarnation)
	case c.Promise < 0 || c.Promise > maxDuration || c.Recorded < 0:
		return fmt.Errorf("liveness: the support period is %s and the recorded period is %s: want at most %s",
			c.Promise, c.Recorded, maxDuration)
	case c.MaxPromise < 0 || c.MaxPromise > maxDuration:
		return fmt.Errorf("liveness: the longest support period is %s: want at most %s", c.MaxPromise, maxDuration)
	case c.Margin < 0 || c.Margin >= 1:
		return fmt.Errorf("liveness: clock margin is %g: want at least 0 and less than 1", c.Margin)
	case c.Clock == nil || c.Send == nil:
		return fmt.Errorf("liveness: Clock and Send must be set")
	}
	return nil
}

func (c Config) withDefaults() Config {
	if c.Interval <= 0 {
		c.Interval = intervalOf(c.Promise)
	}
	c.MaxPromise = max(c.MaxPromise, c.Promise)
	c.CheckInterval = cmp.Or(c.CheckInterval, 10*time.Second)
	if c.Healthy == nil {
		c.Healthy = func() bool { return true }
	}
	if c.Unreached == nil {
		c.Unreached = func(base.StoreID, uint64) bool { return false }
	}
	c.Hooks = c.Hooks.withDefaults()
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	return c
}

// intervalOf returns the default interval. It leaves room for one lost body: a response comes with the heartbeat after the
// request, and the next one must come before the support of a request two heartbeats earlier is over, less the margin.
func intervalOf(promise time.Duration) time.Duration {
	switch most := promise * 5 / 16; {
	case promise == 0:
		return time.Second
	case most >= time.Second:
		return most.Truncate(time.Second)
	default:
		return max(time.Second/((time.Second+most-1)/max(most, 1)), time.Millisecond)
	}
}

// An epoch is the incarnation of the supporting store and a counter within that incarnation.
const (
	epochBits      = 32
	maxIncarnation = 1<<(64-epochBits) - 1
)

// SplitEpoch returns an epoch's two halves: the incarnation of the store that gave it, and its count in that incarnation.
func SplitEpoch(epoch uint64) (incarnation, count uint64) {
	return epoch >> epochBits, epoch & (1<<epochBits - 1)
}

// Support is another store's support for this store's leases. It is valid until the boot clock reaches Until. It is immutable.
type Support struct {
	Epoch uint64
	Until time.Duration
	// Ceiling is what the store had recorded when it granted the support, or 0 if it has not said; see SetCeiling.
	Ceiling uint64
}

// promise is this store's support for another store's leases. It is immutable and replaced by compare-and-swap, so exactly one
// goroutine reports its end.
type promise struct {
	epoch uint64
	until time.Duration
	ended bool // for ever
}

// binds reports whether the promise still binds this store. A nil promise binds nobody.
func (p *promise) binds(now time.Duration) bool { return p != nil && !p.ended && now < p.until }

// sentRing is how many of the latest bodies the times of sending are remembered of. Older ones are of no use.
const sentRing = 64

// peer holds all liveness state between this store and one other store.
type peer struct {
	store   base.StoreID
	promise atomic.Pointer[promise]
	held    atomic.Pointer[Support]
	asked   atomic.Int64 // Boot time at which its latest body came, if that asked for support; else 0

	// Guarded by Monitor.mu.

	listed       bool          // by SetPeers: this store asks it for support
	incarnation  uint64        // its highest; 0: nothing heard
	seq          uint64        // its highest body
	heardAt      time.Duration // when that body came
	asks         bool          // whether that body asked for support
	limits       bool          // that body had a write rate
	disk         uint8         // how full its disk is, by that body
	granted      uint64        // number of its body that the promise answers
	grantedFor   time.Duration
	stretch      stretch
	unreached    bool   // it cannot open connections to this store
	wantsCeiling bool   // its latest body asked for a ceiling
	announced    uint64 // epoch whose end was reported
	counted      bool   // its support of this store was valid at the last look

	sent      uint64 // number of our last body
	sentAt    [sentRing]sentBody
	lastSent  time.Duration
	beaten    bool          // lastSent is set
	urgent    bool          // something should not wait for the next heartbeat
	responded bool          // respondIfSlowLocked has sent a body since lastSent
	heardUs   time.Duration // when the latest body left that it has received
	hasHeard  bool
	nextCheck time.Duration
	round     []Group // groups of the present round of checks that it has not been asked about
	part      int     // of them in each check

	releases, queries           list
	releasesTaken, queriesTaken uint64
}

type sentBody struct {
	seq uint64
	at  time.Duration
}

// Monitor is one store's end of the protocol. All methods are safe for concurrent use. Epoch, Supports and Held take no
// lock.
type Monitor struct {
	cfg       Config
	metrics   *metrics
	margin    uint32 // millionths
	quiet     time.Duration
	keeper    recordKeeper
	wake      chan struct{}
	peers     atomic.Pointer[map[base.StoreID]*peer] // replaced under mu
	allowed   atomic.Int64                           // the longest promise that may be given, in ns; set under mu
	peersWant atomic.Uint64                          // the highest ceiling that a peer has asked for; set under mu

	mu struct {
		sync.Mutex
		counter         uint64 // of epochs
		disk            uint8  // as of the last heartbeat
		ceiling, wanted uint64 // see SetCeiling
		rng             *rand.Rand
		events          []event       // not delivered yet
		draining        bool          // by somebody
		slack           time.Duration // by which heartbeats leave early to be in step; only Run has any
	}
}

// New returns a stopped Monitor; Run or Tick makes it send heartbeats. It panics on a Config that Validate refuses.
func New(cfg Config) *Monitor {
	cfg = cfg.withDefaults()
	if err := cfg.Validate(); err != nil {
		panic(err.Error())
	}
	m := &Monitor{cfg: cfg, metrics: newMetrics(cfg.Registerer), wake: make(chan struct{}, 1)}
	// Rounded up: a body must never claim less than what is set.
	m.margin = min(uint32(cfg.Margin*million+0.999), million-1)
	m.allow(cfg.Promise)
	if cfg.Recorded > 0 {
		m.quiet = cfg.Clock.Boot() + cfg.Recorded
	}
	m.mu.rng = rand.New(rand.NewPCG(uint64(cfg.Store), cfg.Incarnation))
	m.peers.Store(&map[base.StoreID]*peer{})
	return m
}

// QuietUntil returns the boot time until which promises of an earlier incarnation of this store may bind it: it neither votes
// nor campaigns before (V7). 0 or a past time means that there are none.
func (m *Monitor) QuietUntil() time.Duration { return m.quiet }

// Promise returns D, the length of a promise unless support has lapsed repeatedly.
func (m *Monitor) Promise() time.Duration { return m.cfg.Promise }

// Interval returns the time between two heartbeats.
func (m *Monitor) Interval() time.Duration { return m.cfg.Interval }

// SetPeers says which stores share a group with this one. They get a heartbeat in each interval and are asked for support. A
// store that is left out keeps what it was promised. A store that sends heartbeats is always answered.
func (m *Monitor) SetPeers(stores []base.StoreID) {
	m.mu.Lock()
	defer m.unlock()
	news := false
	for _, p := range *m.peers.Load() {
		if p.listed && !slices.Contains(stores, p.store) {
			p.listed = false
			p.releases.clear()
			p.queries.clear()
		}
	}
	for _, s := range stores {
		if s == 0 || s == m.cfg.Store {
			continue
		}
		if p := m.peerLocked(s); !p.listed {
			p.listed, p.urgent, news = true, true, true
		}
	}
	if news {
		ctxutil.Poke(m.wake)
	}
}

// SetCeiling sets the ceiling that this store has on disk, and the one that it wants its peers to record, or 0. A ceiling is
// a number that only rises; the Monitor just passes it on. Two stores exchange ceilings only while one of them wants one.
func (m *Monitor) SetCeiling(recorded, wanted uint64) {
	m.mu.Lock()
	defer m.unlock()
	for _, p := range *m.peers.Load() {
		if wanted > m.mu.wanted || recorded > m.mu.ceiling && p.wantsCeiling {
			p.urgent = true
			ctxutil.Poke(m.wake)
		}
	}
	m.mu.ceiling, m.mu.wanted = recorded, wanted
}

// WantedCeiling returns the highest ceiling that any peer has asked this store to record. It takes no lock.
func (m *Monitor) WantedCeiling() uint64 { return m.peersWant.Load() }

func (m *Monitor) peer(s base.StoreID) *peer { return (*m.peers.Load())[s] }

// peerLocked returns the state towards a store. It is created at the first use and kept for good, since stores are few.
func (m *Monitor) peerLocked(s base.StoreID) *peer {
	if p := m.peer(s); p != nil {
		return p
	}
	p := &peer{store: s, releases: newList(), queries: newList()}
	next := maps.Clone(*m.peers.Load())
	next[s] = p
	m.peers.Store(&next)
	return p
}

// Epoch returns the epoch under which this store supports another one at boot time now, or 0.
func (m *Monitor) Epoch(store base.StoreID, now time.Duration) uint64 {
	p := m.peer(store)
	if p == nil {
		return 0
	}
	if pr := p.settle(now); pr.binds(now) {
		return pr.epoch
	}
	return 0
}

// Supports reports whether the promise to a store under an epoch still binds this store at boot time now. Once it has
// returned false, it never returns true for this epoch again.
func (m *Monitor) Supports(store base.StoreID, epoch uint64, now time.Duration) bool {
	return epoch != 0 && m.Epoch(store, now) == epoch
}

// Held returns a store's latest support of this one, or nil. The support is valid while Until is above the boot time.
// The caller must read the clock after the step that the support is to protect.
func (m *Monitor) Held(store base.StoreID) *Support {
	if p := m.peer(store); p != nil {
		return p.held.Load()
	}
	return nil
}

// Asked returns the boot time at which a store's latest body came, if that body asked for support, which only a store
// with a working disk does. Otherwise it returns 0.
func (m *Monitor) Asked(store base.StoreID) time.Duration {
	if p := m.peer(store); p != nil {
		return time.Duration(p.asked.Load())
	}
	return 0
}

// settle returns the present promise. If its time is over, settle first makes its end final. Otherwise a body that is
// being taken at this moment, with a clock that was read earlier, could prolong a promise whose end the caller is about
// to act on.
func (p *peer) settle(now time.Duration) *promise {
	for {
		pr := p.promise.Load()
		if pr == nil || pr.ended || now < pr.until {
			return pr
		}
		end := &promise{epoch: pr.epoch, until: pr.until, ended: true}
		if p.promise.CompareAndSwap(pr, end) {
			return end
		}
	}
}

// Release tells stores that a replica here no longer leads the group at this term (V8). It goes out with the next heartbeats
// until they acknowledge it. Call it after the lease of that term was withdrawn.
func (m *Monitor) Release(to []base.StoreID, g Group) {
	m.mu.Lock()
	defer m.unlock()
	for _, s := range to {
		if p := m.peer(s); p != nil {
			m.enqueueLocked(p, &p.releases, []Group{g})
		}
	}
}

// Ask asks a store whether it still leads groups at these terms. The store answers with a Release for those that it
// does not lead.
func (m *Monitor) Ask(to base.StoreID, gs []Group) {
	m.mu.Lock()
	defer m.unlock()
	if p := m.peer(to); p != nil && len(gs) > 0 {
		m.enqueueLocked(p, &p.queries, gs)
	}
}

// enqueueLocked adds groups to one of a peer's lists and has the list sent soon.
func (m *Monitor) enqueueLocked(p *peer, l *list, gs []Group) {
	m.metrics.forgotten.Add(float64(l.add(gs)))
	p.urgent = true
	ctxutil.Poke(m.wake)
}

type eventKind uint8

const (
	begin         eventKind = iota // our support of a store
	lapse                          // its end
	supportGained                  // a store's support of us
	supportLost
	released
	asked
	check
	diskLevel
	writeRate
)

// event is a call or a log line that waits until no lock is held.
type event struct {
	kind  eventKind
	store base.StoreID
	epoch uint64
	fresh bool
	disk  uint8
	rate  uint16
	why   string
	items []Group
}

func (m *Monitor) eventLocked(e event) { m.mu.events = append(m.mu.events, e) }

// unlock releases mu and delivers the events that were reported under it. One goroutine at a time delivers, in order;
// the others leave their events to it.
func (m *Monitor) unlock() {
	if m.mu.draining || len(m.mu.events) == 0 {
		m.mu.Unlock()
		return
	}
	m.mu.draining = true
	for len(m.mu.events) > 0 {
		events := m.mu.events
		m.mu.events = nil
		m.mu.Unlock()
		for i := range events {
			m.deliver(&events[i])
		}
		m.mu.Lock()
	}
	m.mu.draining = false
	m.mu.Unlock()
}

func (m *Monitor) deliver(e *event) {
	c := &m.cfg
	switch e.kind {
	case begin:
		m.metrics.epochs.Inc()
		m.say("started to support the leases of a peer", e)
	case lapse:
		m.metrics.lapses.WithLabelValues(e.why).Inc()
		m.say("stopped supporting the leases of a peer", e)
		if c.OnLapse != nil {
			c.OnLapse(e.store, e.epoch)
		}
	case supportGained:
		m.say("a peer started to support this store's leases", e)
		if c.OnSupport != nil {
			c.OnSupport(e.store, e.epoch, e.fresh)
		}
	case supportLost:
		m.metrics.losses.WithLabelValues(e.why).Inc()
		m.say("a peer stopped supporting this store's leases", e)
	case released:
		m.metrics.released.Add(float64(len(e.items)))
		if c.OnReleased != nil {
			c.OnReleased(e.store, e.items)
		}
	case asked:
		m.respond(e)
	case writeRate:
		if c.OnWriteRate != nil {
			c.OnWriteRate(e.store, decodeRate(e.rate))
		}
	case diskLevel:
		if c.OnDisk != nil {
			c.OnDisk(e.store, e.disk)
		}
	case check:
		m.check(e.store)
	}
}

// respond sends a release for each group that another store believes is led here and is not.
func (m *Monitor) respond(e *event) {
	m.metrics.asked.Add(float64(len(e.items)))
	if m.cfg.Leads == nil {
		return
	}
	var not []Group
	for _, g := range e.items {
		if !m.cfg.Leads(g) {
			not = append(not, g)
		}
	}
	if len(not) == 0 {
		return
	}
	m.mu.Lock()
	defer m.unlock()
	if p := m.peer(e.store); p != nil {
		m.enqueueLocked(p, &p.releases, not)
	}
}

// say logs one change. It warns if support has ended that was still needed.
func (m *Monitor) say(what string, e *event) {
	level := slog.LevelInfo
	if e.why == endLapsed || e.why == endRestart {
		level = slog.LevelWarn
	}
	incarnation, count := SplitEpoch(e.epoch)
	attrs := []any{slog.String("store", e.store.String()), slog.Uint64("incarnation", incarnation),
		slog.Uint64("epoch", count)}
	if e.why != "" {
		attrs = append(attrs, slog.String("reason", e.why))
	}
	m.cfg.Logger.Log(context.Background(), level, what, attrs...)
}

// Peer describes the liveness state between this store and another store, for diagnostics.
type Peer struct {
	Store       base.StoreID
	Incarnation uint64        // 0: never heard
	Listed      bool          // it shares a group with us, as far as we know
	Heard       time.Duration // since its last body; -1: never

	// Our support of it: Epoch is 0 if there is none.
	Epoch uint64
	Left  time.Duration // until it lapses unless prolonged

	// Its support of us: HeldEpoch is 0 if we count on none.
	HeldEpoch uint64
	HeldLeft  time.Duration

	// Unreached: it says that it cannot open connections to this store.
	Unreached bool

	Pending int // releases and queries that it has not acknowledged
}

// Status returns the state towards all stores that are peers or were heard of lately, by id.
func (m *Monitor) Status(now time.Duration) []Peer {
	m.mu.Lock()
	defer m.unlock()
	var out []Peer
	for _, p := range *m.peers.Load() {
		v := Peer{
			Store: p.store, Incarnation: p.incarnation, Listed: p.listed, Heard: -1,
			Pending: len(p.releases.items) + len(p.queries.items),
		}
		v.Unreached = p.unreached
		if p.incarnation != 0 {
			v.Heard = max(now-p.heardAt, 0)
		}
		if pr := p.promise.Load(); pr.binds(now) {
			v.Epoch, v.Left = pr.epoch, pr.until-now
		}
		if h := p.held.Load(); h != nil && h.Until > now {
			v.HeldEpoch, v.HeldLeft = h.Epoch, h.Until-now
		}
		if m.wantedLocked(p, now) || v.Epoch != 0 || v.HeldEpoch != 0 {
			out = append(out, v)
		}
	}
	slices.SortFunc(out, func(a, b Peer) int { return cmp.Compare(a.Store, b.Store) })
	return out
}

// What became of a received body.
const (
	taken = iota
	dropMalformed
	dropIncarnation
	dropOld
	outcomes
)

var outcomeNames = [outcomes]string{dropMalformed: "malformed", dropIncarnation: "old-incarnation", dropOld: "reordered"}

// metrics are those of one Monitor; none has a label that grows with the cluster.
type metrics struct {
	sent, received        prometheus.Counter
	dropped               [outcomes]prometheus.Counter
	supporting, supported prometheus.Gauge
	longest               prometheus.Gauge
	epochs                prometheus.Counter
	lapses, losses        *prometheus.CounterVec
	released, asked       prometheus.Counter
	forgotten             prometheus.Counter
}

func newMetrics(reg prometheus.Registerer) *metrics {
	f := promutil.With(prometheus.WrapRegistererWithPrefix("shardd_liveness_", reg))
	drops := f.CounterVec("dropped_bodies_total", "Liveness heartbeats from other stores that were rejected, by reason.", "reason")
	m := &metrics{
		sent:     f.Counter("sent_bodies_total", "Liveness heartbeats handed to the transport."),
		received: f.Counter("received_bodies_total", "Liveness heartbeats from other stores that were accepted."),
		supporting: f.Gauge("supported_stores", "Other stores that this store supports: it has promised not to vote against their "+
			"leaders."),
		supported: f.Gauge("supporting_stores", "Other stores that support this store: they have promised not to vote against its "+
			"leaders."),
		longest: f.Gauge("longest_promise_seconds", "Current upper limit on how long this store promises not to vote against another "+
			"store's leaders. The limit starts at lease-support, and grows if promises repeatedly expire before they are renewed."),
		epochs: f.Counter("epochs_total", "Times that this store began to support another store's leases."),
		lapses: f.CounterVec("lapses_total",
			"Times that this store's support for another store's leases ended, by reason: lapsed, restart, or unneeded if the "+
				"stores no longer share a shard.", "reason"),
		losses: f.CounterVec("losses_total",
			"Times that another store's support for this store's leases ended, by reason.", "reason"),
		released: f.Counter("releases_total", "Notices from other stores that they no longer lead a shard."),
		asked:    f.Counter("questions_total", "Queries from other stores about whether this store still leads a shard."),
		forgotten: f.Counter("forgotten_hints_total", "Notices and queries about who leads a shard that this store dropped, because "+
			"too many were waiting for another store to acknowledge them."),
	}
	for reason := range m.dropped {
		if name := outcomeNames[reason]; name != "" {
			m.dropped[reason] = drops.WithLabelValues(name)
		}
	}
	for _, why := range []string{endLapsed, endRestart, endUnneeded} {
		m.lapses.WithLabelValues(why)
		m.losses.WithLabelValues(why)
	}
	return m
}
