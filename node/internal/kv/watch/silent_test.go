package watch_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
)

// One response for each silent watcher would be more than the node's memory for watches.
func TestWatchersThatStopReadingDelayNoOther(t *testing.T) {
	const silent, rounds, rows = 40, 12, 20
	fromNow := &pb.WatchRequest_Now{Now: true}
	for name, kind := range map[string]struct {
		ownConnections, ownRanges, withRows, goClient bool
		mayWait                                       time.Duration // until the node has noticed them
	}{
		"one range":                       {},
		"one range with rows":             {withRows: true},
		"many ranges":                     {ownRanges: true},
		"many connections with rows":      {ownConnections: true, withRows: true},
		"many connections and ranges":     {ownConnections: true, ownRanges: true, mayWait: 3 * time.Second},
		"many Go clients and many ranges": {ownConnections: true, ownRanges: true, goClient: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := start(t, 1, withMemory(256<<20))
				c.putRows("a", 3*rows)
				watched := c.db.Prefix([]byte("a"))
				prompt := c.watch(watched, client.FromNow())
				prompt.expect("mark")

				shared := c.dial(c.Endpoints()[0])
				for i := range silent {
					cc, req := shared, &pb.WatchRequest{Start: []byte("a"), End: []byte("b"), Packed: i%2 == 0}
					if kind.ownRanges {
						req.End = fmt.Appendf(nil, "b%d", i)
					}
					if kind.goClient {
						r, err := c.Client(t).Range(req.Start, req.End)
						c.check(err)
						c.watch(r, client.FromNow()).expect("mark")
						continue
					}
					if kind.ownConnections {
						cc = c.dial(c.Endpoints()[0])
					}
					if !kind.withRows {
						req.From = fromNow
					}
					_, err := pb.NewWatchServiceClient(cc).Watch(c.ctx, req)
					c.check(err)
				}

				const allowed = 100 * time.Millisecond
				for round := range rounds {
					time.Sleep(500 * time.Millisecond)
					c.putRows("a", rows)
					began := time.Now()
					for i := range rows {
						prompt.expect(fmt.Sprintf("put a%03d %s", i, make([]byte, 8)))
					}
					if took := time.Since(began); took > allowed+kind.mayWait {
						t.Errorf("the changes of round %d took %s", round, took)
					}
				}
				began := time.Now()
				m, err := watched.Mirror(c.ctx)
				c.check(err)
				defer m.Close()
				if took := time.Since(began); took > time.Second || m.Len() != 3*rows {
					t.Errorf("a new watcher got %d rows in %s", m.Len(), took)
				}
			})
		})
	}
}
