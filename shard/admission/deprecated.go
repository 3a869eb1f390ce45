package admission

import (
	"math"
	"time"
)

// writeRate is what SetLoad remembers.
type writeRate struct {
	perSecond float64
	writes    int64
	at        time.Duration
}

// SetLoad tells the Pacer how many foreground writes the store has seen since its start, and how many bytes its leaders have
// accepted and not yet committed. The Pacer skips its pauses up to 600 writes a second, and makes them in full from 2,000 on.
//
// Deprecated: Use SetShare, as nodes do. The rate of foreground writes does not show whether they are delayed.
func (p *Pacer) SetLoad(writes, uncommitted int64, now time.Duration) {
	const light, heavy, halfLife = 600, 2000, 250 * time.Millisecond
	p.room = window - uncommitted
	elapsed := now - p.load.at
	if elapsed < time.Millisecond {
		return
	}
	recent := float64(writes-p.load.writes) / elapsed.Seconds()
	kept := math.Exp2(-float64(elapsed) / float64(halfLife))
	p.load = writeRate{min(kept*p.load.perSecond+(1-kept)*recent, 2*heavy), writes, now}
	excess := min(max(p.load.perSecond-light, 0)/(heavy-light), 1)
	p.skipped = 1 - excess*excess
}
