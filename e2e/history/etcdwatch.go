package history

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// EtcdWatch is one watch on one stream. A watch that resumes on another stream is a new EtcdWatch with a start revision.
type EtcdWatch struct {
	Request *etcdpb.WatchCreateRequest
	// Responses begin with the one that confirms the creation, and include the responses to the stream's progress requests. Fragments
	// are joined.
	Responses []EtcdWatchResponse
}

// EtcdWatchResponse is a response, and when it was received.
type EtcdWatchResponse struct {
	At time.Duration
	*etcdpb.WatchResponse
}

func (r EtcdWatchResponse) isProgress() bool { return len(r.Events) == 0 && !r.Created && !r.Canceled }

// complete reports whether the watch gets all events.
func (w *EtcdWatch) complete() bool {
	return string(w.Request.Key) == "\x00" && string(w.Request.RangeEnd) == "\x00" && len(w.Request.Filters) == 0
}

func (w *EtcdWatch) wants(e *etcdpb.Event) bool {
	filter := etcdpb.WatchCreateRequest_NOPUT
	if e.Type == etcdpb.Event_DELETE {
		filter = etcdpb.WatchCreateRequest_NODELETE
	}
	return inRange(e.Kv.Key, w.Request.Key, w.Request.RangeEnd) && !slices.Contains(w.Request.Filters, filter)
}

// wanted returns the events of a watch from one revision through another.
func (c *etcdChecker) wanted(w *EtcdWatch, from, through int64) (events []*etcdpb.Event) {
	for rev := from; rev <= through; rev++ {
		for _, e := range c.events[rev] {
			if w.wants(e) {
				events = append(events, e)
			}
		}
	}
	return events
}

func (c *etcdChecker) checkWatch(w *EtcdWatch) error {
	var next int64 // the first revision that the watch has not covered
	for i, r := range w.Responses {
		var err error
		switch rev := r.Header.GetRevision(); {
		case r.Created != (i == 0):
			err = errors.New("the first response of a watch, and no other, must confirm its creation")
		case r.Canceled && r.CompactRevision == 0:
			err = errors.New("a watch was canceled")
		case r.Canceled:
			if r.CompactRevision <= next || r.CompactRevision > c.compactions.possibleAt(r.At) {
				err = fmt.Errorf("revision %d is said to be compacted, but neither a client nor a limit explains that", next)
			}
		case r.Created:
			next = cmp.Or(w.Request.StartRevision, rev+1)
		case r.isProgress():
			if missed := c.wanted(w, next, rev); len(missed) > 0 {
				err = fmt.Errorf("progress has overtaken the events %s", brief(missed...))
			} else if rev < next-1 {
				err = fmt.Errorf("progress goes back from revision %d", next-1)
			}
			next = rev + 1
		default:
			last := r.Events[len(r.Events)-1].Kv.ModRevision
			if want := c.wanted(w, next, last); !sameEvents(withoutPrevious(r.Events), want) {
				err = fmt.Errorf("a watch misses, repeats, reorders or splits events: from revision %d it should get %s", next, brief(want...))
			} else {
				err = c.checkPrevious(w, r)
			}
			next = last + 1
		}
		if err != nil {
			return fmt.Errorf("%w\nthe response at %s: %s", err, r.At, brief(r.WatchResponse))
		}
	}
	return nil
}

// checkPrevious checks the previous values of events. As in etcd, one may be missing if its revision was compacted.
func (c *etcdChecker) checkPrevious(w *EtcdWatch, r EtcdWatchResponse) error {
	for _, e := range r.Events {
		rev := e.Kv.ModRevision
		var want *etcdpb.KeyValue
		if w.Request.PrevKv && e.Kv.CreateRevision != rev {
			want = c.store.get(string(e.Kv.Key), rev-1)
		}
		if !proto.Equal(e.PrevKv, want) && (e.PrevKv != nil || rev > c.compactions.possibleAt(r.At)) {
			return fmt.Errorf("the previous value of %.40q at revision %d should be {%s}", e.Kv.Key, rev, brief(want))
		}
	}
	return nil
}
