package eventlog

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/storeerr"
)

// EventQueueLen bounds the events waiting for the logger, in events.
const EventQueueLen = 1024

// Log carries log lines from Pebble's goroutines, which may hold Pebble's locks, to slog. It drops and counts
// what does not fit: logging never blocks the data path.
type Log struct {
	logger  *slog.Logger
	queue   chan slog.Record
	stop    chan struct{}
	done    chan struct{}
	dropped atomic.Uint64
	once    sync.Once
}

func New(logger *slog.Logger) *Log {
	l := &Log{
		logger: logger, queue: make(chan slog.Record, EventQueueLen),
		stop: make(chan struct{}), done: make(chan struct{}),
	}
	go l.run()
	return l
}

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
			for {
				select {
				case r := <-l.queue:
					_ = l.logger.Handler().Handle(context.Background(), r)
				default:
					return
				}
			}
		}
	}
}

// Close writes out what is queued and joins the goroutine.
func (l *Log) Close() {
	l.once.Do(func() { close(l.stop) })
	<-l.done
}

// failureEvery is the least time between two lines about the same kind of failing background work, which Pebble tries
// again and again.
const failureEvery = 10 * time.Second

// Limiter lets one line through per failureEvery and counts the others.
type Limiter struct {
	mu      sync.Mutex
	last    time.Time
	skipped int
}

// Log writes the line, with how many were left out since the last one, or leaves it out.
func (r *Limiter) Log(l *Log, level slog.Level, msg string, err error) {
	r.mu.Lock()
	now := time.Now()
	if !r.last.IsZero() && now.Sub(r.last) < failureEvery {
		r.skipped++
		r.mu.Unlock()
		return
	}
	skipped := r.skipped
	r.last, r.skipped = now, 0
	r.mu.Unlock()
	l.Log(level, msg, slog.String("error", storeerr.OneLine(err.Error())), slog.Int("left_out", skipped))
}
