package workload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// RegistersPerShard is how many registers of a shard one round uses.
	RegistersPerShard = 16

	checkLimit = 2 * time.Minute
)

// Splits divides the keys into up to 100 shards by two leading digits.
func Splits(n int) [][]byte {
	var out [][]byte
	for i := 1; i < n; i++ {
		out = append(out, fmt.Appendf(nil, "%02d", i))
	}
	return out
}

// Registers is a set of clients that write and read all shards until stopped: one client for each shard, so that a shard's
// pause shows in that shard alone, and some that roam. Each key's history goes to rec, writes of keys that are written
// once to ledger.
type Registers struct {
	// The exported fields may be changed between rounds, except for Shards.
	DBs     []*client.DB // each client uses one of them
	Shards  int
	Roamers int           // clients besides the one that each shard has
	Timeout time.Duration // of an operation
	// Pause is the mean of the random time that a client waits between two operations. With 0 the clients take all the CPU
	// time that they can get.
	Pause time.Duration
	Pace  Pacer  // nil: only Pause holds the clients back
	Keys  int    // how many registers of a shard a round uses, at most RegistersPerShard
	Seed  uint64 // decides the operations
	// LowPriority gives every third write low priority.
	LowPriority bool
	// NoFollowerReads sends all gets to leaders.
	NoFollowerReads bool

	t      testing.TB
	rec    history.Recorder
	ledger *history.Ledger
	clock  *stopwatch

	mu struct {
		sync.Mutex
		shard   []shardStat
		classes map[string]int // failed operations by class
		acked   int
		seq     int // makes every value and every ledger key unique
	}
}

// shardStat is what is known of the writes of one shard. Times are since NewRegisters.
type shardStat struct {
	lastAck  time.Duration // when the last acknowledged write returned
	lastCall time.Duration // the latest call among acknowledged writes
	gap      time.Duration // longest time between two acknowledgements since ResetGaps
}

// NewRegisters prepares shards + roamers clients for the shards that Splits(shards) makes. Run starts them.
func NewRegisters(t testing.TB, db *client.DB, shards, roamers int) *Registers {
	l := &Registers{t: t, DBs: []*client.DB{db}, Shards: shards, Roamers: roamers, Timeout: 20 * time.Second,
		ledger: history.NewLedger(), clock: newStopwatch(), Keys: RegistersPerShard, Seed: rand.Uint64()}
	l.mu.shard = make([]shardStat, shards)
	l.mu.classes = map[string]int{}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the registers had the seed %d", l.Seed)
		}
	})
	return l
}

// Now is the time since NewRegisters.
func (l *Registers) Now() time.Duration { return l.clock.now() }

// Run starts the clients of one round; the returned func stops and joins them.
func (l *Registers) Run(round int) (stop func()) {
	ctx, clients := newClientGroup(l.t.Context(), l.t)
	for i := range l.Shards + l.Roamers {
		clients.Go(func() {
			c := &registerClient{Registers: l, id: i, round: round, rnd: rand.New(rand.NewPCG(l.Seed, uint64(round*1000+i)))}
			for n := 0; l.Pace.wait(ctx, "registers"); n++ {
				shard := i
				if i >= l.Shards {
					shard = c.rnd.IntN(l.Shards)
				}
				c.step(shard, n)
				c.pause(ctx)
			}
		})
	}
	return clients.stop
}

// slowOperation is how long an operation may take that leaves no line in the log of the test. Paced clients leave none,
// because the faults of the simulator overlap and make many operations slow.
const slowOperation = 8 * time.Second

type registerClient struct {
	*Registers
	did   string // the last operation, and how it ended
	id    int
	round int
	rnd   *rand.Rand
}

func (c *registerClient) db() *client.DB { return c.DBs[c.id%len(c.DBs)] }

func (c *registerClient) pause(ctx context.Context) {
	if c.Pause > 0 {
		ctxutil.Sleep(ctx, time.Duration(c.rnd.Int64N(int64(2*c.Pause))))
	}
}

// step runs one operation, or a read and the swap that follows from it.
func (c *registerClient) step(shard, n int) {
	// Not the round's context: an operation in flight at the end of a round is seen to its end.
	ctx, cancel := context.WithTimeout(context.Background(), c.Timeout)
	defer cancel()
	if c.LowPriority && n%3 == 2 {
		ctx = client.LowPriority(ctx)
	}
	began := time.Now()
	defer func() {
		if took := time.Since(began); took > slowOperation && c.Pace == nil {
			c.t.Logf("%s to shard %d of the load took %s: %s", began.Format("15:04:05.000"), shard, took.Round(time.Millisecond), c.did)
		}
	}()
	if c.id < c.Shards && n%8 == 0 {
		c.insert(ctx, shard)
		return
	}
	key := fmt.Sprintf("%02d/reg/%d/%d", shard, c.round, c.rnd.IntN(c.Keys))
	switch p := c.rnd.IntN(100); {
	case p < 50:
		c.put(ctx, shard, key)
		if p < 25 && len(c.DBs) > 1 {
			c.readBack(ctx, key)
		}
	case p < 55:
		c.del(ctx, shard, key)
	case p < 75:
		c.swap(ctx, shard, key)
	default:
		c.get(ctx, key)
	}
}

