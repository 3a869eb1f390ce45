package chunk

import (
	"bytes"
	"errors"
	"testing"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

func testChunk() *Chunk {
	return &Chunk{Seq: 5, Span: SpanData, First: []byte("\x02aa"), Last: []byte("\x02az"), Rows: 6, RawBytes: 1 << 34,
		Size: 7 << 20, CRC: 0xdeadbeef}
}

func TestChunkHeadersThatNoSenderWritesAreRefused(t *testing.T) {
	for name, change := range map[string]func(c *Chunk){
		"span":           func(c *Chunk) { c.Span = 'r' },
		"no rows":        func(c *Chunk) { c.Rows = 0 },
		"no bytes":       func(c *Chunk) { c.RawBytes = 5 },
		"no table":       func(c *Chunk) { c.Size = 0 },
		"enormous table": func(c *Chunk) { c.Size = maxChunkSize + 1 },
		"no key":         func(c *Chunk) { c.First = nil },
		"long key":       func(c *Chunk) { c.Last = bytes.Repeat([]byte{3}, maxChunkKey+1) },
		"keys inverted":  func(c *Chunk) { c.First, c.Last = c.Last, c.First },
	} {
		c := testChunk()
		change(c)
		if _, err := DecodeHeader(c.AppendHeader(nil)); !errors.Is(err, storeerr.ErrCorrupt) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func FuzzDecodeChunkHeader(f *testing.F) {
	f.Add(testChunk().AppendHeader(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := DecodeHeader(b)
		if err != nil {
			if !errors.Is(err, storeerr.ErrCorrupt) {
				t.Fatal(err)
			}
			return
		}
		if enc := c.AppendHeader(nil); !bytes.Equal(enc, b) {
			t.Fatalf("encodes as %x, was %x", enc, b)
		}
	})
}
