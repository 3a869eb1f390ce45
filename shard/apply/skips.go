package apply

import "slices"

// maxSkips bounds the skips that a machine remembers. The first ones after a start are those that matter. There is more than
// one because the machine may first apply entries that earlier leaders have left in its log.
const maxSkips = 4

// Skips lists ranges of timestamps that a shard never had, because the first write of a term jumped over them.
//
// A cluster that was rebuilt, or started from old copies of its disks, skips the timestamps of the writes that it has lost. A
// reader that holds such a timestamp has therefore seen a different history (N7). A Skips is immutable, and nil is empty.
type Skips struct{ ranges []skip }

// skip is the gap between two timestamps that the shard has had.
type skip struct{ after, before uint64 }

// Find reports whether a timestamp was skipped, and returns the last timestamp below it that the shard has had.
func (s *Skips) Find(timestamp uint64) (below uint64, skipped bool) {
	if s != nil {
		for _, r := range s.ranges {
			if r.after < timestamp && timestamp < r.before {
				return r.after, true
			}
		}
	}
	return 0, false
}

// Skips returns what the machine has skipped since it was made. Like Removed, it is no part of the state.
func (m *Machine) Skips() *Skips { return m.skips }

// noteSkip records that the first write of a term takes the shard's timestamp to next.
func (m *Machine) noteSkip(next uint64) {
	var known []skip
	if m.skips != nil {
		known = m.skips.ranges
	}
	if len(known) < maxSkips && next > m.state.Timestamp+1 {
		m.skips = &Skips{append(slices.Clip(known), skip{m.state.Timestamp, next})}
	}
}
