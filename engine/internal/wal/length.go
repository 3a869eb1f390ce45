package wal

import (
	"slices"
	"time"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// The length of the log follows the load. A follower truncates an entry one to two election timeouts after it has applied the
// entry. If the log were shorter than that, checkpoints would spill every entry, and each value would be written to tables twice.
// So the log keeps the segments of the last keptTime, within bounds. With thousands of Raft logs it keeps more, because each of them
// collects a few entries before a truncation is worth its cost. It also has room for the rows of a memtable that has grown.
const (
	// keptSegments is the least number of complete segments that keep their Raft entries.
	keptSegments = 6
	// MostKeptSegments is the largest such number. With segments of 16 MiB it is enough for about 500 MiB/s.
	MostKeptSegments = 16 * keptSegments
	// keptTime is how long a segment keeps its Raft entries after it is complete.
	keptTime = 3 * time.Second
	// keptPerLog is how many bytes of segments are kept for each Raft log that has recent entries. A log is truncated from 8 KiB on,
	// and some logs take several times longer than the average to reach that size.
	keptPerLog = 32 << 10
	// longestKeptTime is how long keptPerLog and Config.SpareBytes can keep a segment, so that the log of an idle store becomes short.
	longestKeptTime = 40 * time.Second
	// diskPerKept is how many times larger than the kept segments the disk must be, if more than keptSegments are kept.
	diskPerKept = 100
	// freePerKept is the same for the free space. The reserve takes twice as much again.
	freePerKept = 64

	// flushSegments is how many further segments may wait for a memtable of the least size to fill.
	flushSegments = 6
	// ForcedSegments is the length from which a checkpoint flushes the memtable instead of waiting for it to fill, and MaxSegments
	// the length at which commits wait for a checkpoint. Both apply to a small store under moderate load; see length.
	ForcedSegments = keptSegments + flushSegments
	MaxSegments    = keptSegments + 3*flushSegments
)

// length has the current limits of the log, in segments.
type length struct {
	kept   uint32 // see keptSegments
	forced uint32 // see ForcedSegments
	most   uint32 // see MaxSegments
}

// lengthFor returns the limits of a log that keeps so many segments, beside a memtable of so many bytes.
func (c *Config) lengthFor(kept int, memTableBytes int64) length {
	flush := flushSegments * memTableBytes / c.MemTableBytes
	return length{kept: uint32(kept), forced: uint32(int64(kept) + flush), most: uint32(int64(kept) + 3*flush)}
}

// mostKept returns how many segments may keep their entries on this disk.
func (c *Config) mostKept() int {
	if c.MostKept > 0 {
		return c.MostKept
	}
	_, total, _ := storefs.Usage(c.Disk, c.Dir.Path)
	return int(min(max(total/diskPerKept/uint64(c.SegmentBytes), keptSegments), MostKeptSegments))
}

// LongestSegments returns the most segments that the log can ever have beside a memtable of so many bytes.
func (w *Log) LongestSegments(memTableBytes int64) int {
	return int(w.cfg.lengthFor(w.cfg.mostKept(), memTableBytes).most)
}

// noteCompleteLocked records that a segment has become complete.
func (w *Log) noteCompleteLocked() {
	if len(w.mu.completed) == MostKeptSegments {
		w.mu.completed = slices.Delete(w.mu.completed, 0, 1)
	}
	w.mu.completed = append(w.mu.completed, w.cfg.State.Now())
}

// completedWithinLocked returns the number of segments that have become complete within the last d.
func (w *Log) completedWithinLocked(d time.Duration) int {
	older, _ := slices.BinarySearch(w.mu.completed, w.cfg.State.Now()-d)
	return len(w.mu.completed) - older
}

// adaptLength sets the limits for the recent load and a memtable of so many bytes, and returns them.
func (w *Log) adaptLength(memTableBytes int64, spaceIsLow bool) length {
	mostKept := keptSegments
	if !spaceIsLow {
		free, _, _ := storefs.Usage(w.cfg.Disk, w.cfg.Dir.Path)
		mostKept = int(min(uint64(w.cfg.mostKept()), max(free/freePerKept/uint64(w.cfg.SegmentBytes), keptSegments)))
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	byLogs := min(max(len(w.mu.logs)*keptPerLog, w.cfg.SpareBytes)/w.cfg.SegmentBytes, w.completedWithinLocked(longestKeptTime))
	l := w.cfg.lengthFor(min(max(w.completedWithinLocked(keptTime), byLogs, keptSegments), mostKept), memTableBytes)
	w.mu.wanted = l.most
	w.moveLimitLocked()
	return l
}

// moveLimitLocked moves the length at which commits wait towards the wanted one. It falls only as the log becomes shorter, or
// commits would wait for the checkpoint that shortens the log.
func (w *Log) moveLimitLocked() {
	w.mu.most = max(w.mu.wanted, min(w.mu.most, w.mu.open.pos.Segment()-w.mu.first+2*flushSegments))
	w.checkRoomLocked()
}
