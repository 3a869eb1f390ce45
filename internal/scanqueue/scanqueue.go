// Package scanqueue decides when a node reads each page of a range read (docs/design/write-path.md#scans). All range reads of clients
// pass the one Queue of the node that has the rows. Point reads never enter it.
//
// A page belongs to one of four classes, and each class has workers of its own, so no class waits for the workers of another:
//
//	cluster  The cluster reads it for itself.
//	short    It is the first page of a scan, and probably the last.
//	long     It continues an earlier page, or it covers a whole shard. It yields to foreground requests.
//	low      Its caller has asked for low priority. It yields further, and to other scans too.
//
// The next page is always one of the owner that has lately used the least CPU time. A class that yields is held to a share of the
// CPU time, and reads smaller pages. The governor sets that share. No page waits for that share for longer than maxWait.
//
// A turn covers only the read from the local engine. It never covers the network or another turn, so neither a slow client nor a
// nested or forwarded read can block the queue.
package scanqueue

import (
	"bytes"
	"cmp"
	"context"
	"hash/crc32"
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/promutil"
)

const (
	// linger is for how long after a scan the queue expects another.
	linger = 500 * time.Millisecond
	// maxWait is the longest time for which a page yields. It is well below the timeout of one attempt of a read.
	maxWait = 500 * time.Millisecond
	// burst is the time for which a class can save up its share. An occasional scan of a few MiB therefore runs at full speed.
	burst = 200 * time.Millisecond
	// halfLife is the time after which half of an owner's use of the CPU is forgotten.
	halfLife = 250 * time.Millisecond
	// lowShare is the most that low-priority pages get beside other scans.
	lowShare = 1. / 8

	// While a class yields, its pages shrink from fullPage to smallPage, because a get waits behind the page on its connection.
	fullPage, smallPage = 256 << 10, 16 << 10
	// FewRows is the highest row limit with which the first page of a scan is short, whatever its range.
	FewRows = 128

	// Most of a page's cost arises after its turn, in copying, sending and garbage collection, so these constants estimate it.
	// costPerPage was chosen by measurement: with 100 µs, the p99 of gets beside 64 scans was 2.3 times that alone.
	costPerPage = 250 * time.Microsecond
	costPerRow  = 100 * time.Nanosecond
	costPerByte = time.Nanosecond
	// recodeFactor multiplies the cost of rows and bytes if a node decodes the rows and encodes them again.
	recodeFactor = 3
)

type class uint8

const (
	cluster class = iota
	short
	long
	low
	numClasses
)

func (c class) String() string { return [...]string{"cluster", "short", "long", "low"}[c] }

// Caller says for whom a page is read.
type Caller struct {
	Owner uint32 // from wire.OwnerOf, or 0 for the cluster
	Low   bool
}

// Page describes a page that is to be read.
type Page struct {
	Caller
	// From is the key at which the page begins, or in reverse ends.
	From []byte
	// Limit is the most rows that the caller wants, or 0.
	Limit int
	// Wide says that the page's range covers a whole shard or more.
	Wide bool
	// Recoded says that a node decodes the rows and encodes them again, for example as JSON.
	Recoded bool
	// Again says that the page has had its turn, and has then waited for a lock. It runs next, before another lock can come.
	Again bool
	// Timeout is the time that the caller has left, or 0 if that is not known.
	Timeout time.Duration
	// Budget limits the pages that wait for one receiver. It may be nil.
	Budget Budget
	// Read reads the page, on a goroutine of the queue. It must not wait for the network or for another page. If maxBytes is not
	// 0, it should end the page at that size.
	Read func(maxBytes int) Result
}

// Result says what a page has read.
type Result struct {
	Rows, Bytes int
	// Next is the From of the following page, or nil if there is none. Zero bytes at its end do not count.
	Next []byte
	// Failed says that the page may be asked for again.
	Failed bool
	// Respond hands the page to its caller, and must not block. It may be nil. The queue calls it once it has recorded Next. If Read
	// itself responded, the following page could arrive first, and would count as short.
	Respond func()
}

