package txn

import (
	"bytes"
	"context"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

// Stamped keys must grow in the order in which their commits are acknowledged (T22). Suppose that the shard of a log prepares a batch
// at 100, and another participant at 105. The batch is committed with version 105, but the log's shard learns that only from the Resolve,
// for which no client waits. The client's next put could get 101. So the coordinator first raises the floor of that shard.

// afterRaising returns a function that calls done with the response to a batch, once later stamped puts of its prefixes will get higher
// versions. That also holds for a response from a session record, whose first coordinator may have died. The function does not block.
func (c *Coordinator) afterRaising(steps []byte, timeout time.Duration, done func(wire.Response)) func(wire.Response) {
	var keys [][]byte // one for each run of steps with the same prefix
	for _, key := range wire.Placeholders(steps) {
		if n := len(keys); n == 0 || !bytes.Equal(wire.WithoutPlaceholder(key), wire.WithoutPlaceholder(keys[n-1])) {
			keys = append(keys, bytes.Clone(key))
		}
	}
	if keys == nil {
		return done
	}
	deadline := time.Now().Add(timeout)
	return func(resp wire.Response) {
		if resp.Code != wire.OK {
			done(resp)
			return
		}
		c.running.Go(func() {
			ctx, cancel := context.WithDeadline(c.ctx, deadline)
			defer cancel()
			if err := c.raiseFloors(ctx, keys, resp.Arg); err != nil {
				resp = textResponse(wire.Ambiguous, reasonOf(err))
			}
			done(resp)
		})
	}
}

// raiseFloors gives all later writes in the shards of some placeholders versions above one. A read does that without a log entry, and
// a placeholder is never locked. But a leader refuses to read far ahead of its clock, so the Resolve of no batch is the second choice.
func (c *Coordinator) raiseFloors(ctx context.Context, keys [][]byte, version uint64) error {
	reads := make([]wire.Op, len(keys))
	for i, key := range keys {
		reads[i] = wire.Op{Code: wire.OpGet, Key: key, Past: wire.Recheck, At: version}
	}
	var refused []wire.Span
	c.cfg.Router.DoEach(ctx, reads, func(i int, _ wire.Response, err error) {
		if err != nil {
			refused = append(refused, wire.SpanOf(keys[i]))
		}
	})
	return c.resolve(ctx, wire.TxnID{}, refused, version)
}
