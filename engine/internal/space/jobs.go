package space

import (
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/internal/freespace"
)

// checksPerRoom is how many times, at least, a job checks the disk while it uses up its room.
const checksPerRoom = 64

// Jobs charges Pebble's flushes, compactions and rewrites of blob files to the account of free space. Fill in the exported fields
// before Pebble opens.
//
// Pebble picks a compaction whatever its size. The free space only limits the tables that it adds to its first choice, and for
// those of L0 it leaves out the values. Above the depth limit, the compaction then copies all values of all its tables. So Jobs
// steps in at three points, at which the job holds none of Pebble's locks:
//
//	Policy  A compaction may copy its values only if it can reserve them. Otherwise it copies the keys and the references.
//	Create  Any other job reserves the size of its input, or what there is. Deleted rows can make the output much smaller, so
//	        it may try. After a failure, compactions that may not fit are refused for fullRetry.
//	Write   A job fails when it reaches its floor. Its output is deleted, and Pebble tries again later.
//
// Nothing fails while the store opens, because PrepareStart has checked the space for that.
type Jobs struct {
	Account   *freespace.Account
	State     *lifecycle.State
	Inventory func(tables map[uint64]bool) *lsm.Inventory // nil unless the store is open
	Awaited   func() bool                                 // reports whether a pass waits for a compaction whose live rows fit
	Copied    func()                                      // called when a compaction has made garbage by copying values; must not block
	RetryWait time.Duration                               // delays the compaction after a failed one, because Pebble may retry at once

	failed  atomic.Bool  // a compaction has lacked space, and none has begun to write since
	retryAt atomic.Int64 // on the engine's clock: until when compactions that may not fit are refused
	mu      struct {     // taken under Pebble's locks
		sync.Mutex
		running map[lsm.Goroutine]*job
	}
}

type job struct {
	category vfs.DiskWriteCategory // with which Pebble creates its files
	rank     freespace.Rank
	bytes    uint64          // of the input, without the values that tables refer to
	tables   map[uint64]bool // the IDs of the input; nil unless the job is a compaction

	space     *freespace.Reservation
	reserved  bool
	unchecked atomic.Int64 // bytes that the job's writers may add before they check the disk again
}

// FlushBegan handles Pebble's FlushBegin event.
func (s *Jobs) FlushBegan(i pebble.FlushInfo) {
	s.begin(&job{category: "pebble-memtable-flush", rank: freespace.Flush, bytes: i.InputBytes})
}

// RewriteBegan handles Pebble's BlobFileRewriteBegin event.
func (s *Jobs) RewriteBegan(i pebble.BlobFileRewriteInfo) {
	s.begin(&job{category: "pebble-blob-file-rewrite", rank: freespace.Compaction, bytes: i.Input.Size})
}

// CompactionBegan handles Pebble's CompactionBegin event.
func (s *Jobs) CompactionBegan(i pebble.CompactionInfo) {
	j := &job{category: "pebble-compaction", rank: freespace.Compaction, tables: make(map[uint64]bool)}
	for _, level := range i.Input {
		for _, t := range level.Tables {
			j.bytes += t.Size
			j.tables[uint64(t.FileNum)] = true
		}
	}
	s.begin(j)
}

func (s *Jobs) begin(j *job) {
	j.space = s.Account.Open()
	id := lsm.CurrentGoroutine()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.running == nil {
		s.mu.running = make(map[lsm.Goroutine]*job)
	}
	s.mu.running[id] = j
}

// Ended handles the last event of any job.
func (s *Jobs) Ended(err error) {
	id := lsm.CurrentGoroutine()
	s.mu.Lock()
	j := s.mu.running[id]
	delete(s.mu.running, id)
	s.mu.Unlock()
	if j == nil {
		return
	}
	j.space.Release()
	switch {
	case j.rank == freespace.Optional && err == nil:
		s.Copied()
	case j.tables != nil && vfs.IsNoSpaceError(err):
		s.failed.Store(true)
		if j.reserved { // a refusal does not postpone the next attempt
			s.retryAt.Store(int64(s.State.Now() + fullRetry))
		}
	}
}

