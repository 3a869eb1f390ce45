package workload

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
)

// clientSet is a set of clients that run transactions over the same keys.
type clientSet struct {
	name string // for the Pacer
	// All its clients start an operation in each interval. So they contend, although they leave the processor idle most of the time.
	interval time.Duration
	clients  []func(*txnClient)
	// work names the operations that have to succeed in each round. The first has to succeed after each fault.
	work []string
}

// Transactions runs the workloads of transactions. It needs cluster version 2.
type Transactions struct {
	// The exported fields may be changed between rounds.

	// Pace replaces the intervals of the workloads. A round then ends without waiting for every kind of operation to succeed.
	Pace Pacer
	// ClockError bounds how far the wall clock of any node is from that of the clients.
	ClockError time.Duration
	// Versioned adds Begin, BeginAt and Count, and checks versions and the runs that Update and View discard.
	Versioned bool
	// Stamped adds a log with stamped keys.
	Stamped bool
	// Locking adds a job queue, and transfers under locks. It needs cluster version 9.
	Locking bool
	// NoWatches leaves out the watches, and NoFollowerReads the reads at followers. Both change how a leader treats intents.
	NoWatches, NoFollowerReads bool
	// Ports adds scans over gRPC. It may be nil, except for RunOrders.
	Ports *Ports

	t         testing.TB
	db, bare  *client.DB // with and without sessions
	seed      uint64
	clock     *stopwatch
	lists     *appendLists // of this round
	queue     *jobQueue    // of this round
	workloads []clientSet  // of this round
	snapshots longSnapshots
	log       atomic.Pointer[stampedLog]            // of this round
	watched   struct{ rounds, changes, resets int } // in all rounds

	mu struct {
		sync.Mutex
		counts    map[string]map[string]int // by operation and outcome
		lastOK    map[string]time.Duration  // by operation: the latest call that has succeeded
		unchanged [snapshotFaults + 1]int   // reads of long snapshots, by the faults that have ended since they were taken
	}
}

// NewTransactions opens the accounts of the bank. db has sessions, and bare was opened with client.WithoutSessions.
func NewTransactions(t testing.TB, db, bare *client.DB, seed uint64) *Transactions {
	t.Helper()
	l := &Transactions{t: t, db: db, bare: bare, seed: seed, clock: newStopwatch()}
	l.mu.counts, l.mu.lastOK = map[string]map[string]int{}, map[string]time.Duration{}
	ctx, cancel := context.WithTimeout(t.Context(), WaitTimeout)
	defer cancel()
	if err := openAccounts(ctx, l.db); err != nil {
		t.Fatalf("open the accounts: %v", err)
	}
	return l
}

func (l *Transactions) now() time.Duration { return l.clock.now() }

// TransactionBoundaries returns, for each workload, the keys at which shards may be split so that its keys lie on both sides.
func TransactionBoundaries() [][][]byte {
	return [][][]byte{accountKeys()[1:], indexBoundaries(), listBoundaries()[1:], watchBoundaries()[1:], fileBoundaries()}
}

// Run starts the clients of one round. finish waits until they have done every kind of work, stops them and judges the round.
func (l *Transactions) Run(round int) (finish func()) {
	ctx, clients := newClientGroup(l.t.Context(), l.t)
	l.lists = &appendLists{round: round}
	l.workloads = []clientSet{bankWorkload(l.Versioned), indexWorkload(), l.lists.workload(l.Versioned), l.snapshots.workload(l.lists),
		expiringWorkload(round), singleKeyWorkload(round, !l.NoWatches, !l.NoFollowerReads), fileWorkload()}
	if l.Stamped {
		l.log.Store(&stampedLog{round: round})
		l.workloads = append(l.workloads, l.log.Load().workload())
	}
	if l.Locking {
		l.queue = &jobQueue{round: round}
		l.workloads = append(l.workloads, l.queue.workload(), lockingWorkload())
	}
	judgeWatches := func() {}
	if !l.NoWatches {
		var watches clientSet
		watches, judgeWatches = l.watchWorkload(round)
		l.workloads = append(l.workloads, watches)
		clients.Go(func() { l.watchLists(ctx) })
	}
	from, id := l.now(), 0
	var work []string
	for _, w := range l.workloads {
		if l.Pace == nil {
			work = append(work, w.work...)
		}
		for i, step := range w.clients {
			id++
			c := &txnClient{load: l, id: id, db: l.db, rnd: rand.New(rand.NewPCG(l.seed, uint64(round*1000+id)))}
			if i == 1 {
				c.db = l.bare
			}
			clients.Go(func() {
				for c.turn = i; c.awaitInterval(ctx, &w); c.turn++ {
					step(c)
				}
			})
		}
	}
	return func() {
		l.t.Helper()
		l.waitFor(fmt.Sprint("in round ", round), from, work)
		clients.stop()
		l.judge(round)
		judgeWatches()
	}
}

