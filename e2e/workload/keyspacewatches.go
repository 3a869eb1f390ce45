package workload

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/e2e/history"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// etcdWatcher is some watches that share a stream. When the stream ends, they resume on another one.
type etcdWatcher struct {
	watches []*etcdWatch
}

type etcdWatch struct {
	request *etcdpb.WatchCreateRequest
	next    atomic.Int64 // the revision at which to resume; 0 means the present
}

// reached returns the last revision that the first watch has covered.
func (w *etcdWatcher) reached() int64 { return w.watches[0].next.Load() - 1 }

// newEtcdWatchers returns the watcher that records all revisions, and the others.
func newEtcdWatchers() (recorder *etcdWatcher, others []*etcdWatcher) {
	watcher := func(requests ...*etcdpb.WatchCreateRequest) *etcdWatcher {
		w := &etcdWatcher{}
		for i, req := range requests {
			req.WatchId = int64(i + 1)
			w.watches = append(w.watches, &etcdWatch{request: req})
		}
		return w
	}
	recorder = watcher(&etcdpb.WatchCreateRequest{Key: allKeys, RangeEnd: allKeys})
	recorder.watches[0].next.Store(1)
	noPuts := []etcdpb.WatchCreateRequest_FilterType{etcdpb.WatchCreateRequest_NOPUT}
	return recorder, []*etcdWatcher{
		watcher(
			&etcdpb.WatchCreateRequest{Key: sharedKeys, RangeEnd: sharedKeysEnd, PrevKv: true, ProgressNotify: true},
			&etcdpb.WatchCreateRequest{Key: leasedKeys, RangeEnd: leasedKeysEnd, Filters: noPuts, ProgressNotify: true},
		),
		watcher(
			&etcdpb.WatchCreateRequest{Key: KeyspaceKeys()[3], PrevKv: true, ProgressNotify: true},
			&etcdpb.WatchCreateRequest{Key: LargeKeyspaceKey(LargeChangeKeys - 10), RangeEnd: largeKeysEnd, PrevKv: true, Fragment: true},
		),
	}
}

// follow keeps a watcher going until the client is stopped. Now and then the watcher asks for progress, or moves to another node.
// Except for the recorder, it may then go back in time, or skip to the present.
func (c *etcdClient) follow(w *etcdWatcher) {
	nudger := c.newClient(c.ctx)
	for c.ctx.Err() == nil {
		c.reconnect()
		if w != c.recorder && c.oneIn(3) {
			w.watches[0].next.Store(max(0, oneOf(c.rnd, 0, c.Revision()-c.rnd.Int64N(40))))
		}
		err := c.stream(w.watches, func() bool { return false }, func(ctx context.Context, requestProgress func()) {
			for nudger.ctx = ctx; nudger.wait() && !nudger.oneIn(12); {
				if nudger.oneIn(3) {
					requestProgress()
				}
			}
		})
		if !errors.Is(err, errWatchCompacted) {
			ctxutil.Sleep(c.ctx, time.Duration(c.rnd.Int64N(int64(2*time.Second))))
		}
	}
}

// catchUp returns once a watcher has covered all revisions that clients have seen.
func (c *etcdClient) catchUp(w *etcdWatcher) {
	goal := c.Revision()
	c.until("a watcher catches up", WaitTimeout, func() error { return c.watchThrough(w, goal) })
}

// watchThrough makes one attempt to let a watcher cover a revision.
func (c *etcdClient) watchThrough(w *etcdWatcher, goal int64) error {
	isDone := func(w *etcdWatch) bool { return w.next.Load() > goal }
	behind := func() []*etcdWatch { return slices.DeleteFunc(slices.Clone(w.watches), isDone) }
	if len(behind()) == 0 {
		return nil
	}
	return c.stream(behind(), func() bool { return len(behind()) == 0 }, func(ctx context.Context, requestProgress func()) {
		requestProgress()
		ctxutil.Sleep(ctx, 10*time.Second)
	})
}

