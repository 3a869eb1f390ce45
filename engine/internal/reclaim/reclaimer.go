// Package reclaim frees the disk space of deleted, overwritten and expired rows (S6). It never changes the value of a row.
//
// Pebble drops old entries only when later writes push the newer entries down to them. That never happens on a store that is
// idle or full. So the Reclaimer makes passes of three steps:
//
//	Keys    It measures each region of the key space (regions.go) and compacts the regions with too much garbage. That drops
//	        old entries, and with them their references to values in blob files.
//	Values  It lets Pebble rewrite the blob files with the most garbage (blobrewrites.go).
//	Files   It waits until Pebble has deleted the old files.
//
// Between passes, repacks bound the garbage that overwrites leave in blob files (repack.go), values that are often
// scanned are copied into key order (scanned.go), and small files are merged (smallfiles.go). After many replicas have left,
// one pass tolerates less garbage (departures.go).
//
// The Reclaimer keeps only the edges of its stripes on disk. It makes one pass after each start, and further passes only after writes.
package reclaim

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/space"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
)

const (
	// Tick is how often the Reclaimer checks whether a pass is due.
	Tick = 5 * time.Second
	// quietTime is the time without writes after which a pass begins.
	quietTime = 10 * time.Second
	// MaxInterval is the longest time between two passes while writes go on, and maxIntervalWhenLow the same when space is low.
	MaxInterval, maxIntervalWhenLow = 4 * time.Minute, 20 * time.Second
	// censusBudget is how many entries a pass scans in regions that turn out to have little garbage. The next pass continues
	// with the other regions. It is multiplied by Config.MaxCompactions, so that a large machine gets through its large store.
	censusBudget = 4 << 20
	// coolDownPerEntry delays the next pass for each such entry, so that frequent passes take little CPU time.
	coolDownPerEntry = MaxInterval / censusBudget
	// A pass checks Pebble's progress every pollInterval, and gives up after stallTimeout without progress.
	pollInterval, stallTimeout = 50 * time.Millisecond, 30 * time.Second
	// deletionStall is the time without a deletion after which Pebble is assumed to have overlooked the obsolete files.
	deletionStall = 3 * time.Second
	// minBytes is the least garbage that is worth a flush and a compaction.
	minBytes = 1 << 20
)

// These errors say why garbage remains.
var (
	ErrNoSpace          = errors.New("the disk has too little free space to copy the live rows: free some space, or delete more rows")
	errViewsKeepFiles   = errors.New("disk space is low, and an open view, backup or Raft snapshot keeps the old files until it ends")
	errReadersKeepFiles = errors.New("open transactions or scans keep the old files, and would be ended at view-disk-limit or disk-low: " +
		"try again when they have finished; `shardctl views list` shows them")
	errDamagedValues = errors.New("a blob file is damaged, and its space cannot be reclaimed until the file is repaired")
	errBusy          = errors.New("compactions are busy with new writes: try again when the write load is lower")
)

// ReclaimStep names a step of a pass that reclaims space.
type ReclaimStep string

// The steps of a pass, in order.
const (
	ReclaimWaiting ReclaimStep = "waiting" // for an earlier pass to end
	ReclaimKeys    ReclaimStep = "keys"    // tables are measured and compacted
	ReclaimValues  ReclaimStep = "values"  // blob files are rewritten
	ReclaimFiles   ReclaimStep = "files"   // old files are deleted
	ReclaimDone    ReclaimStep = "done"
)

// ReclaimStatus describes the last pass that was requested.
type ReclaimStatus struct {
	Step                  ReclaimStep // empty if no pass was requested since the engine was opened
	DoneBytes, TotalBytes uint64      // progress of the step
	UsedBefore            uint64      // size of the store at the time of the request, in bytes
	Err                   error       // why a finished pass has left garbage
}

