package engine

import (
	"slices"
	"testing"

	"github.com/shardd/shardd/engine/internal/compactsched"
)

// TestValuesAreRewrittenForGarbageButNotForGrowth: each flush spans all keys, so that all files of values overlap.
func TestValuesAreRewrittenForGarbageButNotForGrowth(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	const flushes, rows = compactsched.MinBlobDepth * 3 / 2, 20
	for name, grows := range map[string]bool{"new keys": true, "the same keys": false} {
		t.Run(name, func(t *testing.T) {
			fs := NewMemFS()
			o := testOptions(t, fs)
			o.MemTableBytes, o.CacheBytes = 64<<10, 64<<20
			e := mustOpen(t, o)
			defer mustClose(t, e)
			var first string
			for round := range flushes {
				commit(t, e, false, func(b *Batch) {
					for i := range rows {
						key, size := i*1000, 2500
						if grows {
							key += round
						} else if i == rows/2 {
							key, size = key+round, 300 // it keeps its file alive
						}
						b.Put(userKey(key), ValueHeader{Version: 1}, noise(round*rows+i, size))
					}
				})
				if err := e.checkpoints.FlushAll(); err != nil {
					t.Fatal(err)
				}
				e.blobDepth.Follow(e.db.Metrics())
				if round == 0 {
					first = filesWith(t, fs, ".blob")[0]
				}
			}
			if err := e.db.Compact(t.Context(), userKey(0), userKey(rows*1000), false); err != nil {
				t.Fatal(err)
			}
			live := int(e.db.Metrics().BlobFiles.LiveCount)
			if grows && (live < flushes || !slices.Contains(filesWith(t, fs, ".blob"), first)) {
				t.Errorf("%d files of values after %d flushes: some were rewritten", live, flushes)
			}
			if !grows && live > compactsched.MinBlobDepth {
				t.Errorf("%d files of values, nearly all garbage", live)
			}
		})
	}
}
