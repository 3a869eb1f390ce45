package snapshotter

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// A job is one request at the sender. It waits in the queue, gets a slot, is streamed in one or more attempts, and
// leaves the slot: for good, or to ask again later if the receiver put it off.
type job struct {
	s      *Service
	req    Request
	key    jobKey
	meter  *meter
	ctx    context.Context // ends with ErrReplaced or ErrStopped
	cancel context.CancelCauseFunc
	done   sync.Once

	leader base.StoreID // in whose name the snapshot is sent
	source Source       // nil unless that is another store
	// delegates says that the job's next turn offers it to a follower, which takes no slot. The queue clears it after that turn.
	delegates bool

	seq       uint64        // the queue's
	notBefore time.Duration // the queue's; boot time

	// Owned by the goroutine that has the slot.
	asked    time.Duration // boot time of the first attempt
	attempts int
	declines int
	sent     uint64 // bytes of chunks, repeated ones included
	chunks   uint32
	resumes  int
	checked  time.Duration // spent on building and verifying chunks
}

func newJob(s *Service, req Request) *job {
	j := &job{s: s, req: req, key: jobKey{req.Shard, req.To}, leader: s.cfg.Store, delegates: req.Delegate != nil}
	j.ctx, j.cancel = context.WithCancelCause(context.Background())
	j.meter = newMeter(s.cfg.Clock, Progress{
		Shard: req.Shard, FromStore: s.cfg.Store, ToStore: req.ToStore, ToReplica: req.To, Sending: true,
		Priority: req.Priority,
	})
	return j
}

func (j *job) setQueued(queued bool) {
	if j.req.Queued != nil {
		j.req.Queued(queued)
	}
}

// cause is why the job was cancelled, or otherwise if it was not.
func (j *job) cause(otherwise error) error {
	if err := context.Cause(j.ctx); err != nil {
		return err
	}
	return otherwise
}

// finish reports the end, once.
func (j *job) finish(err error) {
	j.done.Do(func() {
		j.cancel(ErrStopped)
		if j.meter.progress().FromStore == j.s.cfg.Store { // otherwise the follower has reported it
			j.report(err)
		}
		if j.req.Done != nil {
			j.req.Done(err)
		}
	})
}

func (j *job) report(err error) {
	result, level := resultOf[*DeclinedError](err)
	spent := j.meter.spent()
	j.s.metrics.send.ended(result, spent, j.checked)
	p := j.meter.progress()
	attrs := []slog.Attr{
		slog.String("shard", j.req.Shard.String()), slog.String("to", j.req.ToStore.String()),
		slog.Uint64("replica", uint64(j.req.To)), slog.String("priority", j.req.Priority.String()),
		slog.Uint64("bytes", j.sent), slog.Uint64("chunks", uint64(j.chunks)), slog.Int("resumes", j.resumes),
		slog.Int("declines", j.declines), slog.Duration("elapsed", p.Elapsed),
		slog.Duration("waiting", spent[Waiting]), slog.Duration("reserving", spent[Reserving]),
		slog.Duration("streaming", spent[Streaming]), slog.Duration("installing", spent[Installing]),
	}
	if err != nil {
		attrs = append(attrs, slog.Any("error", err))
	}
	j.s.log.LogAttrs(context.Background(), level, "snapshot "+sentWords[result], attrs...)
}

var sentWords = [...]string{
	resultInstalled: "sent", resultDeclined: "declined by the receiver", resultCancelled: "cancelled", resultFailed: "not sent",
}

// runJob uses the slot that the queue gave to j.
func (s *Service) runJob(j *job) {
	now := s.cfg.Clock.Boot()
	if j.attempts == 0 {
		j.asked = now
	}
	j.attempts++
	j.setQueued(false)
	err := s.sendSnapshot(j)
	now = s.cfg.Clock.Boot()
	if d, ok := errors.AsType[*DeclinedError](err); ok {
		j.declines++
		j.meter.decline(d)
		if again := now + d.Wait; d.Wait > 0 && again < j.asked+s.cfg.Timeouts.Reserve {
			j.meter.enter(Waiting)
			j.setQueued(true) // the next attempt opens a new view
			s.log.Debug("snapshot postponed", slog.String("shard", j.req.Shard.String()),
				slog.String("to", j.req.ToStore.String()), slog.String("reason", d.Reason), slog.Duration("wait", d.Wait))
			if s.queue.leave(j, true, again) {
				return
			}
			j.finish(j.cause(ErrReplaced))
			return
		}
	}
	s.queue.leave(j, false, 0)
	j.finish(err)
}

