package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/ctxutil"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

var (
	// ErrChangesLost means that etcd cannot deliver all changes after a revision.
	ErrChangesLost = errors.New("some changes can no longer be read from etcd")
	// ErrRevisionSkipped means that a watch has left a revision out, as no sound etcd does.
	ErrRevisionSkipped = errors.New("the watch of etcd has left changes out")
)

// watch reads the changes of all keys, and moves to another member if its own fails. Every revision changes at least one key, so a
// watch of all keys notices a missing revision, and needs no progress notifications to know where it stands.
//
// It asks for no fragments, and accepts a response of any size. etcd measures a fragment again for each change that it adds, so the
// fragments of one deletion of 60,000 keys take it minutes.
type watch struct {
	c *Client
	// revision is the last one that next has returned. After a failure, the watch continues with the one that follows.
	revision int64
	prevKV   bool
	// verify, if it is set, runs for each new stream before any of its changes is returned.
	verify func(context.Context) error

	stream pb.Watch_WatchClient // nil if none is open
	cancel context.CancelFunc
}

// next returns all changes of the next revisions, which the caller must know to exist.
func (w *watch) next(ctx context.Context) ([]*pb.Event, error) {
	var resp *pb.WatchResponse
	err := w.retry(ctx, func() (err error) {
		resp, err = w.receive()
		return err
	})
	if err != nil {
		return nil, err
	}
	last := w.revision
	for _, e := range resp.Events {
		revision := e.GetKv().GetModRevision()
		if revision != last && revision != last+1 {
			return nil, fmt.Errorf("%w: it sent revision %d after revision %d", ErrRevisionSkipped, revision, last)
		}
		last = revision
	}
	w.revision = last
	return resp.Events, nil
}

// retry opens a stream if there is none, and runs use. It repeats both while streams break.
func (w *watch) retry(ctx context.Context, use func() error) error {
	pauses := ctxutil.Backoff{First: firstPause, Most: time.Second}
	for end := w.c.retryDeadline(); ; {
		err := w.open(ctx)
		if err == nil {
			err = use()
		}
		if err == nil {
			return nil
		}
		w.close()
		if !gotNoResponse(err) || time.Now().After(end) || !ctxutil.Sleep(ctx, pauses.Next()) {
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
	stream, err := pb.NewWatchClient(w.c.conns[w.c.current.Load()]).Watch(streamCtx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		cancel()
		return err
	}
	w.stream, w.cancel = stream, cancel
	create := &pb.WatchCreateRequest{Key: allKeys(), RangeEnd: allKeys(), StartRevision: w.revision + 1, PrevKv: w.prevKV}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv has the error
	if _, err := w.receive(); err != nil || w.verify == nil {
		return err
	}
	return w.verify(ctx)
}

// receive returns the next response. A stream that is silent for the timeout counts as broken. The response may only be large, though,
// so the next stream gets more time.
func (w *watch) receive() (*pb.WatchResponse, error) {
	silence := time.AfterFunc(w.c.cfg.Timeout*time.Duration(1+w.c.silences.Load()), w.cancel)
	resp, err := w.stream.Recv()
	if !silence.Stop() {
		w.c.silences.Add(1)
	} else if len(resp.GetEvents()) > 0 {
		w.c.silences.Store(0)
	}
	switch {
	case errors.Is(err, io.EOF), status.Code(err) == codes.Canceled:
		return nil, status.Error(codes.Unavailable, "the watch has stopped sending changes")
	case status.Code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "larger than max"): // gRPC has only the text
		return nil, fmt.Errorf("%w: those after revision %d are too large for one response", ErrChangesLost, w.revision)
	case err != nil:
		return nil, err
	case resp.CompactRevision != 0:
		return nil, errCompactedPast(w.revision)
	case resp.Canceled && isStaleLogin(resp.CancelReason): // the next stream logs in again
		return nil, status.Error(codes.Unavailable, resp.CancelReason)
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

// WriteAfter returns the first change after a revision that a program has made. If there is none, it returns nil and the revision up to
// which it has looked. It passes over the deletion of a key whose lease has ended, because that needs no writer. It fails with
// ErrChangesLost if a compaction hides the response.
func (c *Client) WriteAfter(ctx context.Context, revision int64) (write *pb.KeyValue, through int64, _ error) {
	newest, err := c.newest(ctx, revision)
	if err != nil {
		return nil, 0, err
	}
	w := &watch{c: c, revision: revision, prevKV: true}
	defer w.close()
	var undecided error
	for w.revision < newest {
		events, err := w.next(ctx)
		if err != nil {
			return nil, 0, err
		}
		var deleted []*pb.KeyValue
		for _, e := range events {
			if e.Type != pb.Event_DELETE {
				break
			}
			deleted = append(deleted, e.PrevKv)
		}
		states, err := c.leaseStates(ctx, leasesOf(deleted))
		if err != nil {
			return nil, 0, err
		}
		for _, e := range events {
			switch lease := e.PrevKv.GetLease(); {
			case e.Type != pb.Event_DELETE:
				return e.Kv, 0, nil
			case e.PrevKv == nil: // the key may have had a lease
				undecided = errCompactedPast(e.Kv.ModRevision - 1)
			case lease == 0, states[lease].remaining > 0: // the leader may still have a lease that has just expired
				return e.Kv, 0, nil
			}
		}
	}
	return nil, w.revision, undecided
}
