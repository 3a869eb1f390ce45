package space

import (
	"testing"

	"github.com/shardd/shardd/engine/internal/wal"
)

func TestTheReserveFollowsTheLogAndTheStore(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		setting  int64
		store    uint64
		segments int
		want     int64
	}{
		{0, 0, 1, 64*mib + wal.StartBytes},
		{0, 0, 12, 416*mib + wal.StartBytes},
		{0, 10_000 * mib, 1, 100 * mib},
		{0, 1 << 40, 1, 256 * mib},
		{7, 1 << 40, 12, 7},
		{-1, 1 << 40, 12, 0},
	} {
		l := Limits{ReserveBytes: c.setting, SegmentBytes: 16 * mib}
		if got := l.reserveFor(c.store, c.segments); got != c.want {
			t.Errorf("%+v: the reserve has %d bytes", c, got)
		}
	}
}
