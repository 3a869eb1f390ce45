package feed

import (
	"encoding/binary"
	"hash/crc32"
	"math"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/test/seeds"
)

func TestAMapEqualsAnArray(t *testing.T) {
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		var want [16]int
		key := func(i int) string { return string([]byte{byte(i)}) }
		m := Map[int]{{Start: key(0), End: key(len(want))}}
		for range 20 {
			lo, hi, n := rapid.IntRange(0, 16).Draw(t, "lo"), rapid.IntRange(0, 16).Draw(t, "hi"), rapid.IntRange(1, 2).Draw(t, "n")
			m.Update(key(lo), key(hi), func(v int) int { return (v + n) % 3 })
			for i := range want {
				if lo <= i && i < hi {
					want[i] = (want[i] + n) % 3
				}
				if m.At([]byte{byte(i)}).Value != want[i] {
					t.Fatalf("%v, want %v", m, want)
				}
			}
			if len(m) != len(slices.Compact(slices.Clone(want[:]))) || lo < hi && !m.Within(key(lo), key(hi)).Tiles(key(lo), key(hi)) {
				t.Fatalf("%v has other pieces than %v", m, want)
			}
		}
	})
}

func TestCollapseKeepsTheLastChangeOfEachKeyAndVersion(t *testing.T) {
	event := func(kind Kind, key, value string, version uint64) Event {
		return Event{Kind: kind, Key: []byte(key), Value: []byte(value), Version: version}
	}
	all := []Event{
		event(Put, "a", "1", 1), event(Put, "b", "1", 1),
		event(Put, "a", "2", 2), event(Delete, "b", "", 2), event(DeleteRange, "a", "c", 2), event(Put, "b", "2", 2), event(Put, "a", "3", 2),
		event(Put, "a", "4", 3), event(Delete, "a", "", 3),
	}
	if got, want := Collapse(slices.Clone(all)), slices.Concat(all[:2], all[4:7], all[8:]); !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, want %+v", got, want)
	}
}

func samples() (*Event, Cursor) {
	return &Event{Kind: Put, Key: []byte("key"), Value: []byte("value"), Version: 300, Timestamp: 302, Expiry: 900},
		Cursor{Cluster: base.ClusterID{1}, Positions: Map[Position]{
			{"a", "b", Position{Phase: Following, Timestamp: 302, Mark: 299, Epoch: 4}},
			{"b", "c", Position{Phase: NeedsStart, Mark: math.MaxUint64}},
		}}
}

func TestEncodingsStayAndRefuseTheirPrefixes(t *testing.T) {
	event, cursor := samples()
	packed, text := event.Append(nil), cursor.String()
	var f golden.File
	f.Add("event", packed)
	f.Add("cursor", cursor.Encode())
	f.Check(t, "feed.golden")
	for n := range len(packed) + 1 {
		got := new(Event)
		if _, err := got.Decode(packed[:n]); (err == nil) != (n == len(packed)) || err == nil && !reflect.DeepEqual(got, event) {
			t.Errorf("%d bytes: %+v, %v", n, got, err)
		}
	}
	for n := range len(text) + 1 {
		if got, err := ParseCursor(text[:n] + "\r\n"); (err == nil) != (n == len(text)) || err == nil && !reflect.DeepEqual(got, cursor) {
			t.Errorf("%d letters: %+v, %v", n, got, err)
		}
	}
}

func TestAStoredCursorMayHaveItsOriginInOnlySomePositions(t *testing.T) {
	_, want := samples()
	want.Origin = math.MaxUint32
	old := Cursor{Cluster: want.Cluster, Positions: slices.Clone(want.Positions)}
	old.Positions[1].Value.Epoch |= uint64(want.Origin) << originShift
	for _, c := range []Cursor{want, old} {
		if got, err := DecodeCursor(c.Encode()); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%+v becomes %+v, %v", c, got, err)
		}
	}
}

func FuzzDecode(f *testing.F) {
	event, cursor := samples()
	f.Add(event.Append(nil))
	f.Add(cursor.Encode()[:len(cursor.Encode())-crc32.Size])
	f.Fuzz(func(t *testing.T, b []byte) {
		var e, again Event
		if _, err := e.Decode(b); err == nil {
			if _, err := again.Decode(e.Append(nil)); err != nil || !reflect.DeepEqual(again, e) || e.Size() != len(e.Append(nil)) {
				t.Fatalf("%+v of %d bytes becomes %+v, %v", e, e.Size(), again, err)
			}
		}
		if c, err := DecodeCursor(binary.BigEndian.AppendUint32(slices.Clip(b), crc32.ChecksumIEEE(b))); err == nil {
			if again, err := DecodeCursor(c.Encode()); err != nil || !reflect.DeepEqual(again, c) {
				t.Fatalf("%+v becomes %+v, %v", c, again, err)
			}
		}
	})
}