// Budget is the memory for the pages of one receiver. The queue calls its methods under its lock. Whoever frees room calls Queue.Wake.
type Budget interface {
	// Full reports whether the receiver's pages have to wait.
	Full() bool
	// Take reserves room for a page that is about to be read.
	Take()
}

// Config holds the limits of a Queue.
type Config struct {
	// Workers bounds the pages of each class that are read concurrently. A class that yields gets a share of that many cores.
	Workers int
	// Governor may be nil, which lets all classes run at full speed. Owners still take turns.
	Governor   *governor.Governor
	Registerer prometheus.Registerer
}

// Queue schedules pages. It is safe for concurrent use, and has no goroutine or timer while no page waits or is read. Whoever submits
// a page waits for its Read and Respond before the engine is closed.
type Queue struct {
	cfg   Config
	began time.Time // all times count from it

	waiting             prometheus.Gauge
	waits               [numClasses]prometheus.Observer
	costs, yieldedPages [numClasses]prometheus.Counter

	mu struct {
		sync.Mutex
		lines      map[lineID][]*job // each is sorted by due, and is not empty
		arrivals   uint64
		running    [numClasses]int
		paidAt     [numClasses]time.Duration // when the share of the class will have covered its pages so far
		used       map[uint32]time.Duration  // by owner
		halvedAt   time.Duration
		scansUntil time.Duration // until then, the node is taken to have scans of normal priority
		timer      *time.Timer
		// ends holds hashes of the places at which pages have lately ended. It tells long scans from short ones without the help of
		// clients. If an entry is overwritten, one page counts as short.
		ends [4096]uint32
	}
}

// lineID names the pages that can only overtake each other by their due times.
type lineID struct {
	owner  uint32
	class  class
	budget Budget
}

// job is a page in the queue.
type job struct {
	Page
	class    class
	arrival  uint64
	since    time.Duration
	due      time.Duration // from then on, it does not yield
	maxBytes int           // 0 unless it yields
	overdue  bool          // it runs although its class has no share left
}

// New returns an empty Queue.
func New(cfg Config) *Queue {
	q := &Queue{cfg: cfg, began: time.Now()}
	q.mu.lines, q.mu.used = map[lineID][]*job{}, map[uint32]time.Duration{}
	f := promutil.With(cfg.Registerer)
	q.waiting = f.Gauge("shardd_node_waiting_scans", "Pages of range reads that wait for their turn.")
	waits := f.HistogramVec("shardd_node_scan_wait_seconds", "Time that pages of range reads waited for their turn. The class is "+
		"`short` for the first page of a scan, `long` for further pages, `low` for low priority, and `cluster` for the cluster's own reads.",
		prometheus.ExponentialBuckets(250e-6, 4, 8), "class")
	costs := f.CounterVec("shardd_node_scan_cost_seconds_total", "Estimated CPU time of range reads.", "class")
	yielded := f.CounterVec("shardd_node_scan_yielded_pages_total", "Pages of range reads that were kept small because scans had used "+
		"up their share of the CPU. If scans wait and this does not rise, they wait for other scans or for a slow client.", "class")
	for c := range numClasses {
		q.waits[c], q.costs[c] = waits.WithLabelValues(c.String()), costs.WithLabelValues(c.String())
		q.yieldedPages[c], q.mu.paidAt[c] = yielded.WithLabelValues(c.String()), -burst
	}
	return q
}

func (q *Queue) now() time.Duration { return time.Since(q.began) }

// NoteGet tells the governor of a client's point read. A nil Queue ignores it.
func (q *Queue) NoteGet() {
	if q != nil {
		q.cfg.Governor.NoteRequest()
	}
}

// Submit queues a page, and does not block. Its Read is called exactly once.
func (q *Queue) Submit(p Page) {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := q.now()
	q.mu.arrivals++
	j := &job{Page: p, class: q.classLocked(&p), arrival: q.mu.arrivals, since: now, due: now}
	if p.Again {
		j.due = 0
	} else if j.class >= long {
		j.due += min(maxWait, cmp.Or(p.Timeout/2, maxWait))
	}
	if j.class == short || j.class == long {
		q.mu.scansUntil = now + linger
	}
	if j.class == short && p.wantsFewRows() {
		q.NoteGet()
	}
	id := lineID{p.Owner, j.class, p.Budget}
	line := q.mu.lines[id]
	q.mu.lines[id] = slices.Insert(line, sort.Search(len(line), func(i int) bool { return line[i].due > j.due }), j)
	q.waiting.Inc()
	q.startLocked(now)
}