// AfterFault waits until every workload has gone on since a fault was healed.
func (l *Transactions) AfterFault(name string, healed time.Time) {
	l.t.Helper()
	var work []string
	for _, w := range l.workloads {
		work = append(work, w.work[0])
	}
	l.snapshots.faults.Add(1)
	l.waitFor("after: "+name, healed.Sub(l.clock.start), work)
}

// waitFor waits until each of the operations has succeeded in a call since from.
func (l *Transactions) waitFor(when string, from time.Duration, ops []string) {
	l.t.Helper()
	MustUntil(l.t, "transactions "+when, func(context.Context) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, op := range ops {
			if l.mu.lastOK[op] <= from && !l.t.Failed() {
				return fmt.Errorf("%q does not succeed; its outcomes so far: %v", op, l.mu.counts[op])
			}
		}
		return nil
	})
}

// judge checks what the clients of a round have left behind, and the history of its lists.
func (l *Transactions) judge(round int) {
	l.t.Helper()
	ctx, cancel := context.WithTimeout(l.t.Context(), WaitTimeout)
	defer cancel()
	var last history.Txn
	err := l.db.View(ctx, func(tx *client.Txn) error {
		last = newTxn("the last view", l.now())
		err := readLists(&last, tx, l.lists.allKeys())
		if l.Locking {
			err = errors.Join(err, l.queue.judge(l.db, tx), auditLockedKeys(l.db, tx))
		}
		return errors.Join(err, auditBankByScan(l.db, tx), auditIndex(l.db, tx), auditFiles(l.db, tx, 0))
	})
	final := last.Reads
	if err == nil {
		err = history.CheckLists(l.lists.mu.txns, final)
	}
	if err == nil && l.Versioned {
		err = history.CheckVersions(l.lists.mu.txns, final)
	}
	if err == nil && l.Stamped {
		err = l.log.Load().judge(ctx, l.db)
	}
	if err != nil {
		l.t.Errorf("round %d: %v", round, err)
		return
	}
	l.t.Logf("round %d: %d transactions on %d lists keep their guarantees", round, len(l.lists.mu.txns), len(final))
}

// Report logs what the clients have counted, and fails the test if no watch has delivered a change.
func (l *Transactions) Report() {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	all := map[string]int{}
	for _, op := range slices.Sorted(maps.Keys(l.mu.counts)) {
		l.t.Logf("%-32s %v", op, l.mu.counts[op])
		for outcome, n := range l.mu.counts[op] {
			all[outcome] += n
		}
	}
	l.t.Logf("long snapshots read unchanged after 0 to %d faults: %v times", snapshotFaults, l.mu.unchanged)
	l.t.Logf("all of these: %v", all)
	if l.watched.rounds > 0 {
		l.reportWatches()
	}
}

// Succeeded returns how often each kind of operation has succeeded.
func (l *Transactions) Succeeded() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := map[string]int{}
	for op, outcomes := range l.mu.counts {
		out[op] = outcomes["ok"]
	}
	return out
}

// txnClient runs one operation at a time.
type txnClient struct {
	load *Transactions
	id   int
	db   *client.DB
	rnd  *rand.Rand
	turn int // rises with each interval; a client takes its kinds of operations in turn
}

// awaitInterval reports whether the client is to go on. A random delay lets it meet the others at any of their steps,
// on a quick machine as on a slow one.
func (c *txnClient) awaitInterval(ctx context.Context, w *clientSet) bool {
	if c.load.Pace != nil {
		return c.load.Pace.wait(ctx, w.name) && !c.load.t.Failed()
	}
	delay := w.interval - c.load.now()%w.interval + c.upTo(time.Millisecond<<c.rnd.IntN(7))
	return ctxutil.Sleep(ctx, delay) && !c.load.t.Failed()
}

func (c *txnClient) upTo(d time.Duration) time.Duration { return time.Duration(c.rnd.Int64N(int64(d))) }

const txnTimeout = 10 * time.Second

// errDeclined ends a transaction that finds nothing to do, or that is to leave no trace.
var errDeclined = errors.New("declined")

// read runs and counts an operation that writes nothing.
func (c *txnClient) read(op string, f func(context.Context) error) (ok bool) {
	return c.do(op, txnTimeout, f) == history.Committed
}

// write runs and counts an operation that writes. Now and then its time ends somewhere in its middle.
func (c *txnClient) write(op string, f func(context.Context) error) history.Outcome {
	if c.rnd.IntN(50) == 0 {
		return c.do(op, c.upTo(100*time.Millisecond), f)
	}
	return c.do(op, txnTimeout, f)
}

