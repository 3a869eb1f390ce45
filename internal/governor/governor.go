// Package governor decides how fast a node's background work may run (docs/design/write-path.md#the-governor). It goes by the delay that
// foreground requests meet. It never counts requests, bytes or cores, so the same constants fit any machine.
//
// Each cause of delay has a leaky bucket. A wait adds the time by which it has exceeded the tolerance. That is also the time during
// which a new request would have waited too long. The bucket leaks a fixed part of all time, so its level settles where that part of
// the requests is delayed:
//
//	empty ─────── free ──────────────────────────────────── full
//	  full speed  │  each kind slows down, geometrically,  │ to its minimum
//
// The level outlasts a short job, so the next flush already begins at the speed that the last one has found.
//
// Two rules limit the yielding. It must help: delays that go on without the work do not count (bucket.go). And waiting has a price:
// work speeds up as it costs disk space or redundancy (work.go).
package governor

import (
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/promutil"
)

const (
	// tolerance is the longest wait that is no delay. It allows for one time slice of Linux, and for the error of Go's timers.
	tolerance = 4 * time.Millisecond
	// linger is for how long after a request, a query, a hint or a read from the disk the governor expects another.
	linger = 500 * time.Millisecond
)

// Cause is what foreground requests wait for.
type Cause uint8

const (
	CPU         Cause = iota
	Disk              // syncs of the log, and reads that miss the page cache
	Commits           // of the shards that the node leads, which also covers links and followers
	Leaders           // of other nodes, whose commits may be waiting for this node
	Compactions       // they are behind, so writes are limited or soon will be
	numCauses
)

func (c Cause) String() string {
	return [...]string{"cpu", "disk", "commits", "leaders", "compactions"}[c]
}

// Kind is a kind of background work.
type Kind uint8

const (
	LowScan Kind = iota
	Scan
	LowWrite
	Move   // a Raft snapshot for a shard that has all its replicas
	Verify // a comparison of replicas
	Backup // or a restore
	Reclaim
	Repair // any other Raft snapshot
	Flush  // or a compaction
	Expiry
	Archive
	numKinds
)

// kinds ranks the work. A higher minimum gives a higher share at every level. A kind yields to the causes up to last, because it does not
// add to the others.
var kinds = [numKinds]struct {
	name    string
	minimum float64
	last    Cause
}{
	LowScan:  {"low-priority-scan", 1. / 128, Disk},
	Scan:     {"scan", 1. / 32, Disk},
	LowWrite: {"low-priority-write", 1. / 32, Leaders},
	Move:     {"move", 1. / 32, Compactions},
	Verify:   {"verify", 1. / 16, Leaders},
	Backup:   {"backup", 1. / 16, Leaders},
	Reclaim:  {"reclaim", 1. / 16, Disk},
	Repair:   {"repair", 1. / 8, Compactions},
	Flush:    {"flush", 1. / 8, Disk},
	Expiry:   {"expiry", 1. / 4, Compactions},
	Archive:  {"archive", 1. / 4, Leaders},
}

func (k Kind) String() string { return kinds[k].name }

// Governor is safe for concurrent use. It has a timer only while there is both foreground and background work. A nil Governor lets
// all work run at full speed.
type Governor struct {
	clock     clock.Clock
	probesCPU bool
	requested atomic.Bool // since the last update
	usualSync usualTime
	usualRead usualTime
	delays    *prometheus.CounterVec
	yields    *prometheus.CounterVec

	mu struct { // no other lock is taken under it
		sync.Mutex
		updated, requestsUntil, readsUntil time.Duration
		askedUntil                         time.Duration // by any kind of work
		buckets                            [Leaders]bucket
		slowLeaderUntil                    time.Duration // see NoteSlowLeader
		behind                             bool          // see SetBehind
		work                               [numKinds]work
		probing                            bool
	}
}

// New returns a Governor. Unless probesCPU is set, it knows only of the delays that are reported to it.
func New(c clock.Clock, reg prometheus.Registerer, probesCPU bool) *Governor {
	f := promutil.With(reg)
	g := &Governor{clock: c, probesCPU: probesCPU}
	g.delays = f.CounterVec("shardd_admission_foreground_delay_seconds_total",
		"Time during which foreground requests were delayed. Background work yields if it adds more than 2 % of the time.", "cause")
	g.yields = f.CounterVec("shardd_admission_background_yield_seconds_total",
		"Time that background work has given up for foreground requests. A second at a quarter of its speed counts as 0.75.", "work", "cause")
	g.delays.WithLabelValues(CPU.String())
	g.yields.WithLabelValues(Scan.String(), CPU.String())
	return g
}

// NoteRequest records that the node has foreground requests. It takes no lock and reads no clock.
func (g *Governor) NoteRequest() {
	if g != nil && !g.requested.Load() {
		g.requested.Store(true)
	}
}

// NoteSync records the time of a sync of the log.
func (g *Governor) NoteSync(took time.Duration) {
	if g != nil {
		g.NoteWait(Disk, took, g.usualSync.add(took))
	}
}

// usualTime is how long a kind of disk access takes without queues. It falls quickly and rises slowly. Of concurrent samples, any may win.
type usualTime struct{ atomic.Int64 }

func (u *usualTime) add(took time.Duration) time.Duration {
	usual := time.Duration(u.Load())
	switch {
	case usual == 0:
		usual = max(took, 1)
	case took < usual:
		usual -= (usual - took) / 8
	default:
		usual += min(took-usual, usual+tolerance) / 256
	}
	u.Store(int64(usual))
	return usual
}

