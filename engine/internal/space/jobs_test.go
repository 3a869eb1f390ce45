package space

import (
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/internal/freespace"
)

const usualLimit, repackID = 100, 7

// newJobs returns Jobs on a disk with 1 GiB free, where the tables of each compaction have so many values and are too deep.
func newJobs(valueBytes uint64) *Jobs {
	s := &Jobs{
		Account: &freespace.Account{
			Measure:  func() (free, low, critical uint64) { return 1 << 30, 4 << 20, 1 << 20 },
			Replaced: func() uint64 { return 0 },
		},
		State: lifecycle.New(nil), Copied: func() {}, RetryWait: time.Second,
		Repacks: func(i pebble.CompactionInfo) bool { return i.JobID == repackID },
		Inventory: func(map[uint64]bool) *lsm.Inventory {
			return &lsm.Inventory{Tables: []lsm.Table{{ValueBytes: valueBytes, BlobDepth: usualLimit + 1}}}
		},
	}
	s.State.MarkOpened()
	return s
}

func TestValuesThatDoNotFitCancelTheirCompactionAndLiftTheLimitForAWhile(t *testing.T) {
	for _, id := range []int{1, repackID} {
		synctest.Test(t, func(t *testing.T) {
			s := newJobs(2 << 30)
			attempt := func() (limit int, err error) {
				s.CompactionBegan(pebble.CompactionInfo{JobID: id})
				limit = s.depthLimit(usualLimit)
				s.FileCreated(id, "1.sst")
				if err = s.Charge("1.sst", 1); !errors.Is(s.MayCopyValues(), err) {
					t.Errorf("a write gets %v, but a blob file %v", err, s.MayCopyValues())
				}
				s.Ended(id, err)
				return limit, err
			}
			want := []int{usualLimit, noLimit}
			if id == repackID {
				want = []int{repackLimit, usualLimit, noLimit}
			}
			for range 2 {
				for _, want := range want {
					if limit, err := attempt(); limit != want || errors.Is(err, pebble.ErrCancelledCompaction) == (want == noLimit) {
						t.Errorf("job %d has the limit %d, want %d: %v", id, limit, want, err)
					}
				}
				time.Sleep(fullRetry)
			}
		})
	}
}

func TestOfTwoCompactionsThatStartTogetherOnlyTheRepackCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newJobs(1 << 20)
		s.CompactionBegan(pebble.CompactionInfo{JobID: 1})
		s.CompactionBegan(pebble.CompactionInfo{JobID: repackID})
		during := s.depthLimit(usualLimit)
		s.FileCreated(repackID, "2.sst")
		s.FileCreated(1, "1.sst")
		if after := s.depthLimit(usualLimit); during != repackLimit || after != usualLimit {
			t.Errorf("the limit is %d while the repack starts, and then %d", during, after)
		}
		if err := s.Charge("1.sst", 1); !errors.Is(err, pebble.ErrCancelledCompaction) {
			t.Errorf("the other compaction: %v", err)
		}
		if err := s.Charge("2.sst", 1); err != nil || s.Account.Reserved() != 1<<20-1 {
			t.Errorf("the repack has reserved %d bytes: %v", s.Account.Reserved(), err)
		}
		if err := s.Charge("2.sst", 1<<30); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("a write below the floor: %v", err)
		}
	})
}

func TestACompactionThatLacksSpaceFailsNoOther(t *testing.T) {
	s := newJobs(0)
	s.Awaited = func() bool { return false }
	s.retryAt.Store(int64(time.Hour))
	s.CompactionBegan(pebble.CompactionInfo{JobID: 1, Input: []pebble.LevelInfo{{Tables: []pebble.TableInfo{{Size: 2 << 30}}}}})
	s.FileCreated(1, "1.sst")
	if err := s.Charge("1.sst", 1); !errors.Is(err, syscall.ENOSPC) || s.MayCopyValues() != nil {
		t.Errorf("the refused compaction gets %v, and the blob file of another %v", err, s.MayCopyValues())
	}
}
