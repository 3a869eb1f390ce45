package space

import (
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/freespace"
)

// checksPerRoom is how many times, at least, a job checks the disk while it uses up its room.
const checksPerRoom = 64

// Jobs charges Pebble's flushes, compactions and rewrites of blob files to the account of free space. Fill in the exported fields
// before Pebble opens.
//
// Pebble picks a compaction whatever its size. The free space only limits the tables that it adds to its first choice, and for
// those of L0 it leaves out the values. Above the depth limit, the compaction then copies all values of all its tables. So Jobs
// steps in at two points, at which the job holds none of Pebble's locks:
//
//	First file  A compaction that may copy its values reserves them. Any other job reserves the size of its input, or what there
//	            is. Deleted rows can make the output much smaller, so it may try. After a failure, compactions that may not fit
//	            are refused for fullRetry.
//	Write       A job fails when it reaches its floor. Its output is deleted, and Pebble tries again later.
//
// Events name their job, but the call that asks for the depth limit does not, and it may come under Pebble's locks. So that call
// decides nothing about space. It only notes its answer in all jobs that are starting, because any of them may have asked. A
// compaction whose values then do not fit is cancelled. Pebble starts it again at once, and for fullRetry there is no depth limit, so
// it copies only the keys and the references.
//
// Nothing fails while the store opens, because PrepareStart has checked the space for that.
type Jobs struct {
	Account   *freespace.Account
	State     *lifecycle.State
	Inventory func(tables map[uint64]bool) *lsm.Inventory // nil unless the store is open
	Repacks   func(pebble.CompactionInfo) bool            // reports whether a compaction is to copy its values at any depth
	Awaited   func() bool                                 // reports whether a pass waits for a compaction whose live rows fit
	Copied    func()                                      // called when a compaction has made garbage by copying values; must not block
	RetryWait time.Duration                               // delays the compaction after a failed one, because Pebble may retry at once

	failed  atomic.Bool  // a compaction has lacked space, and none has begun to write since
	retryAt atomic.Int64 // on the engine's clock: until when compactions that may not fit are refused
	mu      struct {     // taken under Pebble's locks
		sync.Mutex
		running map[int]*job                            // by Pebble's job ID
		copyAt  [freespace.Deferrable + 1]time.Duration // by rank: until when no values are copied
	}
}

const (
	// repackLimit makes a compaction copy its values. With 1, values that are in order would keep their garbage. Pebble calls 0
	// invalid, but checks that only when it opens.
	repackLimit = 0
	noLimit     = math.MaxInt32
)

type job struct {
	rank    freespace.Rank
	bytes   uint64          // of the input, without the values that tables refer to
	tables  map[uint64]bool // the IDs of the input; nil unless the job is a compaction
	repacks bool

	// Guarded by the lock of Jobs.
	limit   int      // the lowest depth limit that the job may have been given
	forced  bool     // that limit was meant for a repack
	files   []string // the paths of its output; empty while it is starting
	refusal error    // fails its writes

	space     *freespace.Reservation
	reserved  bool
	unchecked atomic.Int64 // bytes that the job's writers may add before they check the disk again
}

// FlushBegan handles Pebble's FlushBegin event.
func (s *Jobs) FlushBegan(i pebble.FlushInfo) {
	s.begin(i.JobID, &job{rank: freespace.Flush, bytes: i.InputBytes})
}

// RewriteBegan handles Pebble's BlobFileRewriteBegin event.
func (s *Jobs) RewriteBegan(i pebble.BlobFileRewriteInfo) {
	s.begin(i.JobID, &job{rank: freespace.Compaction, bytes: i.Input.Size})
}

// CompactionBegan handles Pebble's CompactionBegin event.
func (s *Jobs) CompactionBegan(i pebble.CompactionInfo) {
	j := &job{rank: freespace.Compaction, tables: make(map[uint64]bool), repacks: s.Repacks(i)}
	for _, level := range i.Input {
		for _, t := range level.Tables {
			j.bytes += t.Size
			j.tables[uint64(t.FileNum)] = true
		}
	}
	s.begin(i.JobID, j)
}

func (s *Jobs) begin(id int, j *job) {
	j.space, j.limit = s.Account.Open(), noLimit
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.running == nil {
		s.mu.running = make(map[int]*job)
	}
	s.mu.running[id] = j
}

