package node

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// clockTest is a cluster of three nodes with one shard of rows.
type clockTest struct {
	t    *testing.T
	ps   []*proc
	rows *client.Range
}

func newClockTest(t *testing.T) *clockTest {
	ps := startSettled(t, 3, 1)
	db := testutil.Result(openDB(testContext(t), t, addrs(ps)))(t)
	t.Cleanup(func() { db.Close() })
	return &clockTest{t, ps, db.All()}
}

func (c *clockTest) lead(p *proc) {
	c.t.Helper()
	eventually(c.t, "the node leads", func(ctx context.Context) error {
		_, err := p.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(p.store())})
		return err
	})
}

func (c *clockTest) put(key string, ttl time.Duration) (version uint64) {
	c.t.Helper()
	return uint64(testutil.Result(c.rows.PutWith(testContext(c.t), []byte(key), nil, client.TTL(ttl)))(c.t))
}

// want checks with a get and with a condition whether a row exists.
func (c *clockTest) want(key string, exists bool) {
	c.t.Helper()
	_, err := c.rows.Get(testContext(c.t), []byte(key))
	if exists && err != nil || !exists && !errors.Is(err, client.ErrNotFound) {
		c.t.Errorf("get %s: %v; the row should exist: %t", key, err, exists)
	}
	_, err = c.rows.Batch(testContext(c.t), client.NewBatch().IfPresent([]byte(key)))
	if exists && err != nil || !exists && !errors.Is(err, client.ErrConflict) {
		c.t.Errorf("condition on %s: %v; the row should exist: %t", key, err, exists)
	}
}

func TestRowsExpireOnTimeUnderALeaderWithAWrongClock(t *testing.T) {
	for name, offset := range map[string]time.Duration{"ahead": 3 * time.Hour, "behind": -3 * time.Hour} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newClockTest(t)
			wrong := c.ps[2]
			c.lead(wrong)
			c.put("before", time.Hour)
			wrong.Clock.SetOffset(offset)
			c.want("before", true)
			c.put("short", 2*time.Second)
			version := c.put("during", 10*time.Second)
			if age := time.Since(wire.TimeOf(version)); age.Abs() > time.Minute { // session records expire by versions
				t.Errorf("a new version looks %s old", age)
			}
			time.Sleep(3 * time.Second)
			c.want("short", false)

			c.lead(c.ps[0])
			c.want("before", true)
			c.want("during", true)
			time.Sleep(8 * time.Second)
			c.want("during", false)
		})
	}
}

// The node that starts has never known the right time, and has only one peer to ask.
func TestRowsExpireLateWhileNoMajorityOfClocksAgrees(t *testing.T) {
	const ttl, wrongBy = 20 * time.Second, 40 * time.Second
	for name, offset := range map[string]time.Duration{"ahead": wrongBy, "behind": -wrongBy} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c := newClockTest(t)
			wrong := c.ps[2]
			c.put("before", wrongBy)
			wrong.halt()
			c.ps[1].halt()
			wrong.Clock.SetOffset(offset)
			wrong.start()
			c.lead(wrong)
			c.want("before", true)
			c.put("during", ttl)

			wrong.Clock.SetOffset(0)
			time.Sleep(ttl - time.Second)
			c.want("during", true)
			time.Sleep(wrongBy + 2*time.Second)
			c.want("during", false)
		})
	}
}
