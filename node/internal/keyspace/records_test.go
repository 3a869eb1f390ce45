package keyspace

import (
	"bytes"
	"encoding/hex"
	"reflect"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
)

var (
	sampleHead = head{
		state: Active, birth: 2, recovery: 3, revision: 4, origin: 1, compacted: -1, pruned: position{5, 6}, swept: position{7, 8},
		bytes: 9, quota: 10, historyAge: 11, sequencer: 12, term: 13, leaseClock: 14, large: largeChange{decided: true, next: 15},
	}
	sampleChange = change{
		entry:  entry{key: []byte("k\x00"), value: []byte("v"), loaded: true, meta: meta{position{9, 1}, 7, 2, -3, 1, true}},
		prevAt: position{7, 2}, prevSize: 4, prevLease: 5, unix: 6,
	}
)

// Backups hold these bytes, so they may change only together with layoutVersion.
func TestTheLayoutIsStable(t *testing.T) {
	r, c := newRows(nil, "a", 0xbeef), &sampleChange
	if want := base.UserKey([]byte("_etcd/a/0000beef/")); !bytes.Equal(r.prefix, want) {
		t.Errorf("the prefix is %q, want %q", r.prefix, want)
	}
	r.prefix = nil
	for _, row := range []struct {
		name string
		got  []byte
		want string
	}{
		{"head", sampleHead.encode(), "020204060802010a0c0e10121416181a1c00021e"},
		{"meta", c.meta.append(nil), "12020404050202"},
		{"change", c.append(nil), "120204040502020e04080a0c006b00"},
		{"lease", leaseRow{ttl: 1, ends: 2 * time.Nanosecond}.encode(), "0204"},
		{"attachment key", r.attachmentKey(1, c.key), "6100000000000000016b00"},
		{"current key", r.currentKey(c.key), "636b00"},
		{"lease key", r.leaseKey(1), "6c0000000000000001"},
		{"version key", r.versionKey(c.key, c.at), "766b00ff0001000000000000000900000001"},
		{"chunk key", r.chunkKey(c.at, 1), "7700000000000000090000000101"},
		{"change key", r.changeKey(c.at), "78000000000000000900000001"},
	} {
		if got := hex.EncodeToString(row.got); got != row.want {
			t.Errorf("%s: got %s, want %s", row.name, got, row.want)
		}
	}
}

func TestRecordsSurviveARoundTrip(t *testing.T) {
	if h, err := decodeHead(sampleHead.encode(), 0); err != nil || h != sampleHead {
		t.Errorf("head: %+v, %v", h, err)
	}
	changes := []*change{&sampleChange, &sampleChange}
	if got, err := decodeChanges(encodeChanges(changes)); err != nil || !reflect.DeepEqual(got, changes) {
		t.Errorf("changes: %+v, %v", got, err)
	}
	for cut := range len(sampleHead.encode()) {
		if _, err := decodeHead(sampleHead.encode()[:cut], 0); !isDamage(err) {
			t.Errorf("a head of %d bytes: %v", cut, err)
		}
	}
}

// Anybody with a grant on the prefix can write any bytes into the rows.
func FuzzDecoders(f *testing.F) {
	f.Add(sampleHead.encode())
	f.Add(encodeChanges([]*change{&sampleChange}))
	f.Fuzz(func(t *testing.T, b []byte) {
		if h, err := decodeHead(b, 0); err == nil {
			if again, err := decodeHead(h.encode(), 0); err != nil || again != h {
				t.Errorf("head %+v comes back as %+v, %v", h, again, err)
			}
		}
		if changes, err := decodeChanges(b); err == nil {
			if again, err := decodeChanges(encodeChanges(changes)); err != nil || !reflect.DeepEqual(again, changes) {
				t.Errorf("changes %+v come back as %+v, %v", changes, again, err)
			}
		}
	})
}

func TestVersionRowsAreInTheOrderOfKeysAndThenPositions(t *testing.T) {
	r := newRows(nil, "a", 1)
	keys := rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 'a', 0xff}), 1, 4)
	positions := rapid.Custom(func(t *rapid.T) position {
		return position{rapid.Int64Min(0).Draw(t, "revision"), rapid.Uint32().Draw(t, "step")}
	})
	rapid.Check(t, func(t *rapid.T) {
		a, b, p, q := keys.Draw(t, "a"), keys.Draw(t, "b"), positions.Draw(t, "p"), positions.Draw(t, "q")
		want := bytes.Compare(a, b)
		if want == 0 {
			want = p.compare(q)
		}
		if got := bytes.Compare(r.versionKey(a, p), r.versionKey(b, q)); got != want {
			t.Fatalf("the rows compare as %d, want %d", got, want)
		}
	})
}

func TestTheLongestKeyFitsInEveryRow(t *testing.T) {
	r := newRows(nil, string(bytes.Repeat([]byte{'a'}, 63)), 1<<32-1)
	for _, key := range [][]byte{bytes.Repeat([]byte{'k'}, MaxKeyBytes), make([]byte, MaxKeyBytes/2)} {
		if !keyFits(key) || keyFits(append(bytes.Clone(key), 'k')) {
			t.Errorf("a key of %d bytes is not the longest of its kind", len(key))
		}
		for _, row := range [][]byte{r.versionKey(key, position{}), r.attachmentKey(1, key), r.currentKey(key)} {
			if len(row)-1 > base.MaxKeySize {
				t.Errorf("a row of table %c has a key of %d bytes", row[len(r.prefix)], len(row)-1)
			}
		}
	}
}
