package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// draggingClock jumps ahead each time that it is read while slow is set, so that every look-up seems to have waited for the disk.
type draggingClock struct {
	clock.Clock
	slow  atomic.Bool
	ahead atomic.Int64
}

func (c *draggingClock) Boot() time.Duration {
	if c.slow.Load() {
		c.ahead.Add(int64(110 * time.Microsecond))
	}
	return c.Clock.Boot() + time.Duration(c.ahead.Load())
}

func TestSlowGetsRunBesideTheirStreamUntilTheyAreFastAgain(t *testing.T) {
	inVirtualTime(t, testSlowGetsRunBesideTheirStreamUntilTheyAreFastAgain)
}

func testSlowGetsRunBesideTheirStreamUntilTheyAreFastAgain(t *testing.T) {
	dragging := &draggingClock{Clock: clock.Process()}
	p, d := oneNodeWith(t, func(c *Config) { c.Clock = dragging })
	c := openOps(t, p, rpc.ClassClient)
	// One row alone fills what a stream may hold of responses, and another is absent.
	const rows = 40
	valueOf := func(i uint64) string { return fmt.Sprint(i) + string(make([]byte, i%20/19*(300<<10))) }
	var gets []wire.Op
	for i := range uint64(rows) {
		if gets = append(gets, op(d, wire.OpGet, i, fmt.Sprint("k", i), "")); i > 0 {
			c.send(op(d, wire.OpPut, i, fmt.Sprint("k", i), valueOf(i)))
			c.responses(1)
		}
	}
	parallel := func() float64 { return testutil.Metric(t, p.n.reg, "shardd_node_parallel_gets_total") }
	// read returns how many of the Gets ran beside the stream.
	read := func(gets []wire.Op) int {
		before := parallel()
		c.send(gets...)
		for i, resp := range c.responses(len(gets)) {
			if i == 0 && resp.Code != wire.NotFound || i > 0 && (resp.Code != wire.OK || !bytes.Equal(resp.Payload, []byte(valueOf(i)))) {
				t.Fatalf("row %d: %s %.20q", i, resp.Code, resp.Payload)
			}
		}
		return int(parallel() - before)
	}
	until := func(what string, cond func() bool) {
		eventually(t, what, func(context.Context) error {
			for range 50 {
				if cond() {
					return nil
				}
			}
			return errors.New("not yet")
		})
	}

	dragging.slow.Store(true)
	until("all Gets run beside the stream", func() bool { return read(gets) == rows })
	// Large responses count as pages for as long as their client does not read them, and no longer.
	deaf := openOps(t, p, rpc.ClassClient)
	for i := range uint64(400) {
		deaf.send(op(d, wire.OpGet, i, "k19", ""))
	}
	pages := func(what string, want func(int64) bool) {
		eventually(t, what, func(context.Context) error {
			if n := p.n.requests.Pages(); !want(n) {
				return fmt.Errorf("%d pages", n)
			}
			return nil
		})
	}
	pages("unread answers count", func(n int64) bool { return n > 0 })
	deaf.stop()
	pages("the pages are given back", func(n int64) bool { return n == 0 })

	dragging.slow.Store(false)
	until("the stream runs them itself", func() bool { return read(gets[:10]) == 0 })
}