// Config has the dependencies of a Reclaimer.
type Config struct {
	DB        *pebble.DB // may be set after New, but before the first pass
	Dir       storefs.Dir
	Unguarded vfs.FS // the file system of Dir, where a full disk does not stop the store
	State     *lifecycle.State
	Events    *eventlog.Log
	Damage    *damage.Registry
	Reclaimed prometheus.Counter // in bytes

	MemTableBytes, TableBytes int64
	MaxCompactions            int           // how many may run at once
	MostBlobFiles             func() int64  // from this number on, a store that only grows is not cut into stripes
	MostBlobDepth             int64         // at this number of overlapping blob files, compactions copy the values anyway
	FlushBytes                func() int64  // the size to which the memtable has grown
	IngestedBytes             func() uint64 // the size of a full ingested table

	Level     func() space.SpaceLevel // as of the last check of the disk
	Space     *freespace.Account
	UsedBytes func() uint64 // the size of the store
	ViewsOpen func() bool
	// ViewsMayKeep returns the size of the replaced files at which a backup or another view is ended.
	ViewsMayKeep func() uint64
	// ReadersMayKeep returns the size of the replaced files at which an open reader is ended, or 0 if there is no reader.
	ReadersMayKeep func() uint64
	Governor       *governor.Governor

	Commits          sync.Locker  // while locked, no batch is committed
	Flush            func() error // writes the memtables to tables
	FlushAll         func() error // also moves the Raft entries in the write-ahead log to tables
	FlushesAreBehind func() bool
	LogBytes         func() uint64 // the size of the write-ahead log
}

// Reclaimer decides when to make a pass, and makes it. Only one goroutine may call Run or Poll; the other methods are safe for
// concurrent use.
type Reclaimer struct {
	Config
	Rewrites BlobRewrites

	written    atomic.Bool   // keys have changed since the last tick
	sparing    atomic.Bool   // the running pass must end no reader
	deferrable atomic.Int64  // running repacks, and passes while space is not pressing
	hurried    atomic.Int64  // calls of Compact that have used half of their time
	awaited    atomic.Int64  // calls of Compact in progress
	knownRoom  atomic.Uint64 // the last result of room; 0 if the file system reports no free space
	wake       chan struct{}
	compacted  chan struct{}
	ingests    sync.RWMutex // held shared during an ingestion and exclusively during a move; taken before Commits
	lines      eventlog.Limiter
	budget     uint64 // censusBudget for each compaction that may run; tests lower it
	repacker   repacker
	scans      scans
	departures departures

	mu struct {
		sync.Mutex
		status    ReclaimStatus
		compacted lsm.Range // since TakeCompacted
	}

	loop struct { // owned by Poll
		level             space.SpaceLevel
		changed           bool // something was written, or space became short, since the last pass began
		again             bool // the last pass has found garbage, and may have left some
		left              []region
		room              uint64        // the most free space above the low threshold since the last pass
		flushed           uint64        // usage.flushed at the end of the last pass
		files             uint64        // the fewest tables and blob files since the last check for small ones
		unmergeable       float64       // the small files that a merge without gain has left
		obsolete          uint64        // obsoleteBytes at the last check
		obsoleteSince     time.Duration // when obsolete last changed
		wrote, ended, due time.Duration // when keys last changed, when the last pass ended, and when its cool-down ends
	}
}

// New returns a Reclaimer that is not running yet.
func New(cfg Config) *Reclaimer {
	r := &Reclaimer{Config: cfg, wake: make(chan struct{}, 1), compacted: make(chan struct{}, 1), budget: censusBudget}
	r.budget *= uint64(max(cfg.MaxCompactions, 1))
	r.repacker.wake = make(chan struct{}, 1)
	r.Rewrites.damage = cfg.Damage
	r.written.Store(true) // an earlier process run may have left garbage
	return r
}

// NoteWrite must be called for each batch that changes keys.
func (r *Reclaimer) NoteWrite() {
	if !r.written.Load() {
		r.written.Store(true)
	}
}

// Request asks for a pass that leaves about 2 % of garbage. It returns at once, and Status shows the progress.
func (r *Reclaimer) Request() {
	used := r.UsedBytes()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.status = ReclaimStatus{Step: ReclaimWaiting, UsedBefore: used}
	ctxutil.Poke(r.wake)
}

// Status returns the progress of the last Request.
func (r *Reclaimer) Status() ReclaimStatus {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.status
}

