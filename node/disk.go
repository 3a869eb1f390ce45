package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/shard"
)

// spaceLoop tells the store how full the disk is and records disk stalls, until ctx ends.
func (m *member) spaceLoop(ctx context.Context) {
	every := min(time.Second, m.n.cfg.Settings.ReportInterval) // the engine measures the free space once a second
	for ctx.Err() == nil {
		level, free, _, critical := m.n.eng.Space() // the engine logs each change of the level
		m.store.SetSpace(level, spareBytes(free, critical))
		ok, detail := shard.SyncHealthy(m.n.eng)
		m.diskStalls.record(ok, detail, m.clock.Boot())
		select {
		case <-time.After(clock.UntilAligned(every)):
		case <-m.n.eng.SpaceChanged():
		case <-ctx.Done():
		}
	}
}

// spareBytes returns how many bytes of Raft entries a store may still accept when it is short of space. The entries must leave half
// of the critical reserve. Each entry takes several times its size until a compaction: in the write-ahead log, in a table as a Raft
// entry, and in a table as data.
func spareBytes(free, critical uint64) int64 {
	const copies = 4
	if free <= critical/2 {
		return 0
	}
	return int64((free - critical/2) / copies)
}

// spaceLevel returns how much room the disk has.
func (n *Node) spaceLevel() engine.SpaceLevel {
	level, _, _, _ := n.eng.Space()
	return level
}

// corrupt stops the replicas that have keys in a damaged file. The engine calls it with the key range of the file.
func (n *Node) corrupt(lo, hi []byte) {
	m := n.member.Load()
	if m == nil {
		return // quarantineKnown handles the file when the member starts
	}
	if lo == nil && hi == nil {
		m.log.Error("damaged file with an unknown key range: each replica that reads the file will stop")
		return
	}
	stopped := m.store.QuarantineRange(lo, hi, fmt.Sprintf("a file with keys from %x to %x is damaged", lo, hi))
	m.log.Error("damaged file", "lo", fmt.Sprintf("%x", lo), "hi", fmt.Sprintf("%x", hi), "replicas_stopped", stopped)
}

// quarantineKnown calls corrupt for the damaged files that the engine found before the member existed.
func (m *member) quarantineKnown() {
	for _, f := range m.n.eng.CorruptFiles() {
		if f.Hi != nil {
			m.n.corrupt(f.Lo, f.Hi)
		}
	}
}

// diskStalls remembers the last stall of the disk. A disk that stalls intermittently counts as slow the whole time, so that
// leaderships do not move back and forth.
type diskStalls struct {
	mu   sync.Mutex
	last time.Duration // the last stall, on the boot clock; 0: none
	text string
}

// slowFor is how long a disk counts as slow after a stall.
const slowFor = time.Minute

func (s *diskStalls) record(ok bool, detail string, now time.Duration) {
	if ok {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last, s.text = now, detail
}

// recent describes the last stall if it is recent, and otherwise returns "".
func (s *diskStalls) recent(now time.Duration) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.last == 0 || now-s.last > slowFor {
		return ""
	}
	return fmt.Sprintf("the disk has stalled within the last %s: %s", slowFor, s.text)
}
