package backup

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"
)

const (
	// slowUpload, in bytes a second, is the rate for which an upload gets extra time.
	slowUpload = 64 << 10
	// A listing gets several timeouts, because it may have many pages. Those of an archive have few.
	listTimeouts, archiveListTimeouts = 6, 2
)

// WithTimeout returns an Access whose requests fail with context.DeadlineExceeded if the storage is silent for about d.
func WithTimeout(a Access, d time.Duration) Access {
	a.timeout = d
	return a
}

// timed is a Storage for jobs that have something better to do than to wait. ListTree has only the deadline of its caller.
type timed struct {
	Storage
	limit time.Duration
}

// watch cancels a request that takes too long.
func (t timed) watch(limit time.Duration, cancel func(), request func() error) error {
	timer := time.AfterFunc(limit, cancel)
	err := request()
	if inTime := timer.Stop(); inTime || err == nil {
		return err
	}
	return fmt.Errorf("%s has not responded for %s; check the storage and the network: %w", t.URL(), limit, context.DeadlineExceeded)
}

func (t timed) Put(ctx context.Context, name string, data []byte) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return t.watch(t.limit+time.Duration(len(data)/slowUpload)*time.Second, cancel, func() error { return t.Storage.Put(ctx, name, data) })
}

func (t timed) Delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return t.watch(t.limit, cancel, func() error { return t.Storage.Delete(ctx, name) })
}

func (t timed) List(ctx context.Context, dir string) (entries []Entry, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	limit := listTimeouts * t.limit
	if strings.HasPrefix(dir, archiveDir) {
		limit = archiveListTimeouts * t.limit
	}
	err = t.watch(limit, cancel, func() error {
		entries, err = t.Storage.List(ctx, dir)
		return err
	})
	return entries, err
}

func (t timed) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancel(ctx)
	r := &timedReader{storage: t, cancel: cancel}
	err := t.watch(t.limit, cancel, func() (err error) {
		r.in, err = t.Storage.Get(ctx, name)
		return err
	})
	if err != nil {
		cancel()
		return nil, err
	}
	return r, nil
}

type timedReader struct {
	storage timed
	in      io.ReadCloser
	cancel  func()
}

func (r *timedReader) Read(p []byte) (n int, err error) {
	err = r.storage.watch(r.storage.limit, r.cancel, func() error {
		n, err = r.in.Read(p)
		return err
	})
	return n, err
}

func (r *timedReader) Close() error {
	defer r.cancel()
	return r.in.Close()
}