func (r *Reclaimer) takeRequest() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.status.Step != ReclaimWaiting {
		return false
	}
	r.mu.status.Step = ReclaimKeys
	return true
}

func (r *Reclaimer) noteCompacted(keys lsm.Range) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.compacted = r.mu.compacted.Hull(keys)
	ctxutil.Poke(r.compacted)
}

// Compacted returns a channel, for one reader, that is signalled when TakeCompacted has a range.
func (r *Reclaimer) Compacted() <-chan struct{} { return r.compacted }

// TakeCompacted returns a range that covers all garbage that was dropped since the last call, or nils.
func (r *Reclaimer) TakeCompacted() (lo, hi []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	keys := r.mu.compacted
	r.mu.compacted = lsm.Range{}
	return keys.Lo, keys.Hi
}

// Run makes repacks and passes until ctx ends.
func (r *Reclaimer) Run(ctx context.Context) {
	tick := time.NewTimer(clock.UntilAligned(Tick))
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-r.repacker.wake:
			if r.Repack(ctx) { // passes get their turn under overload too
				r.Poll(ctx)
			}
			r.mergeNewFiles(ctx)
		case <-r.wake:
			r.Poll(ctx)
		case <-tick.C:
			r.Poll(ctx)
			r.SortScanned(ctx)
			r.mergeNewFiles(ctx)
			tick.Reset(clock.UntilAligned(Tick))
		}
	}
}

// Poll makes a pass if one is due.
func (r *Reclaimer) Poll(ctx context.Context) {
	l, now := &r.loop, r.State.Now()
	level := r.Level()
	if r.written.Swap(false) {
		l.changed, l.wrote = true, now
	}
	departed := r.departures.due(now, r.UsedBytes)
	l.changed = l.changed || level > l.level || departed > 0
	l.level = level
	// Overwrites can use up the free space long before MaxInterval has passed.
	room := r.room()
	l.room = max(l.room, room)
	pressed := level != space.SpaceOK || room < l.room/4*3
	r.deleteReleasedFiles()
	p := &pass{Reclaimer: r, tolerance: r.toleranceAt(level), requested: r.takeRequest(), departed: departed}
	quiet := now-l.wrote >= quietTime
	p.yields = !pressed
	switch {
	case p.requested:
		p.tolerance = tolerance{keys: 0.01, values: 0.01}
		r.repacker.began.Store(0) // this pass makes no repacks, so writes must not wait for them
	case !l.changed && !l.again && len(l.left) == 0:
		return
	case pressed && now >= min(l.due, l.ended+maxIntervalWhenLow):
	case l.changed && quiet && now >= l.due:
	case !quiet && r.overdue():
		p.yields = false
	case now-l.ended < MaxInterval:
		return
	}
	u := r.usageOf(r.DB.Metrics())
	repacksWait := u.slack > 1 && r.repacker.overwritten && u.flushed > l.flushed // for more garbage than a pass would leave
	if (r.repacker.repacked || repacksWait) && !quiet && !p.requested && level == space.SpaceOK && room > r.UsedBytes()/2 {
		// The repacks are about to drop ordinary amounts of garbage anyway.
		usual := usualGarbage * u.slack
		p.tolerance.keys, p.tolerance.values = usual, usual/(1+usual)
	}
	if departed > 0 {
		p.tolerance.budget = 0 // values can be freed only when no table refers to them
	}
	p.repacks = r.repacker.repacked && quiet && !p.requested
	if !l.changed && !p.requested {
		p.regions = l.left
	} else {
		p.resumed = l.left
	}
	p.shortenLog = p.requested || level != space.SpaceOK || quiet
	if level != space.SpaceOK || p.requested {
		r.Space.Unpin()
	}
	// Other passes make room for writes, and a store that always has readers must not postpone those.
	r.sparing.Store(level == space.SpaceOK && (p.requested || quiet && !pressed))
	defer r.sparing.Store(false)

	before := r.UsedBytes()
	r.repacker.freed = 0
	compactions := r.DB.Metrics().Compact.Count
	err := p.run(ctx)
	if p.requested && errors.Is(err, errReadersKeepFiles) && p.awaitReaders(ctx) {
		err = p.run(ctx)
	}
	if !errors.Is(err, errBusy) && !errors.Is(err, errViewsKeepFiles) && !errors.Is(err, errReadersKeepFiles) {
		r.departures.forget(departed)
	}
	// If nothing was compacted, another pass would not help. That happens with a table of the local space that has nothing above it.
	l.again = err != nil || p.found && r.DB.Metrics().Compact.Count != compactions
	l.changed, l.left = p.postponed, p.regions
	l.ended, l.room = r.State.Now(), r.room()
	l.flushed, r.repacker.repacked = r.usageOf(r.DB.Metrics()).flushed, false
	l.due = l.ended + time.Duration(p.scanned)*coolDownPerEntry/time.Duration(max(r.MaxCompactions, 1))
	if p.large {
		l.due = l.ended + MaxInterval // every pass over a large store flushes
	}
	if errors.Is(err, ErrNoSpace) || errors.Is(err, errViewsKeepFiles) || errors.Is(err, errReadersKeepFiles) ||
		errors.Is(err, storeerr.ErrCorrupt) {
		l.due = max(l.due, l.ended+maxIntervalWhenLow)
	}
	p.report(func(s *ReclaimStatus) { s.Step, s.DoneBytes, s.TotalBytes, s.Err = ReclaimDone, 0, 0, err })
	if ctx.Err() != nil {
		return
	}
	if after := r.UsedBytes(); p.found && after < before {
		r.Reclaimed.Add(max(float64(before-after)-r.repacker.freed, 0))
		r.Events.Log(slog.LevelInfo, "reclaimed the space of deleted and overwritten rows", slog.Uint64("bytes", before-after),
			slog.Duration("took", l.ended-now))
	}
	if err != nil {
		r.lines.Log(r.Events, slog.LevelWarn, "the space of some deleted and overwritten rows cannot be reclaimed now", err)
	}
}

