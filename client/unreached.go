package client

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
)

// unreachedAfter is how long the first connection to a node may take before the user is told.
const unreachedAfter = 2 * time.Second

// unreached warns once of each node that the client needs and has never reached. That is how it looks from behind a port that
// is forwarded to one node of several. Operations go on trying, since the node may only be down.
type unreached struct {
	log *slog.Logger // nil once the client is closed

	mu     sync.Mutex
	timers map[base.StoreID]*time.Timer // a nil timer: the node was reached
}

// trying is called before a stream to a node is opened. It reports whether the node has never been reached.
func (u *unreached) trying(id base.StoreID, addr string) (never bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if t, known := u.timers[id]; known || u.log == nil {
		return t != nil
	}
	if u.timers == nil {
		u.timers = make(map[base.StoreID]*time.Timer)
	}
	u.timers[id] = time.AfterFunc(unreachedAfter, func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		if u.timers[id] != nil {
			u.log.Warn(fmt.Sprintf("cannot reach %s at %s", id, addr), "remedy",
				"if the node is up, make that address reachable, or forward a port to each node and list all the ports as endpoints")
		}
	})
	return true
}

func (u *unreached) reached(id base.StoreID) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if t := u.timers[id]; t != nil {
		t.Stop()
		u.timers[id] = nil
	}
}

// close sees to it that nothing is logged after it.
func (u *unreached) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, t := range u.timers {
		if t != nil {
			t.Stop()
		}
	}
	u.log, u.timers = nil, nil
}

// findSeed asks the endpoints that have not answered yet who they are, until one is the node: it may be the only way there.
func (n *nodes) findSeed(ctx context.Context, id base.StoreID) {
	ctx, cancel := context.WithTimeout(ctx, whereTimeout)
	defer cancel()
	var asked sync.WaitGroup
	for _, seed := range n.seeds {
		if cc, err := n.conn(seed); err == nil && cc.Node() == 0 {
			asked.Go(func() {
				_, _ = n.ask(ctx, seed, base.UserStart(), false) // the connection notes who answers
				if cc.Node() == id {
					cancel()
				}
			})
		}
	}
	asked.Wait()
}
