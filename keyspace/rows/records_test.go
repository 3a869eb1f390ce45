package rows

import (
	"bytes"
	"encoding/hex"
	"reflect"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
)

var (
	sampleHead = Head{
		State: Active, Birth: 2, Recovery: 3, Revision: 4, Origin: 1, Compacted: -1, Pruned: Position{5, 6}, Purged: Position{7, 8},
		Bytes: 9, Quota: 10, HistoryAge: 11, Sequencer: 12, Term: 13, LeaseClock: 14, Large: LargeChange{Decided: true, Next: 15},
	}
	sampleChange = Change{
		Entry:  Entry{Key: []byte("k\x00"), Value: []byte("v"), Loaded: true, Meta: Meta{Position{9, 1}, 7, 2, -3, 1, true}},
		PrevAt: Position{7, 2}, PrevSize: 4, PrevLease: 5, Unix: 6,
	}
)

// Backups hold these bytes, so they may change only together with layoutVersion.
func TestTheLayoutIsStable(t *testing.T) {
	r, c := New(nil, "a", 0xbeef), &sampleChange
	if want := base.UserKey([]byte("_etcd/a/0000beef/")); !bytes.Equal(r.Prefix, want) {
		t.Errorf("the prefix is %q, want %q", r.Prefix, want)
	}
	r.Prefix = nil
	for _, row := range []struct {
		name string
		got  []byte
		want string
	}{
		{"head", sampleHead.encode(), "020204060802010a0c0e10121416181a1c00021e"},
		{"meta", c.Meta.Append(nil), "12020404050202"},
		{"change", c.append(nil), "120204040502020e04080a0c006b00"},
		{"lease", LeaseRow{TTL: 1, Ends: 2 * time.Nanosecond}.Encode(), "0204"},
		{"lease with an owner", LeaseRow{TTL: 1, Ends: 2 * time.Nanosecond, Owner: LeaseOwner("blue")}.Encode(), "0204e8aab6e313"},
		{"attachment key", r.AttachmentKey(1, c.Key), "6100000000000000016b00"},
		{"current key", r.CurrentKey(c.Key), "636b00"},
		{"lease key", r.LeaseKey(1), "6c0000000000000001"},
		{"version key", r.VersionKey(c.Key, c.At), "766b00ff0001000000000000000900000001"},
		{"chunk key", r.ChunkKey(c.At, 1), "7700000000000000090000000101"},
		{"change key", r.ChangeKey(c.At), "78000000000000000900000001"},
	} {
		if got := hex.EncodeToString(row.got); got != row.want {
			t.Errorf("%s: got %s, want %s", row.name, got, row.want)
		}
	}
}

func TestRecordsSurviveARoundTrip(t *testing.T) {
	if h, err := DecodeHead(sampleHead.encode(), 0); err != nil || h != sampleHead {
		t.Errorf("head: %+v, %v", h, err)
	}
	changes := []*Change{&sampleChange, &sampleChange}
	if got, err := DecodeChanges(EncodeChanges(changes)); err != nil || !reflect.DeepEqual(got, changes) {
		t.Errorf("changes: %+v, %v", got, err)
	}
	for cut := range len(sampleHead.encode()) {
		if _, err := DecodeHead(sampleHead.encode()[:cut], 0); !IsDamage(err) {
			t.Errorf("a head of %d bytes: %v", cut, err)
		}
	}
}

// Anybody with a grant on the prefix can write any bytes into the rows.
func FuzzDecoders(f *testing.F) {
	f.Add(sampleHead.encode())
	f.Add(EncodeChanges([]*Change{&sampleChange}))
	f.Fuzz(func(t *testing.T, b []byte) {
		if h, err := DecodeHead(b, 0); err == nil {
			if again, err := DecodeHead(h.encode(), 0); err != nil || again != h {
				t.Errorf("head %+v comes back as %+v, %v", h, again, err)
			}
		}
		if changes, err := DecodeChanges(b); err == nil {
			if again, err := DecodeChanges(EncodeChanges(changes)); err != nil || !reflect.DeepEqual(again, changes) {
				t.Errorf("changes %+v come back as %+v, %v", changes, again, err)
			}
		}
	})
}

func TestVersionRowsAreInTheOrderOfKeysAndThenPositions(t *testing.T) {
	r := New(nil, "a", 1)
	keys := rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 'a', 0xff}), 1, 4)
	positions := rapid.Custom(func(t *rapid.T) Position {
		return Position{rapid.Int64Min(0).Draw(t, "revision"), rapid.Uint32().Draw(t, "step")}
	})
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		a, b, p, q := keys.Draw(t, "a"), keys.Draw(t, "b"), positions.Draw(t, "p"), positions.Draw(t, "q")
		want := bytes.Compare(a, b)
		if want == 0 {
			want = p.Compare(q)
		}
		if got := bytes.Compare(r.VersionKey(a, p), r.VersionKey(b, q)); got != want {
			t.Fatalf("the rows compare as %d, want %d", got, want)
		}
	})
}

func TestTheLongestKeyFitsInEveryRow(t *testing.T) {
	r := New(nil, string(bytes.Repeat([]byte{'a'}, 63)), 1<<32-1)
	for _, key := range [][]byte{bytes.Repeat([]byte{'k'}, MaxKeyBytes), make([]byte, MaxKeyBytes/2)} {
		if !KeyFits(key) || KeyFits(append(bytes.Clone(key), 'k')) {
			t.Errorf("a key of %d bytes is not the longest of its kind", len(key))
		}
		for _, row := range [][]byte{r.VersionKey(key, Position{}), r.AttachmentKey(1, key), r.CurrentKey(key)} {
			if len(row)-1 > base.MaxKeySize {
				t.Errorf("a row of table %c has a key of %d bytes", row[len(r.Prefix)], len(row)-1)
			}
		}
	}
}

func TestOnlyOtherRequestLimitsThanTheDefaultsChangeTheLayout(t *testing.T) {
	h := sampleHead
	h.Requests = NewRequestLimits(base.KeyspaceDefaultTxnOps, base.KeyspaceDefaultRequestBytes)
	if !bytes.Equal(h.encode(), sampleHead.encode()) {
		t.Errorf("with the defaults: %x", h.encode())
	}
	h.Requests = NewRequestLimits(16, 2048)
	if got, want := hex.EncodeToString(h.encode()), "040204060802010a0c0e10121416181a1c00021e208020"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if got, err := DecodeHead(h.encode(), 0); err != nil || got != h {
		t.Errorf("decoded: %+v, %v", got, err)
	}
	h.Requests = RequestLimits{bytes: base.KeyspaceMaxRequestBytes + 1}
	if _, err := DecodeHead(h.encode(), 0); !IsDamage(err) {
		t.Errorf("a limit out of range: %v", err)
	}
}

func TestUsersGiveTheHeadTheThirdLayout(t *testing.T) {
	h := sampleHead
	h.Users = Users{Version: 16, Exist: true}
	if got, want := hex.EncodeToString(h.encode()), "060204060802010a0c0e10121416181a1c00021e0000200200"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if got, err := DecodeHead(h.encode(), 0); err != nil || got != h {
		t.Errorf("decoded: %+v, %v", got, err)
	}
	if got := (Tables{}).UsersKey(); string(got) != "u" {
		t.Errorf("the key of the users is %q", got)
	}
}
