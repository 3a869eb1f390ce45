package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/ctxutil"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// ErrChangesLost means that etcd cannot deliver all changes after a revision.
var ErrChangesLost = errors.New("some changes can no longer be read from etcd")

// watch reads the changes of all keys, and moves to another member if its own fails. Every revision changes at least one key, so a
// watch of all keys notices a missing revision, and needs no progress notifications to know where it stands.
type watch struct {
	c *Client
	// revision is the last one that next has returned completely. After a failure, the watch continues with the one that follows.
	revision int64
	prevKV   bool
	// verify, if it is set, runs for each new stream before any of its changes is returned.
	verify func(context.Context) error

	stream pb.Watch_WatchClient // nil if none is open
	cancel context.CancelFunc
	seen   int64 // the revision of the stream's last change
}

// next returns the next changes, which the caller must know to exist. They may end within a revision. A part of that revision may
// then be returned twice.
func (w *watch) next(ctx context.Context) ([]*pb.Event, error) {
	var resp *pb.WatchResponse
	err := w.retry(ctx, func() (err error) {
		resp, err = w.receive()
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, e := range resp.Events {
		revision := e.GetKv().GetModRevision()
		if revision != w.seen && revision != w.seen+1 {
			return nil, fmt.Errorf("%w: it sent revision %d after revision %d", ErrChangesLost, revision, w.seen)
		}
		w.seen = revision
	}
	if !resp.Fragment {
		w.revision = w.seen
	}
	return resp.Events, nil
}

// retry opens a stream if there is none, and runs use. It repeats both while streams break.
func (w *watch) retry(ctx context.Context, use func() error) error {
	pauses := ctxutil.Backoff{First: 20 * time.Millisecond, Most: time.Second}
	for end := w.c.retryDeadline(); ; {
		err := w.open(ctx)
		if err == nil {
			err = use()
		}
		if err == nil {
			return nil
		}
		w.close()
		if !unanswered(err) || time.Now().After(end) || !ctxutil.Sleep(ctx, pauses.Next()) {
			return cmp.Or(ctx.Err(), w.c.explain(err))
		}
	}
}

// open makes sure that there is a stream. The stream ends with ctx.
func (w *watch) open(ctx context.Context) error {
	if w.stream != nil {
		return nil
	}
	// This request finds a member that has a quorum, and logs in.
	if _, err := w.c.revisionOf(ctx, allKeys()); err != nil {
		return err
	}
	streamCtx, cancel := context.WithCancel(w.c.withToken(ctx))
	stream, err := pb.NewWatchClient(w.c.conns[w.c.current.Load()]).Watch(streamCtx)
	if err != nil {
		cancel()
		return err
	}
	w.stream, w.cancel, w.seen = stream, cancel, w.revision
	create := &pb.WatchCreateRequest{Key: allKeys(), RangeEnd: allKeys(), StartRevision: w.revision + 1, Fragment: true, PrevKv: w.prevKV}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv has the error
	if _, err := w.receive(); err != nil || w.verify == nil {
		return err
	}
	return w.verify(ctx)
}

// receive returns the next response. A stream that is silent for the timeout counts as broken.
func (w *watch) receive() (*pb.WatchResponse, error) {
	silence := time.AfterFunc(w.c.cfg.Timeout, w.cancel)
	defer silence.Stop()
	resp, err := w.stream.Recv()
	switch {
	case errors.Is(err, io.EOF), status.Code(err) == codes.Canceled:
		return nil, status.Error(codes.Unavailable, "the watch has stopped sending changes")
	case err != nil:
		return nil, err
	case resp.CompactRevision != 0:
		return nil, errCompactedPast(w.revision)
	case resp.Canceled:
		return nil, fmt.Errorf("etcd has cancelled the watch of all keys: %s", resp.CancelReason)
	}
	return resp, nil
}

func errCompactedPast(revision int64) error {
	return fmt.Errorf("%w: it has compacted its history past revision %d", ErrChangesLost, revision)
}

func (w *watch) close() {
	if w.stream != nil {
		w.cancel()
		w.stream = nil
	}
}

// WriteAfter returns the first change after a revision, or nil if there is none. It passes over the deletion of a key whose lease has
// ended, because that needs no writer.
func (c *Client) WriteAfter(ctx context.Context, revision int64) (*pb.KeyValue, error) {
	newest, err := c.newest(ctx, revision)
	if err != nil {
		return nil, err
	}
	w := &watch{c: c, revision: revision, prevKV: true}
	defer w.close()
	for w.revision < newest {
		events, err := w.next(ctx)
		if err != nil {
			return nil, err
		}
		var deleted []*pb.KeyValue
		for _, e := range events {
			if e.Type == pb.Event_DELETE && e.PrevKv != nil {
				deleted = append(deleted, e.PrevKv)
			}
		}
		ttls, err := c.timesToLive(ctx, deleted)
		if err != nil {
			return nil, c.explain(err)
		}
		for _, e := range events {
			expired := e.Type == pb.Event_DELETE && *ttls[e.PrevKv.GetLease()] < 0
			if !expired {
				return e.Kv, nil
			}
		}
	}
	return nil, nil
}
