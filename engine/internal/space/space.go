package space

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
)

// Free space. Two thresholds on the bytes that are free on the store's file system tell the layers above when to refuse
// what grows the store, long before a write fails: a write of the log or the manifest that finds the disk full ends the
// process, since nothing can be said about what it left.
//
//	free >= low              SpaceOK
//	critical <= free < low   SpaceLow       writes that add bytes are refused, leaderships and moves go elsewhere
//	free < critical          SpaceCritical  only what frees space or is tiny may be written
//
// A level is left upwards only at an eighth above its threshold, so that it does not flap.
const (
	lowFraction   = 0.03
	minLowSpace   = 512 << 20
	maxLowSpace   = 8 << 30
	criticalOfLow = 4
	hysteresisOf  = 8
)

// SpaceLevel says how full the store's disk is.
type SpaceLevel uint8

// The levels, from enough to almost nothing.
const (
	SpaceOK SpaceLevel = iota
	SpaceLow
	SpaceCritical
)

// String returns ok, low or critical.
func (l SpaceLevel) String() string {
	switch l {
	case SpaceOK:
		return "ok"
	case SpaceLow:
		return "low"
	}
	return "critical"
}

// Monitor watches over the free space of the store's disk: it is what the last look has found. The probe goroutine looks each
// second.
type Monitor struct {
	cfg           Config
	mu            sync.Mutex // held over a look
	level         atomic.Uint32
	free          atomic.Uint64
	total         atomic.Uint64
	low, critical atomic.Uint64
	reserve       reserve
	retryAt       atomic.Int64 // now() from which on tables are created again whatever is free
}

// Limits are the sizes that a Monitor works with, in bytes. For the first three, zero selects the default.
type Limits struct {
	LowBytes, CriticalBytes int64
	ReserveBytes            int64 // negative: no reserve
	SegmentBytes            int
	MemTableBytes           int64
}

// Config is what a Monitor needs. All fields are required.
type Config struct {
	Limits
	Dir       storefs.Dir
	Disk      *storefs.FS // the file system below the guard
	State     *lifecycle.State
	Events    *eventlog.Log
	WAL       *wal.Log      // the reserve grows with it
	RetryWait time.Duration // between polls while the creation of tables is paused
}

// NewMonitor returns a Monitor that has not polled the disk yet.
func NewMonitor(cfg Config) *Monitor {
	s := &Monitor{cfg: cfg}
	s.reserve.cfg = &s.cfg
	return s
}

// Space returns the level of free space, the free bytes it is from, and the two thresholds in bytes. It is as of the
// last look at the disk, at most about a second ago, and never waits for the disk. If the file system does not tell
// (one in memory without SetFree), the level is SpaceOK and free is the largest number.
func (s *Monitor) Space() (level SpaceLevel, free, low, critical uint64) {
	return SpaceLevel(s.level.Load()), s.free.Load(), s.low.Load(), s.critical.Load()
}

// DiskCapacity returns the size of the store's file system in bytes, as of the last look at it; 0 if it does not tell.
func (s *Monitor) DiskCapacity() uint64 { return s.total.Load() }

// thresholds returns the free bytes below which space is low and critical, on a disk of total bytes, 0 if unknown.
func (l *Limits) thresholds(total uint64) (low, critical uint64) {
	low = min(max(uint64(lowFraction*float64(total)), minLowSpace), maxLowSpace)
	if l.LowBytes > 0 {
		low = uint64(l.LowBytes)
	}
	critical = low / criticalOfLow
	if l.CriticalBytes > 0 {
		critical = min(uint64(l.CriticalBytes), low)
	}
	return low, critical
}

// levelOf returns the level that free bytes mean after the level old.
func levelOf(old SpaceLevel, free, low, critical uint64) SpaceLevel {
	if old >= SpaceLow {
		low += low / hysteresisOf
	}
	if old == SpaceCritical {
		critical += critical / hysteresisOf
	}
	switch {
	case free < critical:
		return SpaceCritical
	case free < low:
		return SpaceLow
	}
	return SpaceOK
}

// Thresholds returns the free bytes below which space is low and critical on a disk of total bytes.
func (s *Monitor) Thresholds(total uint64) (low, critical uint64) { return s.cfg.thresholds(total) }

// Poll looks at the disk once.
func (s *Monitor) Poll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	free, total, known := storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path)
	low, critical := s.cfg.thresholds(total)
	old := SpaceLevel(s.level.Load())
	level := SpaceOK
	if known {
		level = levelOf(old, free, low, critical)
	}
	s.free.Store(free)
	if known {
		s.total.Store(total)
	}
	s.low.Store(low)
	s.critical.Store(critical)
	s.level.Store(uint32(level))
	if level != old {
		severity := slog.LevelWarn
		if level == SpaceOK {
			severity = slog.LevelInfo
		}
		s.cfg.Events.Log(severity, "level of free disk space has changed", slog.String("from", old.String()),
			slog.String("to", level.String()), slog.Uint64("free_bytes", free), slog.Uint64("low_bytes", low),
			slog.Uint64("critical_bytes", critical))
	}
	if known && level == SpaceOK && !s.cfg.State.Stopped() {
		s.reserve.grow(free, total, low)
	}
}

// IsLow looks at the disk, and reports whether less than the low threshold is free.
func (s *Monitor) IsLow() bool {
	free, total, _ := storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path)
	low, _ := s.cfg.thresholds(total)
	return free < low
}

// A flush or compaction that finds the disk full is started again by Pebble at once. So once a table could not be
// written, the next ones are not even created until one fits, or fullRetry has passed; Pebble has by then deleted what
// the failed job had written, which holding that job back would have kept on the full disk.
const (
	fullRetry = 30 * time.Second
)

// TableFull notes that a table could not be written if err says that the disk is full.
func (s *Monitor) TableFull(err error) {
	if vfs.IsNoSpaceError(err) {
		s.retryAt.Store(int64(s.cfg.State.Now() + fullRetry))
	}
}

// Wait holds the creation of a table back. Open does not wait: it refuses.
func (s *Monitor) Wait() {
	for int64(s.cfg.State.Now()) < s.retryAt.Load() && !s.cfg.State.Opening() {
		wait := time.NewTimer(s.cfg.RetryWait)
		select {
		case <-wait.C:
		case <-s.cfg.State.Closing():
			wait.Stop()
			return
		case <-s.cfg.State.Failed():
			wait.Stop()
			return
		}
		if free, _, known := storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path); !known || free >= uint64(s.cfg.MemTableBytes) {
			s.retryAt.Store(0)
		}
	}
}