// do fails the test on any error that no fault explains. So a workload reports a broken invariant by returning it, also from
// the function of Update or View: they return its error only if its reads were true together.
func (c *txnClient) do(op string, timeout time.Duration, f func(context.Context) error) history.Outcome {
	ctx, cancel := context.WithTimeout(context.Background(), timeout) // it may outlast its round
	defer cancel()
	l, call := c.load, c.load.now()
	err := f(ctx)
	class, result := errorClass(err), history.Aborted
	switch {
	case err == nil:
		class, result = "ok", history.Committed
	case errors.Is(err, client.ErrAmbiguous):
		result = history.Ambiguous
	case errors.Is(err, client.ErrSnapshotLost):
		class = "lost"
	case errors.Is(err, errDeclined):
		class = "declined"
	case errors.Is(err, client.ErrConflict):
		class = "conflict"
	case !slices.Contains([]string{"unavailable", "overloaded", "disk_full", "timeout"}, class):
		l.t.Errorf("%s, by client %d at %s: %v", op, c.id, time.Now().Format("15:04:05.000"), err)
	}
	if took := l.now() - call; took > slowOperation && l.Pace == nil {
		l.t.Logf("%s %s took %s: %v", l.clock.start.Add(call).Format("15:04:05.000"), op, took.Round(time.Millisecond), err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.counts[op] == nil {
		l.mu.counts[op] = map[string]int{}
	}
	if l.mu.counts[op][class]++; err == nil {
		l.mu.lastOK[op] = max(l.mu.lastOK[op], call)
	}
	return result
}

func (c *txnClient) update(op string, f func(*client.Txn) error) history.Outcome {
	return c.write(op, func(ctx context.Context) error {
		_, err := c.resolve(c.db.Update(ctx, func(tx *client.Txn) error { return c.checkRun(op, f(tx)) }))
		return err
	})
}

// checkRun fails the test if the result of one run is a broken invariant, or a read that other writers have made fail. It returns the
// result.
func (c *txnClient) checkRun(op string, result error) error {
	_, ofClient := errors.AsType[*client.OpError](result)
	broken := result != nil && !ofClient && !errors.Is(result, errDeclined)
	conflict := errors.Is(result, client.ErrConflict)
	if c.load.Versioned && (broken || conflict) {
		c.load.t.Errorf("%s, in one run of client %d: %v", op, c.id, result)
	}
	return result
}

// transact is update with Begin and Commit, and without a second run.
func (c *txnClient) transact(op string, f func(*client.Txn) error) history.Outcome {
	return c.write(op, func(ctx context.Context) error {
		tx, err := c.db.Begin(ctx)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		if err := c.checkRun(op, f(tx.Txn)); err != nil {
			return err
		}
		_, err = c.resolve(tx.Commit(ctx))
		return err
	})
}

// updateOrBegin is update or, now and then, transact.
func (c *txnClient) updateOrBegin(op string, f func(*client.Txn) error) history.Outcome {
	if c.load.Versioned && c.rnd.IntN(3) == 0 {
		return c.transact(op, f)
	}
	return c.update(op, f)
}

// resolve settles the error of a write if that is ambiguous. The error is then nil if the write was applied, and errDeclined if it
// never will be, so the checkers treat the outcome as definite.
func (c *txnClient) resolve(err error) (out client.Outcome, _ error) {
	if !errors.Is(err, client.ErrAmbiguous) || c.db == c.load.bare {
		return out, err
	}
	var failure error
	c.read("resolve", func(ctx context.Context) error {
		out, failure = c.db.Resolve(ctx, err)
		return failure
	})
	if failure != nil {
		return out, err
	} else if !out.Applied {
		return out, errDeclined
	}
	return out, nil
}

// reader reads one moment of the store.
type reader interface {
	MultiGet(keys [][]byte) ([]client.Value, error)
	Scan(r *client.Range, opts ...client.ScanOption) iter.Seq2[client.Row, error]
}

func (c *txnClient) view(op string, f func(*client.Txn) error) (ok bool) {
	return c.read(op, func(ctx context.Context) error {
		return c.db.View(ctx, func(tx *client.Txn) error { return c.checkRun(op, f(tx)) })
	})
}

// readOnce calls f in a Read of a prefix.
func (c *txnClient) readOnce(op, prefix string, f func(*client.Txn) error) (ok bool) {
	return c.read(op, func(ctx context.Context) error {
		return c.db.Prefix([]byte(prefix)).Read(ctx, func(tx *client.Txn) error { return c.checkRun(op, f(tx)) })
	})
}

// snapshot reads a snapshot of the keys with some prefixes, and closes it.
func (c *txnClient) snapshot(op string, f func(reader) error, prefixes ...[]byte) (ok bool) {
	return c.read(op, func(ctx context.Context) error {
		s, err := c.db.Snapshot(ctx, rangesOf(c.db, prefixes...)...)
		if err != nil {
			return err
		}
		defer s.Close() // it expires if that fails
		return f(snapshotReader{ctx, s})
	})
}
