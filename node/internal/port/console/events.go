package console

import (
	"context"
	"hash/maphash"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// ioTimeout is how long a client may take to send a request's body, or to read a piece of a stream.
	ioTimeout = 10 * time.Second
	// pieceBytes is that piece. A large event may take longer on a slow link.
	pieceBytes = 64 << 10
	// pingIntervals is how often a stream says that it lives.
	pingIntervals = 2
)

type event struct {
	name string
	data []byte
}

// serveEvents streams views as server-sent events that are named after them. Nothing queues for a slow client: it skips states.
func (c *Console) serveEvents(w http.ResponseWriter, r *http.Request, v Viewer) error {
	values := r.URL.Query()
	var queries []query
	for name := range strings.SplitSeq(values.Get("views"), ",") {
		q, err := parseQuery(name, values)
		if err != nil {
			return err
		}
		if slices.Contains(queries, q) {
			return invalid("views: %s is named twice", name)
		}
		queries = append(queries, q)
	}
	done, err := c.cfg.Backend.OpenStream(r)
	if err != nil {
		return err
	}
	defer done()
	c.viewers.Inc()
	defer c.viewers.Dec()

	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	events := make(chan event)
	for _, q := range queries { // a view that hangs does not hold up the others
		wg.Go(func() { c.follow(ctx, v, q, events) })
	}

	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // nginx would hold events back
	tick := time.NewTicker(pingIntervals * c.cfg.Interval)
	defer tick.Stop()
	ping := event{"ping", []byte("{}")}
	for e := ping; send(ctx, w, e) == nil && e.name != "end"; {
		select {
		case e = <-events:
		case <-tick.C:
			e = ping
		case <-ctx.Done():
			return nil
		}
		// The event may come from the read of another viewer, so this check is all that notices withdrawn rights.
		if now, err := c.cfg.Backend.Identify(r); err != nil {
			e = event{"end", errorJSON(err)}
		} else if now.Scope != v.Scope {
			e = event{"end", errorJSON(status.Error(codes.Aborted, "the access document has changed: connect again"))}
		}
	}
	return nil
}

// follow sends a view whenever it has changed, until ctx ends or the view is denied.
func (c *Console) follow(ctx context.Context, v Viewer, q query, events chan<- event) {
	seed := maphash.MakeSeed()
	shards := sentShards{seed: seed}
	var sent uint64
	for {
		s, err := c.cached(ctx, v, q)
		if err != nil {
			return
		}
		if sum := maphash.Bytes(seed, s.body); sum != sent {
			sent = sum
			e := event{q.view, s.body}
			if s.shards != nil {
				if e.data, err = shards.diff(s.shards); err != nil {
					e.data = errorJSON(err)
				}
			}
			select {
			case events <- e:
			case <-ctx.Done():
			}
		}
		if denied(s.err) {
			return
		}
		ctxutil.Sleep(ctx, time.Until(s.expires))
	}
}

func send(ctx context.Context, w http.ResponseWriter, e event) error {
	conn := http.NewResponseController(w)
	for _, text := range [][]byte{[]byte("event: " + e.name + "\ndata: "), e.data, []byte("\n\n")} {
		for piece := range slices.Chunk(text, pieceBytes) {
			if err := allowWrite(ctx, conn); err != nil {
				return err
			}
			if _, err := w.Write(piece); err != nil {
				return err
			}
		}
	}
	return conn.Flush()
}

// allowWrite moves the write deadline on. It looks at ctx afterwards, because it may have undone the deadline that Close sets.
func allowWrite(ctx context.Context, conn *http.ResponseController) error {
	if err := conn.SetWriteDeadline(time.Now().Add(ioTimeout)); err != nil {
		return err
	}
	return ctx.Err()
}
