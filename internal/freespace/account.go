package freespace

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Rank says how much a store needs a job, and thus how much free space the job must leave.
type Rank uint8

// The ranks, from the least needed to the most.
const (
	// Optional work only makes reads faster. It leaves the Margin.
	Optional Rank = iota
	// Foreign files, such as backups, are of no use to the store, and it cannot delete them to make room. They leave the Recovery of
	// the low threshold, so they neither stop writes nor keep them from resuming.
	Foreign
	// Deferrable work can be done later, elsewhere or in another way. It leaves the low threshold.
	Deferrable
	// Urgent work has somebody waiting for it. It may use the upper half of the space between the two thresholds.
	Urgent
	// Compaction is work that deletes about as much as it writes, or more. It stays above the critical threshold. But a disk that
	// writes have filled must still drop its deleted rows. So such jobs may always use three quarters of that threshold together, or
	// of the free space if that is less.
	Compaction
	// Flush completes writes that are already acknowledged. It leaves only some space for the write-ahead log.
	Flush
)

// Replaced files are deleted in the background. An Account checks for that every deletionPoll, for at most deletionTimeout. It waits up
// to endedTimeout if readers were ended for the job, which must not have been in vain.
const deletionPoll, deletionTimeout, endedTimeout = 20 * time.Millisecond, time.Second, 30 * time.Second

// Account shares the free space of one store among its background jobs. Fill in the exported fields before use. It is safe for
// concurrent use.
//
// A job reserves what it will write, and the reservation shrinks as the bytes reach the disk. The room for another job is thus the
// free space, less the reservations, less the minimum of its Rank. Compactions and flushes ignore the reservations of lower ranks.
//
// A reservation is no guarantee, because clients and other programs write to the disk without one. A job therefore also calls
// MayWrite as it goes, and deletes its output if that fails. The floors make the lower ranks give up first.
//
// Before the Account refuses anything but a flush, it frees the replaced files that pins keep. A call can then take a second, or
// longer if it ends readers. That is the last resort, and never done for Optional work.
// Before it refuses a flush, it uses the reserve, because a flush is what a start would need that space for.
type Account struct {
	Measure  func() (free, low, critical uint64) // checks the disk
	Replaced func() uint64                       // the size of the files that the store has replaced, but not yet deleted
	Unpin    func()                              // releases the pins that no reader needs, and has their files deleted
	Closing  <-chan struct{}                     // ends all waits; may be nil
	// EndReaders reports whether n bytes of replaced files are about to be deleted. It ends as many readers as that takes, or none. It may
	// be nil.
	EndReaders func(rank Rank, n uint64) bool
	// UseReserve gives about n bytes of the store's reserve file back to the disk, and returns how many. It may be nil.
	UseReserve func(n uint64) uint64

	reserveHelpsFrom atomic.Uint64 // with less free space, a flush has used the reserve in vain

	mu struct {
		sync.Mutex
		reserved [Flush + 1]uint64
		written  uint64 // by the jobs that are running, except flushes
	}
}

// Shortage is the error of a job that does not fit. It matches syscall.ENOSPC. All fields are in bytes.
type Shortage struct {
	Free    uint64
	Others  uint64 // reserved by other jobs
	Need    uint64
	MinFree uint64 // must stay free
}

func (s *Shortage) Error() string {
	return fmt.Sprintf("too little disk space for background work: %d KiB are free, the job needs %d KiB, other jobs need %d KiB, "+
		"and %d KiB must stay free; free some space, or delete rows", s.Free>>10, s.Need>>10, s.Others>>10, s.MinFree>>10)
}

func (s *Shortage) Unwrap() error { return syscall.ENOSPC }

func (s *Shortage) room() uint64 { return s.Free - min(s.Free, s.MinFree+s.Others) }

// missing returns how many more bytes would have to be free.
func (s *Shortage) missing() uint64 {
	total := s.MinFree + s.Others + min(s.Need, plenty)
	return total - min(total, s.Free)
}

