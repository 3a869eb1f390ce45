package tail

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Whoever has last written the checkpoint owns the index, and works in rounds:
//
//	Write:       Each shard gets the last write of each of its rows in the tail, under the fencing token in the checkpoint.
//	Checkpoint:  One batch moves the checkpoint and deletes the indexed records. It is conditional on the checkpoint, and leaves the head
//	             alone, so commits never wait for it.
//
// After a crash between the two, the next owner writes the same rows again.
//
// INVARIANT(K11): once the checkpoint has passed a write, no copy of that write can still arrive. A new owner, or one that has not
// learned the outcome of a batch, first stores a higher token. Its own write of the row then raises the fencing token of the row's shard.

const (
	// A round begins roundDelay after the oldest write, or once the tail has shardBytes for each shard, but at least roundBytes. Small rounds
	// cost more batches. In large ones, more records reach a table before they are deleted.
	roundDelay             = time.Second
	roundBytes, shardBytes = 2 << 20, 128 << 10
	// retryPause is the pause after a failure. surveyPause is that after a failure to learn the timestamp of a shard.
	retryPause, surveyPause = 100 * time.Millisecond, 10 * time.Second
	// maxPointDeletes bounds the records that a checkpoint deletes one by one. A range deletion slows the next read of any shard.
	maxPointDeletes = 8192
)

// Indexer writes the tail of one keyspace to its shards. It is safe for concurrent use.
type Indexer struct {
	rows    rows.Tables
	account *Account
	buffers sync.Pool
	wake    chan struct{}

	mu        sync.Mutex
	tail      *Tail
	moved     time.Time // when the checkpoint last moved, or the tail got its first write
	offsets   []int64   // of the records since the takeover that are not deleted yet
	due       time.Time // of the next round; zero if there are no writes for it
	survey    time.Time // when to learn the timestamps of unknown; zero if there are no such parts
	unknown   []part
	endSurvey func() // gives up the empty batches in flight
	failure   error  // of the last attempt
	refusal   error  // see Status
	deposed   bool
}

// TakeOver commits a batch together with h, and makes the caller the owner of the index. If h has no log, it gets one.
func TakeOver(ctx context.Context, b *rows.Batch, h *rows.Head, memory *Memory) (_ *Indexer, err error) {
	next := *h
	c, err := readCheckpoint(ctx, b.Rows, nil)
	if h.LogEnd == 0 && (err == nil || rows.IsDamage(err)) {
		c.Start++ // readers must not mistake the log for an earlier one
		c.Timestamps = rows.UnknownTimestamps()
		next.LogEnd = c.Start
	} else if err != nil {
		return nil, err
	}
	account, err := memory.inherit(max(next.LogEnd-c.Start, 0))
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			account.Settle(0)
		}
	}()
	c.FencingToken++
	b.PutCheckpoint(c)
	if err := b.Commit(ctx, &next); err != nil {
		return nil, err
	}
	*h = next
	c.RowVersion = h.RowVersion
	if c.Start == h.LogEnd {
		return newIndexer(b.Rows, newTail(c), account), nil
	}
	t, err := load(ctx, b.Rows, newTail(c), h.LogEnd, nil)
	switch {
	case err != nil:
		return nil, err
	case t.checkpoint != c:
		return nil, rows.ErrHeadChanged
	case t.end != h.LogEnd:
		return nil, rows.Damage("the log ends at offset %d, but the head says %d", t.end, h.LogEnd)
	}
	account.Settle(t.Bytes())
	return newIndexer(b.Rows, t, account), nil
}

func newIndexer(r rows.Tables, t *Tail, account *Account) *Indexer {
	x := &Indexer{
		rows: r, account: account, wake: make(chan struct{}, 1),
		tail: t, moved: time.Now(), survey: time.Now(), unknown: allKeys(), endSurvey: func() {},
	}
	x.buffers.New = func() any { return new([]byte) }
	return x
}

// Account returns the memory of the tail. The caller of TakeOver keeps it up to date, and settles it at 0 once Run has returned.
func (x *Indexer) Account() *Account { return x.account }

// Backlog returns the size of the tail, and for how long none of it has been indexed.
func (x *Indexer) Backlog() (bytes int64, waited time.Duration) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.tail.Bytes() == 0 {
		return 0, 0
	}
	return x.tail.Bytes(), time.Since(x.moved)
}