// NoteRead records the time of a read that has missed the page cache. Without such reads, scans do not yield for the disk.
func (g *Governor) NoteRead(took time.Duration) {
	if g == nil {
		return
	}
	g.NoteWait(Disk, took, g.usualRead.add(took))
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.readsUntil = g.updateLocked() + linger
}

// NoteWait records a wait that has just ended, and how long it would have been without queues. For the causes Leaders and Compactions,
// call NoteSlowLeader and SetBehind instead.
//
// A trial of Commits needs the work of the followers at its minimum too. NoteWait returns for how long they must call NoteSlowLeader.
func (g *Governor) NoteWait(c Cause, took, usual time.Duration) time.Duration {
	excess := took - 2*usual - tolerance
	if g == nil || excess <= 0 {
		return 0
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	now, b := g.updateLocked(), &g.mu.buckets[c]
	if now >= g.mu.requestsUntil {
		return 0
	}
	delay := b.add(excess, now)
	g.delays.WithLabelValues(c.String()).Add(delay.Seconds())
	slowdown, _ := g.worstLocked(Leaders, now)
	if b.wantsTrial(now, slowdown == 1) {
		b.beginTrial(now)
	}
	return max(b.trial.ends-now-linger, 0)
}

// NoteSlowLeader records that the leader of a shard runs a trial of its commits. Work that could delay them goes to its minimum.
func (g *Governor) NoteSlowLeader() {
	if g == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	now := g.clock.Boot()
	added := now + linger - max(g.mu.slowLeaderUntil, now)
	g.mu.slowLeaderUntil = now + linger
	g.delays.WithLabelValues(Leaders.String()).Add(added.Seconds())
}

// SetBehind says whether compactions are behind. That slows work down even without foreground requests.
func (g *Governor) SetBehind(behind bool) {
	if g == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.behind = behind
}

// updateLocked lets the buckets leak, empties them if the foreground has ended, and returns the time.
func (g *Governor) updateLocked() time.Duration {
	now := g.clock.Boot()
	if g.requested.Swap(false) {
		g.mu.requestsUntil = now + linger
	}
	for c := range g.mu.buckets {
		b := &g.mu.buckets[c]
		if now >= g.mu.requestsUntil {
			b.empty()
		}
		b.drain(g.mu.updated, now)
	}
	g.mu.updated = now
	return now
}

// Share returns the part of its full speed at which a kind of work may run now. Running work must ask several times a second.
func (g *Governor) Share(k Kind) float64 {
	if g == nil {
		return 1
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	now, w := g.updateLocked(), &g.mu.work[k]
	if now >= w.askedUntil+period {
		w.run = run{}
	}
	slowdown, cause := g.slowdownLocked(k, now)
	share := math.Pow(kinds[k].minimum, slowdown)
	if sinceAsked := now + linger - w.askedUntil; sinceAsked < linger {
		if lost := w.run.add(sinceAsked, share, cause); lost > 0 {
			w.yielded[cause] += lost
			g.yields.WithLabelValues(k.String(), cause.String()).Add(lost.Seconds())
		}
	}
	w.askedUntil, g.mu.askedUntil = now+linger, now+linger
	g.probeLocked(now)
	return share
}

// slowdownLocked returns how far a kind of work is on the way from full speed to its minimum, from 0 to 1, and for which cause.
func (g *Governor) slowdownLocked(k Kind, now time.Duration) (float64, Cause) {
	last := kinds[k].last
	switch {
	case last == Compactions && g.mu.behind: // at any cost, because more speed would stop all writes
		return 1, Compactions
	case k <= Scan && now >= g.mu.readsUntil:
		last = CPU
	}
	slowdown, cause := g.worstLocked(last, now)
	return slowdown * g.slowdownShareLocked(k), cause
}

// worstLocked returns the largest slowdown of the causes up to last, apart from Compactions.
func (g *Governor) worstLocked(last Cause, now time.Duration) (slowdown float64, worst Cause) {
	for c := range min(last+1, Leaders) {
		if s := g.mu.buckets[c].slowdown(); s > slowdown {
			slowdown, worst = s, c
		}
	}
	if last >= Leaders && slowdown < 1 && now < g.mu.slowLeaderUntil {
		return 1, Leaders
	}
	return slowdown, worst
}

// Pause returns for how long a worker should pause after it has worked for some time. It saves up pauses that no timer could keep.
func (g *Governor) Pause(k Kind, worked time.Duration) time.Duration {
	share := g.Share(k)
	if share == 1 || worked <= 0 {
		return 0
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	owed := g.mu.work[k].owed + time.Duration(float64(worked)*(1/share-1))
	g.mu.work[k].owed = owed % time.Millisecond
	return owed.Truncate(time.Millisecond)
}

// probeLocked measures how long a new request would wait for a CPU: a timer fires, and goes to the end of Go's run queue. Unlike
// Go's own histogram of scheduling latencies, that includes the kernel's run queue, and the throttling of a container.
func (g *Governor) probeLocked(now time.Duration) {
	if !g.probesCPU || g.mu.probing || now >= min(g.mu.requestsUntil, g.mu.askedUntil) {
		return
	}
	g.mu.probing = true
	due := time.Now().Add(tolerance / 2)
	time.AfterFunc(tolerance/2, func() {
		runtime.Gosched()
		g.NoteWait(CPU, time.Since(due), 0)
		g.mu.Lock()
		defer g.mu.Unlock()
		g.mu.probing = false
		g.probeLocked(g.updateLocked())
	})
}

// Yielded returns the total time that each kind of work has given up, by Kind and Cause.
func (g *Governor) Yielded() (all [numKinds][numCauses]time.Duration) {
	if g == nil {
		return all
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for k := range all {
		all[k] = g.mu.work[k].yielded
	}
	return all
}