// Ended handles the last event of any job.
func (s *Jobs) Ended(id int, err error) {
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
	case j.tables != nil && storeerr.IsNoSpace(err):
		s.failed.Store(true)
		if j.reserved { // a refusal does not postpone the next attempt
			s.retryAt.Store(int64(s.State.Now() + fullRetry))
		}
	}
}

// Govern gives repacks their depth limit, and lifts the limit while values do not fit. It must be the last to change the policy.
func (s *Jobs) Govern(po *pebble.Options) {
	wanted := po.Experimental.ValueSeparationPolicy
	po.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		p := wanted()
		p.MaxBlobReferenceDepth = s.depthLimit(p.MaxBlobReferenceDepth)
		return p
	}
}

func (s *Jobs) depthLimit(limit int) int {
	if limit == noLimit || s.State.Opening() {
		return noLimit
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.State.Now()
	if now < s.mu.copyAt[freespace.Optional] {
		limit = noLimit
	}
	forced := false
	for _, j := range s.mu.running {
		if j.repacks && j.starting() && now >= s.mu.copyAt[freespace.Deferrable] {
			limit, forced = repackLimit, true
		}
	}
	for _, j := range s.mu.running {
		if j.tables != nil && j.starting() {
			j.limit, j.forced = min(j.limit, limit), j.forced || forced
		}
	}
	return limit
}

func (j *job) starting() bool { return len(j.files) == 0 }

// FileCreated handles Pebble's TableCreated and BlobFileCreated events, which come before the first write. It may wait for space.
func (s *Jobs) FileCreated(id int, path string) {
	s.mu.Lock()
	j := s.mu.running[id]
	if j == nil { // an ingestion
		s.mu.Unlock()
		return
	}
	first := j.starting()
	j.files = append(j.files, path) // from now on, limit does not change
	s.mu.Unlock()
	if !first {
		return
	}
	err := s.reserveValues(j)
	if err == nil && !j.reserved {
		err = s.reserveInput(j)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	j.refusal = err
}

// reserveValues reserves the values of a compaction that may copy them, or returns the error that cancels it.
func (s *Jobs) reserveValues(j *job) error {
	rank := freespace.Optional
	switch {
	case j.limit == noLimit:
		return nil
	case j.forced && !j.repacks: // it has started together with a repack
		s.pause() // or the two would start together again
		return pebble.ErrCancelledCompaction
	case j.forced:
		rank = freespace.Deferrable
	}
	if inv := s.Inventory(j.tables); inv != nil {
		values, depth := valuesOf(inv)
		if depth <= j.limit {
			return nil
		}
		if j.space.Reserve(rank, j.bytes+values) == nil {
			j.rank, j.reserved = rank, true
			return nil
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.copyAt[rank] = s.State.Now() + fullRetry
	return pebble.ErrCancelledCompaction
}

// MayCopyValues must be called before a compaction creates a blob file. It fails while any compaction is cancelled, which would
// otherwise read the values of a whole table before it noticed a failed write. The file system is not told which compaction calls,
// so another may start again too in that moment. A refusal for lack of space does not count, because the other would then fail for
// good, although it has its space.
func (s *Jobs) MayCopyValues() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range s.mu.running {
		if errors.Is(j.refusal, pebble.ErrCancelledCompaction) {
			return j.refusal
		}
	}
	return nil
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

func (s *Jobs) pause() {
	select {
	case <-time.After(s.RetryWait):
	case <-s.State.Closing():
	}
}

func (s *Jobs) reserveInput(j *job) error {
	if j.tables != nil && s.failed.Swap(false) {
		s.pause()
	}
	failedLately := j.tables != nil && int64(s.State.Now()) < s.retryAt.Load()
	if failedLately && !s.Awaited() { // a job that is refused must hold nothing, or a pass would find no room meanwhile
		err := j.space.Reserve(j.rank, j.bytes)
		j.reserved = err == nil
		return err
	}
	_ = j.space.ReserveUpTo(j.rank, j.bytes) // the job may try with less
	j.reserved = true
	return nil
}

// writerOf returns the job that has created a file, or nil, and the error if that job was refused.
func (s *Jobs) writerOf(path string) (*job, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range s.mu.running {
		if slices.Contains(j.files, path) {
			return j, j.refusal
		}
	}
	return nil, nil
}

// Charge must be called before n bytes are added to a table or a blob file. Its error must fail the write.
func (s *Jobs) Charge(path string, n int) error {
	j, err := s.writerOf(path)
	if j == nil || err != nil {
		return err
	}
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