// Add takes the tail of a committed group, and the offsets of its rows in the log.
func (x *Indexer) Add(t *Tail, offsets []int64) {
	if len(offsets) == 0 {
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.tail.Bytes() == 0 {
		x.moved = time.Now()
	}
	x.tail = t.From(x.tail.checkpoint)
	x.offsets = append(x.offsets, offsets...)
	if x.tail.Bytes() > x.account.share()*2/3 { // writes must not wait for a shard that none of them needs
		x.endSurvey()
	}
	if x.due.IsZero() {
		x.due = time.Now().Add(roundDelay)
		ctxutil.Poke(x.wake)
	} else if x.fillsRoundLocked() {
		ctxutil.Poke(x.wake)
	}
}

func (x *Indexer) fillsRoundLocked() bool {
	enough := max(roundBytes, shardBytes*int64(len(x.tail.checkpoint.Timestamps)))
	return x.tail.Bytes() > min(enough, x.account.share()/3)
}

// Hurry makes the next round begin at once.
func (x *Indexer) Hurry() {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.due.IsZero() {
		x.due = time.Now()
		ctxutil.Poke(x.wake)
	}
}

// Survey makes the indexer learn the timestamps of all shards again. Serializable reads need that after a split or a merge.
func (x *Indexer) Survey() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.unknown = allKeys()
	if x.survey.IsZero() {
		x.survey = time.Now().Add(roundDelay)
		ctxutil.Poke(x.wake)
	}
}

// Status is the state of an Indexer.
type Status struct {
	Tail       *Tail // the committed writes that are not indexed yet
	Checkpoint *rows.Checkpoint
	Failure    error // why the last attempt has left writes, or nil
	Refusal    error // why a shard has refused new data since the last call, or nil
	Deposed    bool  // somebody else owns the index
}

// Status returns the present state.
func (x *Indexer) Status() Status {
	x.mu.Lock()
	defer x.mu.Unlock()
	s := Status{x.tail, x.tail.checkpoint, x.failure, x.refusal, x.deposed}
	x.refusal = nil
	return s
}

// Run indexes the tail until ctx ends or the indexer is deposed. It calls changed whenever the status may have changed.
func (x *Indexer) Run(ctx context.Context, changed func()) {
	defer changed()
	for ctx.Err() == nil {
		t, surveyed, wait := x.nextRound()
		if wait > 0 {
			ctxutil.SleepOrWake(ctx, wait, x.wake)
			continue
		}
		r := newRound(x.rows, t, &x.buffers)
		r.surveyed = surveyed
		for {
			err := x.complete(ctx, r, t.end)
			deposed := errors.Is(err, rows.ErrRowExists)
			x.mu.Lock()
			x.failure, x.deposed = err, deposed
			x.refusal = cmp.Or(r.refusal, x.refusal)
			if err == nil && len(r.left) > 0 {
				for _, p := range r.left {
					x.unknown = append(x.unknown, part{start: p.start, end: p.end}) // its empty run would keep the tail in memory
				}
				x.survey = time.Now().Add(surveyPause)
			}
			x.mu.Unlock()
			changed()
			if err == nil {
				break
			}
			if deposed || !ctxutil.Sleep(ctx, retryPause) {
				return
			}
		}
	}
}

// nextRound returns the tail for a round that is due, or else how long to wait.
func (x *Indexer) nextRound() (t *Tail, surveyed []part, wait time.Duration) {
	x.mu.Lock()
	defer x.mu.Unlock()
	until := func(t time.Time) time.Duration {
		if t.IsZero() {
			return time.Hour
		}
		return time.Until(t)
	}
	if wait := min(until(x.due), until(x.survey)); wait > 0 && !x.fillsRoundLocked() {
		return nil, nil, wait
	}
	x.due = time.Time{}
	if until(x.survey) <= 0 {
		surveyed = x.unknown
		x.unknown = nil
		x.survey = time.Time{}
	}
	return x.tail, surveyed, 0
}

// maxQuickAttempts bounds the attempts of a round that follow each other without a pause.
const maxQuickAttempts = 4

// complete goes on with a round, and moves the checkpoint to its end once no shard lacks writes.
func (x *Indexer) complete(ctx context.Context, r *round, end int64) error {
	survey, cancel := context.WithCancel(ctx)
	defer cancel()
	x.mu.Lock()
	x.endSurvey = cancel
	x.mu.Unlock()
	for range maxQuickAttempts {
		if c := *x.checkpoint(); r.fencingToken > c.FencingToken {
			c.FencingToken = r.fencingToken
			if err := x.store(ctx, &c); err != nil {
				return err
			}
		}
		r.attempt(ctx, survey)
		if !errors.Is(r.err, errAgain) {
			break
		}
	}
	if r.lacksWrites() {
		return r.err
	}
	return x.store(ctx, &rows.Checkpoint{Start: end, FencingToken: r.fencingToken, Timestamps: r.timestamps})
}

