// Package space monitors the free space on the store's disk, and keeps a reserve file so that the store can run and start on a full disk.
// It only reports the level of free space; the layers above decide which writes to reject.
package space

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/wal"
	"github.com/shardd/shardd/internal/freespace"
)

// SpaceLevel says how full the store's disk is, by the rule of package freespace. The layers above reject growth long before a write
// fails, because a store that cannot write its log serves nothing.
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

// Monitor holds the result of the latest poll of the disk. The engine calls Poll once a second. That is too rare for a
// fast load, so the write-ahead log also has the disk measured for each segment (IsLow).
type Monitor struct {
	cfg           Config
	mu            sync.Mutex // held during a poll
	measuring     sync.Mutex // taken after mu; never held while the reserve grows
	changed       chan struct{}
	level         atomic.Uint32
	byteLevel     SpaceLevel // without the other causes; guarded by measuring
	free          atomic.Uint64
	total         atomic.Uint64
	low, critical atomic.Uint64
	inodes        atomic.Pointer[inodes]
	overQuota     atomic.Bool
	reserve       reserve
	retryAt       atomic.Int64 // on the engine's clock: when to create tables again, regardless of free space

	reserveLines, waitLines eventlog.Limiter
}

// Limits are the sizes that a Monitor works with, in bytes. For the first three, zero selects the default.
type Limits struct {
	LowBytes, CriticalBytes         int64
	ReserveBytes                    int64 // negative: no reserve
	SegmentBytes                    int
	MemTableBytes, MaxMemTableBytes int64
}

// Config is what a Monitor needs. All fields are required.
type Config struct {
	Limits
	Dir       storefs.Dir
	TempDir   string      // a start deletes it
	Disk      *storefs.FS // the file system below the guard
	State     *lifecycle.State
	Events    *eventlog.Log
	WAL       *wal.Log // the reserve grows with it
	Needs     func() freespace.Needs
	RetryWait time.Duration // between polls while the creation of tables is paused
}

// NewMonitor returns a Monitor that has not polled the disk yet.
func NewMonitor(cfg Config) *Monitor {
	s := &Monitor{cfg: cfg, changed: make(chan struct{}, 1)}
	s.reserve.cfg = &s.cfg
	s.inodes.Store(&inodes{})
	return s
}

// Space returns the level, the free bytes and the two thresholds, as of the latest poll.
func (s *Monitor) Space() (level SpaceLevel, free, low, critical uint64) {
	return SpaceLevel(s.level.Load()), s.free.Load(), s.low.Load(), s.critical.Load()
}

// DiskCapacity returns the size of the store's file system in bytes, as of the latest poll, or 0 if it is unknown.
func (s *Monitor) DiskCapacity() uint64 { return s.total.Load() }

// Changed returns a channel, for one reader, that is signalled when the level changes.
func (s *Monitor) Changed() <-chan struct{} { return s.changed }

// Describe compares the free space of the latest poll with the thresholds, and names their settings. If the disk is full in
// another way, it begins with that.
func (s *Monitor) Describe() string {
	level, free, low, critical := s.Space()
	text := fmt.Sprintf("%d MiB are free, disk-low is %d MiB and disk-critical is %d MiB", free>>20, wal.WholeMiB(low), wal.WholeMiB(critical))
	if other := s.describeOther(); other != "" {
		return other + "; " + text
	}
	if level != SpaceOK {
		text += fmt.Sprintf("; writes resume at %d MiB", wal.WholeMiB(freespace.Recovery(low)))
	}
	return text
}

// levelOf returns the level that free bytes mean after the level old.
func levelOf(old SpaceLevel, free, low, critical uint64) SpaceLevel {
	if old >= SpaceLow {
		low = freespace.Recovery(low)
	}
	if old == SpaceCritical {
		critical = freespace.Recovery(critical)
	}
	switch {
	case free < critical:
		return SpaceCritical
	case free < low:
		return SpaceLow
	}
	return SpaceOK
}

// Thresholds returns the free bytes below which space is low and critical.
func (s *Monitor) Thresholds() (low, critical uint64) {
	return s.cfg.Needs().Thresholds(uint64(s.cfg.LowBytes), uint64(s.cfg.CriticalBytes))
}

// Poll reads the free space, updates the level and grows the reserve.
func (s *Monitor) Poll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.retryQuota()
	known := s.measure()
	if level, free, low, _ := s.Space(); known && level == SpaceOK && !s.cfg.State.Stopped() {
		s.reserve.grow(free, s.total.Load(), freespace.Recovery(low))
	}
}

// measure reads the free space and updates the level. It reports whether the file system tells its usage.
func (s *Monitor) measure() bool {
	s.measuring.Lock()
	defer s.measuring.Unlock()
	free, total, known := storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path)
	low, critical := s.Thresholds()
	old := SpaceLevel(s.level.Load())
	s.byteLevel = levelOf(s.byteLevel, free, low, critical) // unknown space is plenty
	level := max(s.byteLevel, s.measureOthers())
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
		attrs := []slog.Attr{
			slog.String("from", old.String()), slog.String("to", level.String()),
			slog.Uint64("free_bytes", free), slog.Uint64("low_bytes", low), slog.Uint64("critical_bytes", critical),
		}
		if other := s.describeOther(); other != "" {
			attrs = append(attrs, slog.String("reason", other))
		}
		s.cfg.Events.Log(severity, "level of free disk space has changed", attrs...)
		select {
		case s.changed <- struct{}{}:
		default:
		}
	}
	return known
}

// IsLow measures the disk, and reports whether space is low or nearly so. The log then gives up the files that it can do without,
// before writes are rejected because of them.
func (s *Monitor) IsLow() bool {
	s.measure()
	return s.free.Load() < freespace.Recovery(s.low.Load())
}

// Pebble immediately retries a flush or compaction that finds the disk full. So after a failed write of a table, the creation of
// tables is paused until a table fits or fullRetry has passed. The failed job itself is not delayed, so that Pebble deletes its
// output.
const (
	fullRetry = 30 * time.Second
)

// TableFull notes that a table could not be written if err says that the disk is full.
func (s *Monitor) TableFull(err error) {
	if storeerr.IsNoSpace(err) {
		s.noteQuota(err)
		s.retryAt.Store(int64(s.cfg.State.Now() + fullRetry))
	}
}

// Wait blocks while the creation of tables is paused. It never blocks during Open, which fails on a full disk instead.
// A store that has failed pauses only once for each table. Pebble goes on until it is closed, and repeats a failed flush at once.
func (s *Monitor) Wait() {
	for int64(s.cfg.State.Now()) < s.retryAt.Load() && !s.cfg.State.Opening() {
		select {
		case <-time.After(s.cfg.RetryWait):
		case <-s.cfg.State.Closing():
			return
		}
		if free, _, known := storefs.Usage(s.cfg.Disk, s.cfg.Dir.Path); !known || free >= uint64(s.cfg.MemTableBytes) {
			s.retryAt.Store(0)
		}
		if s.cfg.State.Stopped() {
			return
		}
	}
}