func (c *registerClient) unique() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.seq++
	return fmt.Sprintf("%d-%d", c.id, c.mu.seq)
}

// Insert writes one key of the ledger under the prefix of a shard, and returns as soon as it has the response.
func (l *Registers) Insert(ctx context.Context, shard int) {
	(&registerClient{Registers: l, id: shard}).insert(ctx, shard)
}

// insert writes a key of the ledger.
func (c *registerClient) insert(ctx context.Context, shard int) {
	call := c.Now()
	c.outcome(shard, call, c.putInLedger(ctx, shard))
}

// putInLedger writes a new key, and tells the ledger whether it must or may exist.
func (c *registerClient) putInLedger(ctx context.Context, shard int) error {
	v := c.unique()
	key := fmt.Sprintf("%02d/led/%s", shard, v)
	_, err := c.db().All().Put(ctx, []byte(key), []byte(v))
	c.did = fmt.Sprintf("insert %s: %v", key, err)
	if err == nil {
		c.ledger.Acked(key, v)
	} else if errors.Is(err, client.ErrAmbiguous) {
		c.ledger.Maybe(key, v)
	}
	return err
}

func (c *registerClient) put(ctx context.Context, shard int, key string) {
	op := history.Op{Client: c.id, Key: key, Kind: history.Put, New: c.unique(), Call: c.Now()}
	_, err := c.db().All().Put(ctx, []byte(key), []byte(op.New))
	c.did = fmt.Sprintf("put %s: %v", key, err)
	c.record(op, c.outcome(shard, op.Call, err))
}

// readBack reads a key that was just written, through another DB. That DB may still take a deposed leader for the current one.
func (c *registerClient) readBack(ctx context.Context, key string) {
	other := *c
	other.id += 1 + c.rnd.IntN(len(c.DBs)-1)
	other.get(ctx, key)
}

func (c *registerClient) del(ctx context.Context, shard int, key string) {
	op := history.Op{Client: c.id, Key: key, Kind: history.Delete, Call: c.Now()}
	err := c.db().All().Delete(ctx, []byte(key))
	c.did = fmt.Sprintf("delete %s: %v", key, err)
	c.record(op, c.outcome(shard, op.Call, err))
}

func (c *registerClient) get(ctx context.Context, key string) (version uint64, value string, ok bool) {
	op := history.Op{Client: c.id, Key: key, Kind: history.Get, Call: c.Now()}
	var opts []client.ReadOption
	if c.rnd != nil && c.rnd.IntN(3) == 0 && !c.NoFollowerReads { // the judge has none
		opts = append(opts, client.AtFollower()) // as fresh as at the leader
	}
	v, err := c.db().All().Get(ctx, []byte(key), opts...)
	c.did = fmt.Sprintf("get %s, at a follower: %t: %v", key, len(opts) > 0, err)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		c.failed(err)
		return 0, "", false
	}
	op.Saw, op.Return = string(v.Bytes), c.Now()
	c.rec.Add(op)
	return v.Version, op.Saw, true
}

func (c *registerClient) swap(ctx context.Context, shard int, key string) {
	version, value, ok := c.get(ctx, key)
	if !ok {
		return
	}
	op := history.Op{Client: c.id, Key: key, Kind: history.Swap, Old: value, New: c.unique(), Call: c.Now()}
	_, err := c.db().All().CompareAndSwap(ctx, []byte(key), version, []byte(op.New))
	c.did += fmt.Sprintf("; swap: %v", err)
	if errors.Is(err, client.ErrConflict) {
		op.Conflict, op.Return = true, c.Now()
		c.rec.Add(op)
		return
	}
	c.record(op, c.outcome(shard, op.Call, err))
}

// outcome sorts the result of a write and counts it.
func (c *registerClient) outcome(shard int, call time.Duration, err error) history.Outcome {
	if err == nil {
		now := c.Now()
		c.mu.Lock()
		defer c.mu.Unlock()
		s := &c.mu.shard[shard]
		s.gap = max(s.gap, now-s.lastAck)
		s.lastAck, s.lastCall = now, max(s.lastCall, call)
		c.mu.acked++
		return history.Committed
	}
	c.failed(err)
	if errors.Is(err, client.ErrAmbiguous) {
		return history.Ambiguous
	}
	return history.Aborted
}

// unexplained is the class of the errors that no injected fault explains.
const unexplained = "other"

// errorClass names an error for counting. The first match wins, because the client's errors may wrap those of the context.
func errorClass(err error) string {
	for _, c := range []struct {
		is   error
		name string
	}{
		{client.ErrAmbiguous, "ambiguous"}, {client.ErrNotFound, "not_found"}, {client.ErrOverloaded, "overloaded"},
		{client.ErrDiskFull, "disk_full"}, {client.ErrUnavailable, "unavailable"}, {client.ErrClosed, unexplained},
		{client.ErrInvalid, unexplained}, {client.ErrOutOfRange, unexplained},
		{context.DeadlineExceeded, "timeout"}, {context.Canceled, "canceled"},
	} {
		if errors.Is(err, c.is) {
			return c.name
		}
	}
	return unexplained
}