func (x *Indexer) checkpoint() *rows.Checkpoint {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.tail.checkpoint
}

// store replaces the checkpoint, and deletes the records before it. It fails with rows.ErrRowExists if the stored checkpoint is not the
// known one. That also follows an attempt that has succeeded without a response.
func (x *Indexer) store(ctx context.Context, c *rows.Checkpoint) (err error) {
	x.mu.Lock()
	old := x.tail.checkpoint
	n, _ := slices.BinarySearch(x.offsets, c.Start)
	indexed := x.offsets[:n]
	x.mu.Unlock()

	b := &rows.Batch{Rows: x.rows}
	c.RowVersion = old.RowVersion
	b.PutCheckpoint(c)
	if n > 0 && n <= maxPointDeletes && indexed[0] == old.Start {
		for _, offset := range indexed {
			b.Delete(x.rows.LogKey(offset))
		}
	} else if c.Start > old.Start {
		b.Add(wire.Sub{Code: wire.OpDeleteRange, Key: x.rows.LogKey(old.Start), Value: x.rows.LogKey(c.Start)})
	}
	c.RowVersion, err = b.Run(ctx)
	if err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.offsets = x.offsets[n:]
	x.tail = x.tail.From(c)
	if c.Start > old.Start {
		x.moved = time.Now()
	}
	return nil
}

// Settle indexes and removes the log of a keyspace that is not active, and stores h without one. It takes as much of the log as it can
// read, whatever h says, so a repair may use it too.
func Settle(ctx context.Context, r rows.Tables, h *rows.Head) error {
	first := int64(0) // the offset of the first row, in case the checkpoint is lost
	for row, err := range r.Scan(ctx, wholeLog(r), 1) {
		if err != nil {
			return err
		}
		first, _, _ = r.DecodeLogRow(row)
	}
	c, err := seize(ctx, r, func() *rows.Batch { return r.NewBatch(h) }, h.LogEnd != 0 || first != 0)
	if c == nil {
		return err
	}
	t := newTail(c)
	t.end = max(t.end, first)
	records, err := readRecords(ctx, r, t.end, math.MaxInt64)
	if err != nil {
		return err
	}
	t, _ = t.Append(records) // the check has reported any damage
	if err := indexOnce(ctx, r, t); err != nil {
		return err
	}
	b := r.NewBatch(h)
	b.Add(wire.Sub{Code: wire.OpDeleteRange, Key: wholeLog(r).Start, Value: wholeLog(r).End})
	h.LogEnd = 0
	return b.Commit(ctx, h)
}

// Revoke ensures that no indexer writes a row any more. A deletion calls it after it has retired the head.
func Revoke(ctx context.Context, r rows.Tables) error {
	c, err := seize(ctx, r, func() *rows.Batch { return &rows.Batch{Rows: r} }, false)
	if c == nil {
		return err
	}
	return indexOnce(ctx, r, newTail(c))
}

// seize takes the index over in a batch from begin. It returns nil if there is no checkpoint, unless it is told to create one.
func seize(ctx context.Context, r rows.Tables, begin func() *rows.Batch, create bool) (*rows.Checkpoint, error) {
	for {
		c, err := readCheckpoint(ctx, r, nil)
		switch {
		case c == nil:
			return nil, err
		case c.RowVersion == 0 && !create:
			return nil, nil
		}
		c.FencingToken++
		b := begin()
		b.PutCheckpoint(c)
		c.RowVersion, err = b.Run(ctx)
		if err == nil {
			return c, nil
		}
		if !errors.Is(err, rows.ErrRowExists) { // otherwise the last owner has just ended a round
			return nil, err
		}
	}
}

// indexOnce writes a tail, and fences all shards.
func indexOnce(ctx context.Context, r rows.Tables, t *Tail) (err error) {
	x := newIndexer(r, t, &Account{memory: &Memory{}})
	round := newRound(r, t, &x.buffers)
	round.surveyed = allKeys()
	for range maxQuickAttempts {
		err = x.complete(ctx, round, t.end)
		err = cmp.Or(err, round.err)
		if err == nil || ctx.Err() != nil {
			break
		}
	}
	if errors.Is(err, errAgain) {
		return &router.Error{Op: wire.OpFenced, Key: r.Prefix, Kind: router.ErrUnavailable, Reason: err}
	}
	return err
}