// current returns the job of the calling goroutine, or nil.
func (s *Jobs) current() *job {
	id := lsm.CurrentGoroutine()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.running[id]
}

// only returns the running job whose files have a category, or nil unless there is exactly one. That usually saves the call of
// current, which took 5 % of the CPU time of BenchmarkAgedStore.
func (s *Jobs) only(category vfs.DiskWriteCategory) (found *job) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range s.mu.running {
		if j.category != category {
			continue
		}
		if found != nil {
			return nil
		}
		found = j
	}
	return found
}

// Govern keeps compactions from copying values that they cannot reserve. It must be the last to change the policy.
func (s *Jobs) Govern(po *pebble.Options) {
	wanted := po.Experimental.ValueSeparationPolicy
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := wanted()
		if lsm.CalledByPebble("(*DB).runCompaction") && !s.reserveValues(p.MaxBlobReferenceDepth) {
			p.MaxBlobReferenceDepth = math.MaxInt32
		}
		return p
	}
}

// reserveValues reserves the values of the caller's compaction if it may be above the depth limit, and reports whether it has.
func (s *Jobs) reserveValues(limit int) bool {
	j := s.current()
	if j == nil || j.tables == nil {
		return false
	}
	inv := s.Inventory(j.tables)
	if inv == nil {
		return false
	}
	values, depth := valuesOf(inv)
	if depth <= limit {
		return false
	}
	rank := freespace.Optional
	if limit == 0 { // a sweep
		rank = freespace.Deferrable
	}
	if j.space.Reserve(rank, j.bytes+values) != nil {
		return false
	}
	j.rank, j.reserved = rank, true
	return true
}

// valuesOf returns the disk space of the values of some tables, and an upper bound of the depth that Pebble computes for them.
func valuesOf(inv *lsm.Inventory) (bytes uint64, depth int) {
	var deepest [lsm.LastLevel + 1]int
	for i := range inv.Tables {
		t := &inv.Tables[i]
		bytes += t.ValueBytes
		if t.Level == 0 { // each table may be in a sublevel of its own
			depth += t.BlobDepth
		} else {
			deepest[t.Level] = max(deepest[t.Level], t.BlobDepth)
		}
	}
	for _, n := range deepest {
		depth += n
	}
	return bytes, depth
}

// NewTable must be called before Pebble creates a table or a blob file, and charge before each write to it. charge is nil if the
// file belongs to no job.
func (s *Jobs) NewTable(category vfs.DiskWriteCategory) (charge func(n int) error, err error) {
	j := s.only(category)
	if j == nil {
		j = s.current()
	}
	if j == nil {
		return nil, nil
	}
	if err := s.reserveInput(j); err != nil {
		return nil, err
	}
	return func(n int) error { return s.charge(j, n) }, nil
}

func (s *Jobs) reserveInput(j *job) error {
	if j.reserved {
		return nil
	}
	if j.tables != nil && s.failed.Swap(false) {
		select {
		case <-time.After(s.RetryWait):
		case <-s.State.Closing():
		}
	}
	err := j.space.ReserveUpTo(j.rank, j.bytes)
	failedLately := j.tables != nil && int64(s.State.Now()) < s.retryAt.Load()
	if err != nil && failedLately && !s.Awaited() {
		return err
	}
	j.reserved = true
	return nil
}

func (s *Jobs) charge(j *job, n int) error {
	if j.unchecked.Add(-int64(n)) < 0 && !s.State.Opening() {
		room, err := j.space.MayWrite(uint64(n))
		if err != nil {
			return err
		}
		j.unchecked.Store(int64((room - uint64(n)) / checksPerRoom))
	}
	j.space.Wrote(uint64(n))
	return nil
}
