// Package eventlog passes the engine's messages to the process log through a bounded queue. Logging never blocks, so it is safe
// under Pebble's locks and on the commit path. When the queue is full, lines are dropped and counted.
package eventlog

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// EventQueueLen bounds the events waiting for the logger, in events.
const EventQueueLen = 1024

// Log is a queue in front of a slog.Logger, drained by one goroutine. It is safe for concurrent use.
type Log struct {
	logger  *slog.Logger
	queue   chan slog.Record
	stop    chan struct{}
	done    chan struct{}
	dropped atomic.Uint64
	once    sync.Once
}

// New starts the goroutine that writes to logger. Close joins it.
func New(logger *slog.Logger) *Log {
	l := &Log{
		logger: logger, queue: make(chan slog.Record, EventQueueLen),
		stop: make(chan struct{}), done: make(chan struct{}),
	}
	go l.run()
	return l
}

// Log queues a line, or drops the line if the queue is full.
func (l *Log) Log(level slog.Level, msg string, attrs ...slog.Attr) {
	if !l.Enabled(level) {
		return
	}
	r := slog.NewRecord(time.Now(), level, msg, 0)
	r.AddAttrs(attrs...)
	select {
	case l.queue <- r:
	default:
		l.dropped.Add(1)
	}
}

// Enabled reports whether the logger takes lines of this level.
func (l *Log) Enabled(level slog.Level) bool {
	return l.logger.Enabled(context.Background(), level)
}

// Dropped returns how many lines did not fit into the queue.
func (l *Log) Dropped() uint64 { return l.dropped.Load() }

func (l *Log) run() {
	defer close(l.done)
	for {
		select {
		case r := <-l.queue:
			_ = l.logger.Handler().Handle(context.Background(), r)
		case <-l.stop:
			for len(l.queue) > 0 { // this goroutine is the only receiver
				_ = l.logger.Handler().Handle(context.Background(), <-l.queue)
			}
			return
		}
	}
}

// Close writes out what is queued and joins the goroutine.
func (l *Log) Close() {
	l.once.Do(func() { close(l.stop) })
	<-l.done
}

// failureEvery is the minimum time between two lines of one Limiter. Pebble retries failing work in a tight loop.
const failureEvery = 10 * time.Second

// Limiter passes at most one line every ten seconds and counts the others. The zero value is ready to use.
type Limiter struct {
	once    sync.Once
	lines   *rate.Limiter
	skipped atomic.Int64
}

// Log writes the line together with the number of lines suppressed before it, or suppresses the line.
func (r *Limiter) Log(l *Log, level slog.Level, msg string, err error) {
	r.once.Do(func() { r.lines = rate.NewLimiter(rate.Every(failureEvery), 1) })
	if !r.lines.Allow() {
		r.skipped.Add(1)
		return
	}
	l.Log(level, msg, slog.String("error", storeerr.OneLine(err.Error())), slog.Int64("left_out", r.skipped.Swap(0)))
}
