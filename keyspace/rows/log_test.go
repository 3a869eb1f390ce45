package rows

import (
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/wire"
)

// Backups hold these bytes.
func TestTheLayoutOfTheLogIsStable(t *testing.T) {
	r, h := New(nil, "a", 1), Head{LogEnd: 5}
	record, b := r.NewRecord(), &Batch{Rows: r}
	record.Put(r.CurrentKey([]byte("k")), []byte("v"))
	record.Delete(r.UsersKey())
	b.PutRecord(&h, record.Steps, true)
	c := &Checkpoint{Start: 5, FencingToken: 2, Timestamps: UnknownTimestamps()}
	c.Timestamps.Set("", "v", 9)
	b.PutCheckpoint(c)
	b.PutHead(r, &h)
	var got []string
	for _, step := range wire.Steps(b.Steps) {
		got = append(got, string(step.Key[len(r.Prefix):])+"="+string(step.Value))
	}
	want := []string{
		"yl\x00\x00\x00\x00\x00\x00\x00\x05=d\x02ck\x02v\x01u\x00", "yc=", "yc=\x0a\x04\x12\x02v\x00\x02y", "z=\x08" + strings.Repeat("\x00", 24) + "\x1a",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
	if back, err := DecodeHead(h.encode(), 0); err != nil || back != h {
		t.Errorf("the head comes back as %+v, %v", back, err)
	}
}

func FuzzTheLogAndTheCheckpoint(f *testing.F) {
	f.Add([]byte("\x02ck\x02v\x01u\x00"))
	f.Add([]byte("\x0a\x04\x12\x02v"))
	f.Fuzz(func(t *testing.T, b []byte) {
		_ = DecodeRecords(b, func(key, _ []byte) {
			if string(key) >= IndexedEnd {
				t.Errorf("a record writes %q", key)
			}
		})
		if c, _ := DecodeCheckpoint(wire.Row{Value: b}); !c.Timestamps.Tiles("", IndexedEnd) {
			t.Errorf("the timestamps are %v", c.Timestamps)
		}
	})
}