// plenty is more than any disk holds, and small enough that sums of it do not overflow.
const plenty = math.MaxUint64 / 8

// disk is one measurement.
type disk struct{ free, low, critical uint64 }

func (a *Account) measure() disk {
	free, low, critical := a.Measure()
	return disk{min(free, plenty), low, critical}
}

// minFree returns what a new job must leave free. borrowed is the space that background work has taken and will give back. It counts
// as free, or each compaction would lower the minimum for the next.
func (d disk) minFree(rank Rank, borrowed uint64) uint64 {
	switch rank {
	case Optional:
		return Margin(d.low)
	case Foreign:
		return Recovery(d.low)
	case Deferrable:
		return d.low
	case Urgent:
		return d.low/2 + d.critical/2
	case Compaction:
		atRest := d.free + borrowed
		return min(Recovery(d.critical), atRest-min(atRest, d.critical)/4*3)
	}
	return min(d.free, d.critical) / 8
}

// Room returns how many bytes a new job can reserve while no file is deleted, and no exception is made for a full disk.
func (a *Account) Room(rank Rank) uint64 {
	d := a.measure()
	a.mu.Lock()
	defer a.mu.Unlock()
	s := Shortage{Free: d.free, Others: a.Open().othersLocked(rank), MinFree: d.minFree(rank, plenty)}
	return s.room()
}

// Check returns a *Shortage unless a job could reserve n bytes now.
func (a *Account) Check(rank Rank, n uint64) error {
	return a.Open().admit(rank, n, func(disk, Shortage) {})
}

// Reserved returns the bytes that all jobs have reserved and not yet written.
func (a *Account) Reserved() uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.Open().othersLocked(Optional)
}

// decide calls try, under the lock, until nothing is missing or no more files are about to be deleted.
func (a *Account) decide(rank Rank, try func(d disk, borrowed uint64) Shortage) error {
	attempt := func(replaced uint64) Shortage {
		d := a.measure()
		a.mu.Lock()
		defer a.mu.Unlock()
		return try(d, replaced+a.mu.written)
	}
	s := attempt(plenty) // the highest minimum needs no list of files
	if rank == Flush {
		return a.decideFlush(s, func() Shortage { return attempt(plenty) })
	}
	if s.missing() == 0 {
		return nil
	}
	replaced := a.Replaced()
	// await repeats the attempt until it succeeds, or the replaced files are down to rest. It returns false if the store is closing.
	await := func(rest uint64, timeout time.Duration) bool {
		for waited := time.Duration(0); replaced > rest && s.missing() > 0 && waited < timeout; waited += deletionPoll {
			select {
			case <-time.After(deletionPoll):
			case <-a.Closing:
				return false
			}
			replaced = a.Replaced()
			s = attempt(plenty)
		}
		return true
	}
	helps := replaced >= s.missing() || rank == Compaction // a compaction may need less than it asks for
	if helps && replaced > 0 {
		a.Unpin()
		if !await(0, deletionTimeout) {
			return &s
		}
	}
	if s.missing() > 0 {
		s = attempt(replaced)
	}
	if n := s.missing(); n > 0 && n <= replaced && rank > Optional && a.EndReaders != nil && a.EndReaders(rank, n) {
		if await(replaced-n, endedTimeout) && s.missing() > 0 {
			s = attempt(replaced)
		}
	}
	if s.missing() > 0 {
		return &s
	}
	return nil
}

// decideFlush uses the reserve until a flush fits, but only as long as that raises the free space. It does not if another program takes
// the space at once, or if root has filled the blocks that ext4 keeps for it. The next start would then lack the reserve.
func (a *Account) decideFlush(s Shortage, attempt func() Shortage) error {
	for n := uint64(1); s.missing() > 0; n = s.missing() { // the first piece is the smallest
		if a.UseReserve == nil || s.Free < a.reserveHelpsFrom.Load() || a.UseReserve(n) == 0 {
			return &s
		}
		before := s.Free
		s = attempt()
		if s.Free <= before {
			a.reserveHelpsFrom.Store(before + 1)
		}
	}
	a.reserveHelpsFrom.Store(0)
	return nil
}