// overdue reports whether the writes since the last pass have left garbage that repacks do not remove.
func (r *Reclaimer) overdue() bool {
	u := r.usageOf(r.DB.Metrics())
	written := float64(u.flushed-max(r.loop.flushed, r.repacker.ended)) * u.expansion
	return u.garbage > overdueFrom*u.scale && written > u.scale/4 && r.viewRoom() > 0
}

// room returns the free space above the low threshold.
func (r *Reclaimer) room() uint64 {
	free, low, _ := r.Space.Measure()
	room := free - min(free, low)
	if free != math.MaxUint64 {
		r.knownRoom.Store(room)
	} else {
		r.knownRoom.Store(0)
	}
	return room
}

// obsoleteBytes returns the size of the files that no reader needs any more.
func (r *Reclaimer) obsoleteBytes() uint64 {
	m := r.DB.Metrics()
	return m.Table.ObsoleteSize + m.BlobFiles.ObsoleteSize
}

// deleteReleasedFiles makes Pebble delete the files that a view had pinned. Pebble does not look for such files when the view is
// closed. It looks only after its next flush or compaction, which never comes on an idle store.
func (r *Reclaimer) deleteReleasedFiles() {
	l, now := &r.loop, r.State.Now()
	if obsolete := r.obsoleteBytes(); obsolete != l.obsolete {
		l.obsolete, l.obsoleteSince = obsolete, now
	}
	if l.obsolete == 0 || now-l.obsoleteSince < deletionStall {
		return
	}
	l.obsoleteSince = now
	r.DeleteObsolete(r.Flush)
}

// DeleteObsolete calls flush so that Pebble deletes its obsolete files, unless a flush is coming anyway or does not fit on the disk.
func (r *Reclaimer) DeleteObsolete(flush func() error) {
	if r.FlushesAreBehind() || !r.mayFlush() {
		return
	}
	if err := flush(); err != nil && !r.State.IsClosing() {
		r.lines.Log(r.Events, slog.LevelWarn, "cannot delete the files that a closed view had pinned", err)
	}
}

// mayFlush reports whether the memtables fit on the disk.
func (r *Reclaimer) mayFlush() bool {
	return r.Space.Check(freespace.Flush, r.DB.Metrics().WAL.Size) == nil
}