// Do submits a page and waits until it has been read. If ctx ends before its turn, Do returns the error of ctx, and the page is never
// read. A nil Queue reads the page at once. Read must not set Respond.
func (q *Queue) Do(ctx context.Context, p Page) error {
	read := p.Read
	if q == nil {
		read(0)
		return nil
	}
	if deadline, ok := ctx.Deadline(); ok {
		p.Timeout = time.Until(deadline)
	}
	var decided atomic.Bool
	done := make(chan struct{})
	p.Read = func(maxBytes int) Result {
		if decided.Swap(true) {
			return Result{}
		}
		r := read(maxBytes)
		r.Respond = func() { close(done) }
		return r
	}
	p.From = bytes.Clone(p.From)
	q.Submit(p)
	select {
	case <-done:
	case <-ctx.Done():
		if !decided.Swap(true) {
			return ctx.Err()
		}
		<-done
	}
	return nil
}

// Wake tells the queue that a Budget may no longer be full.
func (q *Queue) Wake() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.startLocked(q.now())
}

// endLocked returns the hash of a place in an owner's scan, and its entry in the table of ends.
func (q *Queue) endLocked(owner uint32, key []byte) (hash uint32, entry *uint32) {
	hash = crc32.Update(owner, crc32.IEEETable, bytes.TrimRight(key, "\x00"))
	return hash, &q.mu.ends[hash%uint32(len(q.mu.ends))]
}

func (p *Page) wantsFewRows() bool { return p.Limit > 0 && p.Limit <= FewRows }

func (q *Queue) classLocked(p *Page) class {
	hash, entry := q.endLocked(p.Owner, p.From)
	switch {
	case p.Owner == 0:
		return cluster
	case p.Low:
		return low
	case *entry == hash || p.Wide && !p.wantsFewRows():
		return long
	}
	return short
}

// shareLocked returns the part of its workers, and of a full page, that a class gets now.
func (q *Queue) shareLocked(c class, now time.Duration) float64 {
	switch {
	case c < long || q.cfg.Governor == nil:
		return 1
	case c == long:
		return q.cfg.Governor.Share(governor.Scan)
	case now < q.mu.scansUntil:
		return min(q.cfg.Governor.Share(governor.LowScan), lowShare)
	}
	return q.cfg.Governor.Share(governor.LowScan)
}

// startLocked starts a worker for each page that may be read now.
func (q *Queue) startLocked(now time.Duration) {
	for j := q.takeLocked(now); j != nil; j = q.takeLocked(now) {
		go q.work(j)
	}
}

// takeLocked removes the next page that may be read now. If there is none, it sets the timer for the pages that yield.
func (q *Queue) takeLocked(now time.Duration) *job {
	if len(q.mu.lines) == 0 {
		q.wakeAtLocked(0, now)
		return nil
	}
	var shares [numClasses]float64
	var held [numClasses]bool // the class yields, and has used up most of what it had saved
	for c := range numClasses {
		if q.mu.paidAt[c] > now-burst/2 {
			shares[c] = q.shareLocked(c, now)
			held[c] = shares[c] < 1
		}
	}
	var next *job
	var wake time.Duration
	for id, line := range q.mu.lines {
		j, running := line[0], q.mu.running[id.class]
		if running >= q.cfg.Workers || id.budget != nil && id.budget.Full() {
			continue
		}
		at := now
		if held[id.class] && float64(running) >= shares[id.class]*float64(q.cfg.Workers) {
			at = j.due // or when a page ends
		} else if held[id.class] {
			at = min(j.due, q.mu.paidAt[id.class])
		}
		if at > now {
			wake = min(at, cmp.Or(wake, at))
		} else if next == nil || q.precedesLocked(j, next) {
			next = j
		}
	}
	if next == nil {
		q.wakeAtLocked(wake, now)
		return nil
	}
	id := lineID{next.Owner, next.class, next.Budget}
	line := q.mu.lines[id]
	line[0], q.mu.lines[id] = nil, line[1:]
	if len(line) == 1 {
		delete(q.mu.lines, id)
	}
	if next.Budget != nil {
		next.Budget.Take()
	}
	if held[next.class] || next.class == short && held[long] && !next.wantsFewRows() {
		next.maxBytes = max(int(fullPage*shares[max(next.class, long)]), smallPage)
	}
	next.overdue = held[next.class] && q.mu.paidAt[next.class] > now && !next.Again
	q.mu.running[next.class]++
	q.waiting.Dec()
	return next
}

