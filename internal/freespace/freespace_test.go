package freespace

import "testing"

func TestThresholdsFollowWhatTheStoreNeeds(t *testing.T) {
	const mib, gib = 1 << 20, 1 << 30
	for _, c := range []struct {
		name                  string
		needs                 Needs
		setLow, setCritical   uint64
		critical, low, margin uint64
	}{
		{"small memtables", Needs{MemTable: 8 * mib}, 0, 0, 32 * mib, 128 * mib, 256 * mib},
		{"an empty store", Needs{MemTable: 32 * mib}, 0, 0, 64 * mib, 256 * mib, 512 * mib},
		{"128 GiB of rows", Needs{128 * gib, 32 * mib, gib}, 0, 0, gib, 4 * gib, 8 * gib},
		{"large tables", Needs{1024 * gib, gib, 22 * gib}, 0, 0, 2 * gib, 24 * gib, 32 * gib},
		{"disk-low", Needs{1024 * gib, gib, 22 * gib}, 4 * gib, 0, gib, 4 * gib, 8 * gib},
		{"a huge disk-low", Needs{}, 80 * gib, 0, 20 * gib, 80 * gib, 90 * gib},
		{"disk-critical", Needs{MemTable: 32 * mib}, 0, 1024 * mib, 1024 * mib, 1216 * mib, 2432 * mib},
		{"both settings", Needs{MemTable: 32 * mib}, 64 * mib, 24 * mib, 24 * mib, 64 * mib, 128 * mib},
	} {
		low, critical := c.needs.Thresholds(c.setLow, c.setCritical)
		if critical != c.critical || low != c.low || Margin(low) != c.margin {
			t.Errorf("%s: critical is %d MiB, low %d MiB and the margin %d MiB", c.name, critical/mib, low/mib, Margin(low)/mib)
		}
	}
}
