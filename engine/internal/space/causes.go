package space

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/freespace"
)

// A disk with free bytes can still be full. Each cause has its own level, and the worst one counts.
//
// Inodes are measured like bytes. The quota of a directory shows in the free bytes on most file systems, but that of a user or a
// group does not. The store learns of it from the first write that fails. Space then counts as critical until a trial shows that the
// quota leaves what writes need.
const (
	// mostLowInodes covers the files of the flushes and compactions that follow the last accepted write.
	mostLowInodes = 1024
	// inodesPerLow keeps a file system with few inodes usable.
	inodesPerLow         = 16
	lowPerCriticalInodes = 4
)

// inodes is the latest measurement of the free inodes.
type inodes struct {
	level     SpaceLevel
	free, low uint64
	counted   bool // some were free once; a file system that always reports none does not count them
}

func (i inodes) next(free, total uint64) inodes {
	i.free, i.counted = free, i.counted || free > 0
	i.low = max(min(mostLowInodes, total/inodesPerLow), lowPerCriticalInodes) // so none at all is always critical
	if i.counted {
		i.level = levelOf(i.level, free, i.low, i.low/lowPerCriticalInodes)
	}
	return i
}

// measureOthers returns the level of all causes but the bytes. The caller holds s.measuring.
func (s *Monitor) measureOthers() SpaceLevel {
	now := s.inodes.Load().next(storefs.Inodes(s.cfg.Disk, s.cfg.Dir.Path))
	s.inodes.Store(&now)
	if s.overQuota.Load() {
		return SpaceCritical
	}
	return now.level
}

func (s *Monitor) noteQuota(err error) {
	if errors.Is(err, syscall.EDQUOT) {
		s.overQuota.Store(true)
	}
}

// retryQuota finds out whether a quota that was used up leaves enough space again. The trial never makes the disk itself low.
func (s *Monitor) retryQuota() {
	if !s.overQuota.Load() || s.cfg.State.Stopped() {
		return
	}
	_, free, low, _ := s.Space()
	enough := freespace.Recovery(low)
	path := s.cfg.Dir.PathJoin(s.cfg.TempDir, "quota")
	err := storefs.TryToTake(s.cfg.Disk, path, int64(min(enough, max(free, enough+1)-enough)))
	s.overQuota.Store(storeerr.IsNoSpace(err))
}

// describeOther names a cause other than the bytes, with its remedy. It returns "" if there is none.
func (s *Monitor) describeOther() string {
	if s.overQuota.Load() {
		return fmt.Sprintf("a disk quota is used up, and must be raised until it leaves %d MiB",
			wal.WholeMiB(freespace.Recovery(s.low.Load())))
	}
	if i := s.inodes.Load(); i.level != SpaceOK {
		return fmt.Sprintf("the file system has only %d free inodes, so other files on it must be deleted until it has %d",
			i.free, freespace.Recovery(i.low))
	}
	return ""
}

// Usable measures the disk for the account of free space. A disk that is full in another way counts as low, whatever bytes it has.
// The jobs that can wait then do so, and those that make room go on.
func (s *Monitor) Usable() (free, low, critical uint64) {
	free, _, _ = storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path)
	low, critical = s.Thresholds()
	if s.overQuota.Load() || s.inodes.Load().level != SpaceOK {
		free = min(free, low)
	}
	return free, low, critical
}
