package wal

import (
	"bytes"
	"math/rand/v2"
	"os"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// With a block of 3 bytes, a disk refuses the direct reads.
func TestChunksHaveTheBytesOfTheirSegments(t *testing.T) {
	for _, c := range []struct{ block, kept int }{{3, keptChunks}, {memBlock, keptChunks}, {memBlock, 1}} {
		source := rand.NewChaCha8([32]byte{})
		rng, files := rand.New(source), Files{Dir: storefs.Dir{FS: vfs.Default, Path: t.TempDir()}}
		r := newChunkReader(files, files, c.block, c.kept)
		defer r.close()
		for segment := uint32(1); segment <= 2; segment++ {
			data := make([]byte, 5*keptChunks*r.size+100)
			_, _ = source.Read(data)
			if err := os.WriteFile(files.Dir.File(SegmentName(segment)), data, 0o600); err != nil {
				t.Fatal(err)
			}
			check := func(read func([]byte, Pos) error, at int) int {
				p := make([]byte, min(1+rng.IntN(3*r.size), len(data)-at))
				if err := read(p, posOf(segment, at)); err != nil || !bytes.Equal(p, data[at:at+len(p)]) {
					t.Fatalf("blocks of %d: %d bytes at %s are wrong (%v)", c.block, len(p), posOf(segment, at), err)
				}
				return len(p)
			}
			for at := 0; at < len(data); {
				at += check(r.readAhead, at)
				check(r.readAt, rng.IntN(at))
			}
			if r.readAhead(make([]byte, 2), posOf(segment, len(data)-1)) == nil {
				t.Error("a read past the end has succeeded")
			}
		}
		if len(r.chunks) > c.kept {
			t.Errorf("%d chunks are in memory", len(r.chunks))
		}
	}
}