// transfer is what outlives a broken stream: the snapshot's name at the receiver, the view, and the position.
type transfer struct {
	id    [16]byte
	small []*engine.Chunk   // the whole state, nil if it is streamed from the view
	view  *engine.ShardView // pinned once granted; nil for a small shard
	meta  []byte            // what the view, or small, holds; nil before
	total uint64

	advanced atomic.Int64 // boot time at which the snapshot was granted, or last got further than ever
	furthest uint64       // the highest position that was sent, in bytes

	alive   time.Duration // boot time of the last progress
	staged  uint32        // chunks that the receiver has said to have
	damaged int           // streams that broke by damage on the way, since the last progress
	ends    []uint64      // ends[i]: bytes of the chunks up to and with i
}

func newTransfer(now time.Duration) *transfer {
	t := &transfer{alive: now}
	_, _ = rand.Read(t.id[:]) // never fails
	return t
}

func (t *transfer) close() error {
	if t.view == nil {
		return nil
	}
	v := t.view
	t.view = nil
	return v.Close()
}

// before returns the bytes of the chunks in front of chunk seq.
func (t *transfer) before(seq uint32) uint64 {
	if seq == 0 || int(seq) > len(t.ends) {
		return 0
	}
	return t.ends[seq-1]
}

const (
	maxDamaged = 5 // streams in a row that damage a chunk: it is not chance
	firstPause = 50 * time.Millisecond
	maxPause   = time.Second
)

// sendSnapshot streams until the snapshot is installed, is declined, or is given up. A broken stream is resumed for as
// long as the receiver keeps what it has.
func (s *Service) sendSnapshot(j *job) (err error) {
	j.meter.enter(Reserving)
	t := newTransfer(s.cfg.Clock.Boot())
	defer func() { err = errors.Join(err, t.close()) }()
	if err := s.prepareSmall(j, t); err != nil {
		return err
	}
	pauses := ctxutil.Backoff{First: firstPause * 3 / 4, Most: maxPause * 3 / 4, Jitter: 1. / 3} // so none exceeds maxPause
	for {
		staged := t.staged
		err := s.attempt(j, t)
		switch {
		case err == nil:
			return nil
		case j.ctx.Err() != nil:
			return context.Cause(j.ctx)
		case !resumable(err, t):
			return err
		case j.source != nil && status.Code(err) == codes.Aborted:
			return err // the leader has taken over, and another stream would push its snapshot out
		}
		if status.Code(err) == codes.DataLoss {
			if t.damaged++; t.damaged > maxDamaged {
				return fmt.Errorf("chunk %d arrived damaged %d times in a row: %w", t.staged, t.damaged, err)
			}
		}
		if t.staged > staged {
			pauses.Reset()
		}
		pause := pauses.Next()
		if idle := s.cfg.Clock.Boot() - max(t.alive, time.Duration(t.advanced.Load())); idle+pause > s.cfg.Timeouts.Resume {
			return fmt.Errorf("no progress for %s: %w", idle.Round(time.Millisecond), err)
		}
		j.resumes++
		s.metrics.send.resumes.Inc()
		s.log.Debug("snapshot stream broke", slog.String("shard", j.req.Shard.String()),
			slog.String("to", j.req.ToStore.String()), slog.Uint64("staged", uint64(t.staged)), slog.Any("error", err))
		if err := sleep(j.ctx, pause); err != nil {
			return err
		}
		if t.small != nil {
			_, _ = rand.Read(t.id[:]) // cheaper to send again than to agree on where it broke
		}
	}
}

// resumable tells whether another stream may bring the snapshot further.
func resumable(err error, t *transfer) bool {
	if d, ok := errors.AsType[*DeclinedError](err); ok {
		// Nothing is lost yet if the receiver has no slot for the moment: what it has staged stays. For want of room it goes.
		return d.Wait > 0 && !d.NoRoom && t.view != nil && t.staged > 0
	}
	var b *brokenError
	if !errors.As(err, &b) {
		return false
	}
	switch status.Code(b.err) {
	case codes.InvalidArgument, codes.Unimplemented, codes.FailedPrecondition, codes.PermissionDenied,
		codes.Unauthenticated:
		return false
	}
	return true
}

// brokenError is the end of a stream that is not a response.
type brokenError struct{ err error }

func (e *brokenError) Error() string              { return "stream: " + e.err.Error() }
func (e *brokenError) Unwrap() error              { return e.err }
func (e *brokenError) GRPCStatus() *status.Status { return status.Convert(e.err) }