// checkReaders returns an error if the running pass spares readers, and a step could end one. The step writes up to written bytes, and
// replaces files of up to replaced bytes. Readers keep those files. So the step may take only half of the space above the low threshold,
// and bring the readers only to half of their limit. The rest is for new writes.
func (r *Reclaimer) checkReaders(written, replaced uint64) error {
	if !r.sparing.Load() {
		return nil
	}
	limit := r.ReadersMayKeep()
	if limit == 0 {
		return nil
	}
	if written > r.Space.Room(freespace.Deferrable)/2 || r.Space.Replaced()+replaced > limit/2 {
		return errReadersKeepFiles
	}
	return nil
}

// checkCopy is checkCopyOfRank for a copy that only reclaims space. Beside a view, it leaves the margin to the writes, whose garbage no
// repack removes meanwhile.
func (r *Reclaimer) checkCopy(n uint64) error { return r.checkCopyOfRank(freespace.Optional, n) }

// checkCopyOfRank returns an error if the disk has no room for a copy of n live bytes. The jobs that write the copy reserve its space.
// An open view pins the old files, so a copy then makes the store larger. It then has the given rank, unless space is low already.
func (r *Reclaimer) checkCopyOfRank(rank freespace.Rank, n uint64) error {
	if !r.ViewsOpen() {
		if r.Space.Check(freespace.Compaction, n) != nil {
			return ErrNoSpace
		}
		return nil
	}
	if r.room() == 0 {
		rank = freespace.Compaction
	}
	if r.Space.Room(rank) < n {
		return errViewsKeepFiles
	}
	return nil
}

// forgetAfter is how long a range that is not worth a compaction is remembered after its last expiry.
const forgetAfter = time.Hour

// Expired knows in which ranges rows have expired. The sizes of expired rows are known, unlike those of other deleted rows. So a
// range that has mostly expired is compacted at once, even on a busy store, without waiting for a pass. Such a compaction never
// rewrites more bytes than it frees. The zero value is ready for use.
type Expired struct {
	mu struct {
		sync.Mutex
		rows   uint64
		ranges map[base.ShardID]expiredRange
	}
}

type expiredRange struct {
	lsm.Range
	bytes uint64
	at    time.Duration // of the last expiry
}

// Note records the rows that a committed batch has expired.
func (c *Expired) Note(x batch.ExpiredRange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.ranges == nil {
		c.mu.ranges = make(map[base.ShardID]expiredRange)
	}
	old, keys := c.mu.ranges[x.Shard], lsm.Range{Lo: bytes.Clone(x.First), Hi: lsm.KeyAfter(x.Last)}
	c.mu.ranges[x.Shard] = expiredRange{old.Hull(keys), old.bytes + x.Bytes, x.At}
	c.mu.rows += x.Rows
}

// Rows returns how many rows have expired.
func (c *Expired) Rows() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.rows
}

// Reclaim compacts each range in which at least half of the bytes have expired, and no row has expired for the time quiet. It
// returns the size of the expired rows in those ranges.
func (c *Expired) Reclaim(ctx context.Context, r *Reclaimer, quiet time.Duration) (freed uint64, err error) {
	now := r.State.Now()
	c.mu.Lock()
	maps.DeleteFunc(c.mu.ranges, func(_ base.ShardID, x expiredRange) bool { return now-x.at > forgetAfter })
	ranges := maps.Clone(c.mu.ranges)
	c.mu.Unlock()
	for shard, x := range ranges {
		if now-x.at < quiet || x.bytes < minBytes || 2*x.bytes < lsm.ApproxBytes(r.DB, x.Lo, x.Hi) {
			continue
		}
		c.mu.Lock()
		delete(c.mu.ranges, shard)
		c.mu.Unlock()
		if err := errors.Join(ctx.Err(), r.DB.Compact(ctx, x.Lo, x.Hi, false)); err != nil {
			return freed, err
		}
		r.noteCompacted(x.Range)
		r.NoteWrite() // the next pass reclaims the values
		freed += x.bytes
	}
	return freed, nil
}
