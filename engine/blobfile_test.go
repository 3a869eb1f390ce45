package engine

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"testing"
)

// noise returns bytes that do not compress, the same ones for each i.
func noise(i, size int) []byte {
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(i), byte(i >> 8)}).Read(b)
	return b
}

// garbageStore has one file of separated values most of which nobody refers to any more, so that a pass of the reclaimer
// has it rewritten.
func garbageStore(t *testing.T, o Options) (blob string) {
	t.Helper()
	e := mustOpen(t, o)
	for _, size := range []int{3000, 10} { // the second round leaves garbage of two thirds
		commit(t, e, false, func(b *Batch) {
			for i := range 300 {
				if size > 10 || i%3 > 0 {
					b.Put(userKey(i), ValueHeader{Version: 1}, noise(i, size))
				}
			}
		})
		if err := e.checkpoints.FlushAll(); err != nil {
			t.Fatal(err)
		}
	}
	if err := e.db.Compact(t.Context(), userKey(0), userKey(1000), false); err != nil {
		t.Fatal(err)
	}
	mustClose(t, e)
	blobs := filesWith(t, o.FS, ".blob")
	if len(blobs) != 1 {
		t.Fatal(blobs)
	}
	return blobs[0]
}

func TestAFileOfValuesIsRewrittenWhenMostOfItIsGarbage(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	old := garbageStore(t, o)
	e := mustOpen(t, o)
	defer mustClose(t, e)
	if err := reclaimNow(t, e); err != nil {
		t.Fatal(err)
	}
	if now := filesWith(t, fs, ".blob"); len(now) != 1 || now[0] == old {
		t.Fatalf("%s has become %s", old, now)
	}
	for i := 0; i < 300; i += 3 {
		if _, v, ok, err := e.Get(userKey(i), nil); !ok || err != nil || !bytes.Equal(v, noise(i, 3000)) {
			t.Fatal(i, ok, err)
		}
	}
}

// TestARewriteOfADamagedFileOfValuesIsRefusedAndReported: Pebble alone panics, at every start.
func TestARewriteOfADamagedFileOfValuesIsRefusedAndReported(t *testing.T) {
	const lost = 45 // the middle of its value lies there
	for where, at := range map[string]int{"value": lost*3010 + 1500, "index": -60} {
		t.Run(where, func(t *testing.T) {
			fs := NewMemFS()
			o := testOptions(t, fs)
			damageTable(t, fs, garbageStore(t, o), at)
			r := newReported(&o)
			for range 2 {
				e := mustOpen(t, o)
				if err := reclaimNow(t, e); err == nil {
					t.Error("the pass has not failed")
				}
				first, last := 0, 297
				if where == "value" {
					first, last = lost, lost
				}
				if lo, hi := r.next(t); !bytes.Equal(lo, userKey(first)) || !bytes.Equal(hi, append(userKey(last), 0)) {
					t.Errorf("reported [%q, %q)", lo, hi)
				}
				if _, _, _, err := e.Get(userKey(lost), nil); !errors.Is(err, ErrCorrupt) {
					t.Errorf("a lost value: %v", err)
				}
				mustClose(t, e)
			}
		})
	}
}
