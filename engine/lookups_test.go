package engine

import (
	"bytes"
	"slices"
	"testing"
)

func TestLookupsFindWhatGetsFind(t *testing.T) {
	const rows = 300
	e := newEngine(t)
	rng, _ := seeded(t)
	for layer := range 4 { // three tables and the memtable
		if err := e.db.Flush(); err != nil {
			t.Fatal(err)
		}
		commit(t, e, false, func(b *Batch) {
			from := rng.IntN(rows)
			b.DeleteRange(dataKey("a", from), dataKey("a", from+20))
			for i := range rows {
				switch rng.IntN(5) {
				case 0:
					b.Delete(dataKey("a", i))
				case 1, 2:
					b.Put(dataKey("a", i), ValueHeader{Version: uint64(1 + layer), Expiry: uint64(i)}, bytes.Repeat([]byte{byte(i)}, 2*i))
				}
			}
		})
	}
	l := e.NewLookups()
	defer l.Close()
	for _, i := range slices.Concat(rng.Perm(rows), slices.Sorted(slices.Values(rng.Perm(rows)))) {
		for _, key := range [][]byte{dataKey("a", i), append(dataKey("a", i), 0)} {
			wantHeader, want, exists, _ := e.GetOnce(key, []byte("buf"))
			if h, got, ok, err := l.Get(key, []byte("buf")); err != nil || ok != exists || h != wantHeader || !bytes.Equal(got, want) {
				t.Fatalf("%q: %+v with %d bytes, want %+v with %d: %v", key, h, len(got), wantHeader, len(want), err)
			}
		}
	}
}
