package space

import "testing"

func TestThresholdsOfFreeSpaceFollowTheDiskWithinTheirBounds(t *testing.T) {
	const MiB = 1 << 20
	for _, c := range []struct {
		o             Limits
		total         uint64
		low, critical uint64
		reserve       int64
	}{
		{Limits{}, 0, 512 * MiB, 128 * MiB, 0},
		{Limits{}, 1 << 30, 512 * MiB, 128 * MiB, 1 << 30 / 100},
		{Limits{}, 100 << 30, 3 << 30, 3 << 28, 256 * MiB},
		{Limits{}, 10 << 40, 8 << 30, 2 << 30, 256 * MiB},
		{Limits{LowBytes: 1000, ReserveBytes: 7}, 1 << 40, 1000, 250, 7},
		{Limits{LowBytes: 1000, CriticalBytes: 900, ReserveBytes: -1}, 1 << 40, 1000, 900, 0},
		{Limits{CriticalBytes: 1 << 40}, 1 << 30, 512 * MiB, 512 * MiB, 1 << 30 / 100},
	} {
		low, critical := c.o.thresholds(c.total, 0)
		if r := c.o.reserveBytes(c.total); low != c.low && low-c.low > 1 || critical != c.critical || r != c.reserve {
			t.Errorf("%+v, %d bytes: low %d, critical %d, reserve %d, want %d, %d, %d",
				c.o, c.total, low, critical, r, c.low, c.critical, c.reserve)
		}
	}
}