func (q *Queue) precedesLocked(a, b *job) bool {
	if a.Again != b.Again {
		return a.Again
	}
	return cmp.Or(cmp.Compare(q.mu.used[a.Owner], q.mu.used[b.Owner]), cmp.Compare(a.due, b.due), cmp.Compare(a.arrival, b.arrival)) < 0
}

// wakeAtLocked has Wake called at a time, or not at all if that is 0.
func (q *Queue) wakeAtLocked(at, now time.Duration) {
	switch {
	case at == 0 && q.mu.timer == nil:
	case at == 0:
		q.mu.timer.Stop()
	case q.mu.timer == nil:
		q.mu.timer = time.AfterFunc(at-now, q.Wake)
	default:
		q.mu.timer.Reset(at - now)
	}
}

// work reads a page, and then further ones for as long as one may be read at once.
func (q *Queue) work(j *job) {
	ctxutil.GrowStack()
	for j != nil {
		from := q.now()
		q.waits[j.class].Observe((from - j.since).Seconds())
		if j.maxBytes > 0 {
			q.yieldedPages[j.class].Inc()
		}
		r := j.Read(j.maxBytes)
		took := q.now() - from
		q.mu.Lock()
		now := q.now()
		q.finishLocked(j, r, took, now)
		j = q.takeLocked(now)
		if j != nil {
			q.startLocked(now)
		}
		q.mu.Unlock()
		if r.Respond != nil {
			r.Respond()
		}
	}
}

// finishLocked charges a page to its owner and its class, and remembers where it has ended.
func (q *Queue) finishLocked(j *job, r Result, took, now time.Duration) {
	q.mu.running[j.class]--
	cost := time.Duration(r.Rows)*costPerRow + time.Duration(r.Bytes)*costPerByte
	if j.Recoded {
		cost *= recodeFactor
	}
	cost += costPerPage + took
	q.costs[j.class].Add(cost.Seconds())
	if j.class == cluster {
		return
	}
	if halvings := (now - q.mu.halvedAt) / halfLife; halvings > 0 {
		q.mu.halvedAt += halvings * halfLife
		for owner := range q.mu.used {
			q.mu.used[owner] >>= halvings
		}
		maps.DeleteFunc(q.mu.used, func(_ uint32, used time.Duration) bool { return used < time.Microsecond })
	}
	q.mu.used[j.Owner] += cost

	// Overdue pages leave no debt. Otherwise an owner with very many scans would make the pages of all other owners overdue too.
	if paid := &q.mu.paidAt[j.class]; j.class >= long && !j.overdue {
		share := q.shareLocked(j.class, now)
		cores := share * float64(q.cfg.Workers)
		*paid = min(max(*paid, now-burst)+time.Duration(float64(cost)/cores), now+maxWait)
		if share == 1 {
			*paid = min(*paid, now)
		}
	}

	if r.Failed {
		return
	}
	if r.Next == nil || j.wantsFewRows() && r.Rows == j.Limit {
		// The scan is over. If this was its only page, it should count as short when it is repeated.
		if hash, entry := q.endLocked(j.Owner, j.From); *entry == hash {
			*entry = 0
		}
		if r.Next == nil || j.class == short {
			return
		}
	}
	hash, entry := q.endLocked(j.Owner, r.Next)
	*entry = hash
}