func (c *registerClient) failed(err error) {
	class := errorClass(err)
	c.mu.Lock()
	c.mu.classes[class]++
	first := c.mu.classes[class] == 1
	c.mu.Unlock()
	switch {
	case class == unexplained:
		c.t.Errorf("client %d: %v", c.id, err)
	case first:
		c.t.Logf("first %s error: %v", class, err)
	}
}

func (c *registerClient) record(op history.Op, o history.Outcome) {
	op.Return, op.Unknown = c.Now(), o == history.Ambiguous
	if o != history.Aborted {
		c.rec.Add(op)
	}
}

// Counts are the outcomes of the operations so far.
type Counts struct {
	Acked  int            // acknowledged writes
	Errors map[string]int // failed operations by class
}

// Counts returns the totals of all rounds.
func (l *Registers) Counts() Counts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return Counts{Acked: l.mu.acked, Errors: maps.Clone(l.mu.classes)}
}

// ResetGaps forgets the gaps so far; a gap that is open goes on.
func (l *Registers) ResetGaps() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range l.mu.shard {
		l.mu.shard[i].gap = 0
	}
}

// Gaps is the longest time without an acknowledged write, shard by shard, since ResetGaps.
func (l *Registers) Gaps() []time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := make([]time.Duration, l.Shards)
	for i := range l.mu.shard {
		out[i] = l.mu.shard[i].gap
	}
	return out
}

// WaitWrites waits until each shard's own client has had a write acknowledged that it called from now on.
func (l *Registers) WaitWrites(why string) {
	l.t.Helper()
	from := l.Now()
	MustUntil(l.t, "writes "+why, func(context.Context) error { return l.Written(from) })
}

// Written fails while the own client of a shard has no write acknowledged that it called since from.
func (l *Registers) Written(from time.Duration) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var idle []int
	for i := range l.mu.shard {
		if l.mu.shard[i].lastCall <= from {
			idle = append(idle, i)
		}
	}
	if len(idle) > 0 {
		return fmt.Errorf("%d of %d shards take no writes: %v; errors so far: %v", len(idle), l.Shards, idle, l.mu.classes)
	}
	return nil
}

// Probe writes to every shard at once, again until it is acknowledged, and returns how long that took for the last one. The
// clients of the load do not show it: each may still wait for the response of a node that has gone.
func (l *Registers) Probe(why string, limit time.Duration) time.Duration {
	l.t.Helper()
	began := time.Now()
	ctx, cancel := context.WithTimeout(l.t.Context(), limit)
	defer cancel()
	errs := make([]error, l.Shards)
	var wg sync.WaitGroup
	for shard := range l.Shards {
		wg.Go(func() {
			c := &registerClient{Registers: l, id: shard}
			for attempt := 0; ; attempt++ {
				one, stop := context.WithTimeout(ctx, time.Second)
				err := c.putInLedger(one, shard)
				stop()
				if err == nil {
					return
				}
				if ctx.Err() != nil {
					errs[shard] = fmt.Errorf("shard %d: %d writes failed, the last: %w", shard, attempt+1, err)
					return
				}
			}
		})
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		l.t.Fatalf("not every shard takes writes within %s %s: %v", limit, why, err)
	}
	return time.Since(began)
}

// Judge reads every register and the whole ledger back and checks both. Call it with no clients running.
func (l *Registers) Judge(round int) (operations int) {
	l.t.Helper()
	c := &registerClient{Registers: l, id: l.Shards + l.Roamers}
	for shard := range l.Shards {
		for r := range l.Keys {
			key := fmt.Sprintf("%02d/reg/%d/%d", shard, round, r)
			MustUntil(l.t, "final read", func(ctx context.Context) error {
				if _, _, ok := c.get(ctx, key); !ok {
					return fmt.Errorf("key %s cannot be read", key)
				}
				return nil
			})
		}
	}
	ops := l.rec.Take()
	if err := history.Check(ops, checkLimit); err != nil {
		l.t.Errorf("round %d, %d operations: %v", round, len(ops), err)
	}
	l.CompareLedger()
	return len(ops)
}

// CompareLedger scans the keys that are written once, and fails the test if an acknowledged one is missing.
func (l *Registers) CompareLedger() {
	l.t.Helper()
	found := map[string]string{}
	for shard := range l.Shards {
		prefix := fmt.Appendf(nil, "%02d/led/", shard)
		MustUntil(l.t, "scan "+string(prefix), func(ctx context.Context) error {
			return collect(l.DBs[0].Prefix(prefix).Scan(ctx), found)
		})
	}
	if err := l.ledger.Compare(found); err != nil {
		l.t.Error(err)
	}
}

// Quantile returns the q-quantile of d, which it sorts in place.
func Quantile(d []time.Duration, q float64) time.Duration {
	slices.Sort(d)
	return d[min(len(d)-1, int(q*float64(len(d))))]
}
