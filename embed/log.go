package embed

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"
)

const (
	// queuedRecords bounds the records that wait for the program's logger.
	queuedRecords = 4096
	// flushTimeout is how long a node that has stopped waits for that logger.
	flushTimeout = 2 * time.Second
)

// logQueue passes records to the program's logger on a goroutine of its own. That logger may block, as the default one does on a full
// pipe, and the node must still serve and stop. Records that do not fit are dropped and counted.
type logQueue struct {
	to      slog.Handler
	calls   chan func()
	dropped atomic.Uint64
	closing chan struct{}
	done    chan struct{}
}

// newLogQueue starts the goroutine, which close ends.
func newLogQueue(to *slog.Logger) *logQueue {
	q := &logQueue{to: to.Handler(), calls: make(chan func(), queuedRecords), closing: make(chan struct{}), done: make(chan struct{})}
	go q.run()
	return q
}

func (q *logQueue) logger() *slog.Logger { return slog.New(queuedHandler{q.to, q}) }

func (q *logQueue) run() {
	defer close(q.done)
	for closed := false; !closed || len(q.calls) > 0; {
		select {
		case call := <-q.calls:
			call()
		case <-q.closing:
			closed = true
		}
		if n := q.dropped.Swap(0); n > 0 {
			slog.New(q.to).Warn("log lines were dropped: the log could not be written fast enough", "lines", n)
		}
	}
}

// close waits for the queued records, for at most flushTimeout.
func (q *logQueue) close() {
	close(q.closing)
	select {
	case <-q.done:
	case <-time.After(flushTimeout):
	}
}

type queuedHandler struct {
	slog.Handler
	queue *logQueue
}

func (h queuedHandler) Handle(ctx context.Context, r slog.Record) error {
	own := r.Clone()
	select {
	case h.queue.calls <- func() { _ = h.Handler.Handle(ctx, own) }: // slog.Logger ignores the error too
	default:
		h.queue.dropped.Add(1)
	}
	return nil
}

func (h queuedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return queuedHandler{h.Handler.WithAttrs(attrs), h.queue}
}

func (h queuedHandler) WithGroup(name string) slog.Handler {
	return queuedHandler{h.Handler.WithGroup(name), h.queue}
}
