package backup

import (
	"bytes"
	"context"
	"io"
	"sync"
)

// Cached returns a location that keeps in memory the first limit bytes of the objects that are read to their ends. s comes from
// Open, and closing either closes both.
func Cached(s Storage, limit int64) Storage {
	e := s.(*encrypted)
	c := &cached{Storage: e.Storage}
	c.mu.free, c.mu.objects = limit, make(map[string][][]byte)
	return &encrypted{Storage: c, ring: e.ring}
}

type cached struct {
	Storage
	mu struct {
		sync.Mutex
		free    int64 // negative once an object has not fitted
		objects map[string][][]byte
	}
}

func (c *cached) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	c.mu.Lock()
	chunks, found := c.mu.objects[name]
	c.mu.Unlock()
	if found {
		readers := make([]io.Reader, len(chunks))
		for i, chunk := range chunks {
			readers[i] = bytes.NewReader(chunk)
		}
		return io.NopCloser(io.MultiReader(readers...)), nil
	}
	in, err := c.Storage.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	return &cachingReader{ReadCloser: in, cache: c, name: name}, nil
}

type cachingReader struct {
	io.ReadCloser
	cache  *cached
	name   string
	chunks [][]byte
}

func (r *cachingReader) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	c := r.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.free -= int64(n)
	if c.mu.free < 0 {
		r.chunks = nil
		return n, err
	}
	r.chunks = append(r.chunks, bytes.Clone(p[:n]))
	if err == io.EOF {
		c.mu.objects[r.name] = r.chunks
	}
	return n, err
}
