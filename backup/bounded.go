package backup

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"time"
)

const (
	// openTimeout is short, since nothing can cancel Open.
	openTimeout = 30 * time.Second
	// cancelGrace lets a call that does not hang clean up after itself.
	cancelGrace = 2 * time.Second
	readAhead   = 256 << 10
)

// bounded is a folder whose calls end although its mount hangs. A system call cannot be interrupted, so its goroutine stays
// behind, and may still use the data of a Put that has failed.
type bounded struct{ Storage }

func within[T any](ctx context.Context, limit time.Duration, call func(context.Context) (T, error)) (none T, _ error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = call(ctx)
		done <- err
	}()
	for ended, grace := ctx.Done(), (<-chan time.Time)(nil); ; {
		select {
		case err := <-done:
			return result, explainDenial(err)
		case <-ended:
			ended, grace = nil, time.After(cancelGrace)
		case <-grace:
			return none, fmt.Errorf("the file system of backup-dir does not respond: %w", ctx.Err())
		}
	}
}

func (b bounded) Put(ctx context.Context, name string, data []byte) error {
	_, err := within(ctx, stallTimeout, func(ctx context.Context) (any, error) { return nil, b.Storage.Put(ctx, name, data) })
	return err
}

func (b bounded) Delete(ctx context.Context, name string) error {
	_, err := within(ctx, stallTimeout, func(ctx context.Context) (any, error) { return nil, b.Storage.Delete(ctx, name) })
	return err
}

func (b bounded) List(ctx context.Context, dir string) ([]Entry, error) {
	return within(ctx, stallTimeout, func(ctx context.Context) ([]Entry, error) { return b.Storage.List(ctx, dir) })
}

func (b bounded) ListTree(ctx context.Context, dir, prefix string) ([]Entry, error) {
	return within(ctx, stallTimeout, func(ctx context.Context) ([]Entry, error) { return b.Storage.ListTree(ctx, dir, prefix) })
}

func (b bounded) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	file, err := within(ctx, stallTimeout, func(ctx context.Context) (io.ReadCloser, error) { return b.Storage.Get(ctx, name) })
	if err != nil {
		return nil, err
	}
	return struct {
		io.Reader
		io.Closer
	}{bufio.NewReaderSize(boundedReader{ctx, file}, readAhead), file}, nil
}

type boundedReader struct {
	ctx  context.Context
	file io.Reader
}

func (r boundedReader) Read(p []byte) (int, error) {
	return within(r.ctx, stallTimeout, func(context.Context) (int, error) { return r.file.Read(p) })
}