var errWatchCompacted = errors.New("a watch has ended as compacted")

// stream runs watches on one stream until it fails, a watch is canceled, done returns true, or drive returns.
func (c *etcdClient) stream(watches []*etcdWatch, done func() bool, drive func(ctx context.Context, requestProgress func())) error {
	var driver sync.WaitGroup
	defer driver.Wait()
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	opening := time.AfterFunc(3*time.Second, cancel)
	stream, err := etcdpb.NewWatchClient(c.conn).Watch(ctx)
	if opening.Stop(); err != nil {
		return c.watchEnded(err)
	}
	records := make([]*history.EtcdWatch, len(watches))
	for i, w := range watches {
		records[i] = &history.EtcdWatch{Request: proto.CloneOf(w.request)}
		records[i].Request.StartRevision = w.next.Load()
	}
	c.mu.Lock()
	c.watches = append(c.watches, records...)
	c.mu.Unlock()
	driver.Go(func() {
		defer cancel()
		// Recv returns the reason why a Send has failed.
		for _, r := range records {
			_ = stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: r.Request}})
		}
		drive(ctx, func() {
			_ = stream.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_ProgressRequest{ProgressRequest: &etcdpb.WatchProgressRequest{}}})
		})
	})
	for !done() {
		resp, err := stream.Recv()
		for resp.GetFragment() && err == nil {
			first := resp.Events
			if resp, err = stream.Recv(); err == nil {
				resp.Events = append(first, resp.Events...)
			}
		}
		if err != nil {
			return c.watchEnded(err)
		}
		// A jump of the clock can expire a token right after the login. Like etcd's client, the caller opens another stream.
		if resp.Canceled && resp.CancelReason == etcdpb.ErrInvalidAuthToken.Error() {
			return etcdpb.ErrInvalidAuthToken
		}
		for i, w := range watches {
			// The response to a progress request is for all watches that have been created.
			if resp.WatchId == w.request.WatchId || resp.WatchId < 0 && (resp.Canceled || len(records[i].Responses) > 0) {
				c.receive(w, records[i], resp)
			}
		}
		if resp.Canceled {
			return errWatchCompacted // the checker rejects any other reason
		}
	}
	return nil
}

// deletesAllLongKeys reports whether one revision among the events deletes as many keys as FillLarge writes.
func deletesAllLongKeys(events []*etcdpb.Event) bool {
	deletions := map[int64]int{}
	for _, e := range events {
		if e.Type == etcdpb.Event_DELETE {
			if deletions[e.Kv.ModRevision]++; deletions[e.Kv.ModRevision] == LargeChangeKeys {
				return true
			}
		}
	}
	return false
}

func (c *etcdClient) watchEnded(err error) error {
	if !history.EtcdExcused(err) {
		c.t.Errorf("the %s: no fault explains the end of a watch stream: %v", c.name, err)
	}
	return fmt.Errorf("the watch stream has ended: %w", err)
}

// receive records a response, and moves the position of the watch.
func (c *etcdClient) receive(w *etcdWatch, record *history.EtcdWatch, resp *etcdpb.WatchResponse) {
	record.Responses = append(record.Responses, history.EtcdWatchResponse{At: c.now(), WatchResponse: resp})
	covered := resp.Header.GetRevision()
	switch {
	case resp.Canceled:
		c.count("watch of a compacted revision", true)
		w.next.Store(resp.CompactRevision) // the changes of that revision itself are kept
		return
	case resp.Created:
		w.next.CompareAndSwap(0, covered+1)
		return
	case len(resp.Events) > 0:
		c.count("watch events", true)
		if w == c.recorder.watches[0] && deletesAllLongKeys(resp.Events) {
			c.count("deletion in several batches", true)
		}
		covered = resp.Events[len(resp.Events)-1].Kv.ModRevision
	default:
		c.count("watch progress", true)
	}
	w.next.Store(covered + 1)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest = max(c.latest, covered)
}
