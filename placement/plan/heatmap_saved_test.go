package plan

import (
	"encoding/hex"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"
)

// heatStore stands for the records in the meta shard.
type heatStore map[uint16][]byte

// record observes a view for a time from a boot clock's zero, and stores each column.
func (s heatStore) record(h *HotHistory, v *ClusterView, epoch time.Time, length time.Duration) {
	for now := 15 * time.Second; now <= length; now += 15 * time.Second {
		h.Observe(v, now)
		if records, saved := h.Unsaved(epoch, 32); len(records) > 0 {
			for _, r := range records {
				s[r.Slot] = r.Value
			}
			saved()
		}
	}
}

func (s heatStore) restore(epoch time.Time) *HotHistory {
	h := &HotHistory{}
	h.Restore(slices.Collect(maps.Values(s)), epoch, 0)
	return h
}

func TestHotHistoryContinuesInAnotherProcess(t *testing.T) {
	const length, outage = 5*time.Hour + 10*time.Minute, 6 * time.Hour
	v, epoch := viewWithLoad(4, func(i int) uint32 { return uint32(10 * i) }), time.Unix(1e9, 0)
	store, first := heatStore{}, &HotHistory{}
	store.record(first, v, epoch, length)
	if want := 120 + 120 + 10; len(store) != want {
		t.Errorf("%d records, want %d", len(store), want)
	}
	next := store.restore(epoch.Add(length))
	for _, back := range []time.Duration{15 * time.Minute, time.Hour, 168 * time.Hour} {
		want, got := first.Map(length, back, 60, 8, "requests"), next.Map(0, back, 60, 8, "requests")
		if len(want.Cells) == 0 || !reflect.DeepEqual(got.Cells, want.Cells) || !slices.Equal(got.Bounds, want.Bounds) {
			t.Errorf("%s back: %v, want %v", back, got, want)
		}
	}

	// The hours of an outage stay unknown, also in the coarsest layer.
	epoch = epoch.Add(length + outage)
	store.record(store.restore(epoch), v, epoch, 5*time.Hour)
	m := store.restore(epoch.Add(5*time.Hour)).Map(0, 16*time.Hour, 16, 1, "requests")
	for hour := range m.Times {
		if isKnown := total(m, hour) > 59; isKnown != (hour < 5 || hour >= 11) {
			t.Errorf("hour %d of %v", hour, m.Cells)
		}
	}
}

func TestAnIdleHotHistoryStoresNothing(t *testing.T) {
	store := heatStore{}
	store.record(&HotHistory{}, viewWithLoad(4, func(int) uint32 { return 0 }), time.Unix(1e9, 0), time.Hour)
	if len(store) > 0 {
		t.Errorf("%d records", len(store))
	}
}

func TestHotRecordsKeepTheirFormatAndBadOnesAreLeftOut(t *testing.T) {
	const golden = "010107d00fa01f010102" + "3f8000004000000040400000" + "0103"
	epoch := time.UnixMilli(0)
	c := &hotColumn{layer: 1, number: 7, begin: time.Second, end: 2 * time.Second, bounds: []string{"\x02", "\x03"}, loads: []hotLoad{{1, 2, 3}}, saved: true}
	value := c.encode(epoch)
	if got, ok := decodeHotColumn(value, epoch); hex.EncodeToString(value) != golden || !ok || !reflect.DeepEqual(got, c) {
		t.Errorf("%x is decoded as %+v", value, got)
	}
	for n := range value {
		if _, ok := decodeHotColumn(value[:n], epoch); ok {
			t.Errorf("the first %d bytes are decoded", n)
		}
	}
	if h := (heatStore{0: value}).restore(epoch.Add(-time.Hour)); h.bytes() > 0 {
		t.Error("a column from the future is restored")
	}
}
