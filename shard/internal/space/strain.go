package space

import (
	"sync/atomic"
	"time"
)

// strainFor is for how many seconds a leader counts on followers with full disks after it last saw that it needs them.
const strainFor = 2

// Strain records that a shard can commit only with the help of full disks, although the stores of its other followers respond and
// have room. That happens if a replica there has stopped: it cannot be replaced before something is committed. Strain is safe for
// concurrent use.
type Strain struct {
	at atomic.Uint32 // the second of the last Note, plus 1
}

// Note records that the shard needs the full disks now.
func (s *Strain) Note(now time.Duration) { s.at.Store(uint32(now/time.Second) + 1) }

// Noted reports whether Note was ever called. If not, a caller need not read its clock for Holds.
func (s *Strain) Noted() bool { return s.at.Load() != 0 }

// Holds reports whether the shard has needed the full disks lately.
func (s *Strain) Holds(now time.Duration) bool {
	at := s.at.Load()
	return at != 0 && uint32(now/time.Second)+1-at <= strainFor
}

// Stall measures for how long a leader has been unable to commit its entries.
type Stall struct {
	commit uint64
	Ticks  int // for which that has been the commit index
}

// After returns the Stall after some more ticks, at the end of which the leader has the given commit index and last index.
func (s Stall) After(ticks int, commit, last uint64) Stall {
	if s.commit != commit || commit == last {
		return Stall{commit: commit}
	}
	s.Ticks += ticks
	return s
}