// Reservation is the space that one job has yet to write. It must be released. Its fields are guarded by the Account's lock.
type Reservation struct {
	account       *Account
	rank          Rank
	minFree       uint64 // for MayWrite
	left, written uint64
}

// Open returns an empty Reservation.
func (a *Account) Open() *Reservation { return &Reservation{account: a} }

// othersLocked returns the reservations of other jobs that a job of the given rank has to respect.
func (r *Reservation) othersLocked(rank Rank) (sum uint64) {
	if rank < Compaction {
		rank = Optional
	}
	for _, n := range r.account.mu.reserved[rank:] {
		sum += n
	}
	if r.rank >= rank {
		sum -= r.left
	}
	return sum
}

func (r *Reservation) setLocked(rank Rank, n uint64) {
	r.account.mu.reserved[r.rank] -= r.left
	r.account.mu.reserved[rank] += n
	r.rank, r.left = rank, n
}

// admit decides whether n bytes fit. It passes the result of each attempt to seen, under the lock.
func (r *Reservation) admit(rank Rank, n uint64, seen func(disk, Shortage)) error {
	return r.account.decide(rank, func(d disk, borrowed uint64) Shortage {
		s := Shortage{Free: d.free, Others: r.othersLocked(rank), Need: n, MinFree: d.minFree(rank, borrowed)}
		seen(d, s)
		return s
	})
}

func (r *Reservation) takeLocked(rank Rank, d disk, s Shortage) {
	r.setLocked(rank, min(s.Need, s.room()))
	r.minFree = s.MinFree
	if rank < Urgent { // a few writes of clients must not undo a long job
		r.minFree = d.minFree(max(rank+1, Deferrable), 0)
	}
}

// Reserve sets the reservation to n bytes, or returns a *Shortage and leaves it as it is.
func (r *Reservation) Reserve(rank Rank, n uint64) error {
	return r.admit(rank, n, func(d disk, s Shortage) {
		if s.missing() == 0 {
			r.takeLocked(rank, d, s)
		}
	})
}

// ReserveUpTo is Reserve for a job that may need less than n bytes. If it returns a *Shortage, it has reserved what there is.
func (r *Reservation) ReserveUpTo(rank Rank, n uint64) error {
	return r.admit(rank, n, func(d disk, s Shortage) { r.takeLocked(rank, d, s) })
}

// MayWrite returns how many bytes the job can still write, and a *Shortage if that is less than n. A job may exceed its
// reservation by what no other job has reserved.
func (r *Reservation) MayWrite(n uint64) (room uint64, err error) {
	a := r.account
	a.mu.Lock()
	rank := r.rank
	a.mu.Unlock()
	err = a.decide(rank, func(d disk, _ uint64) Shortage {
		s := Shortage{Free: d.free, Others: r.othersLocked(Flush), Need: n, MinFree: r.minFree}
		if n > r.left {
			s.Others = r.othersLocked(rank)
		}
		room = s.room()
		return s
	})
	return room, err
}

// Left returns the bytes that are reserved and not yet written.
func (r *Reservation) Left() uint64 {
	r.account.mu.Lock()
	defer r.account.mu.Unlock()
	return r.left
}

// Wrote records that n bytes have gone to the disk.
func (r *Reservation) Wrote(n uint64) {
	a := r.account
	a.mu.Lock()
	defer a.mu.Unlock()
	r.setLocked(r.rank, r.left-min(r.left, n))
	if r.rank != Flush {
		r.written += n
		a.mu.written += n
	}
}

// Release ends the job. A second call does nothing.
func (r *Reservation) Release() {
	a := r.account
	a.mu.Lock()
	defer a.mu.Unlock()
	r.setLocked(r.rank, 0)
	a.mu.written -= r.written
	r.written = 0
}
