package txn

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// proposesNothing is a cluster of two shards whose leader grants claims, but drops proposals, as it does while it hands over.
type proposesNothing struct{ prepared func() }

func (proposesNothing) Lookup(_ context.Context, key []byte, _ bool) ([]router.Route, error) {
	d := basetest.Desc(2, "", "m", 1)
	if !d.Contains(key) {
		d = basetest.Desc(3, "m", "", 1)
	}
	return []router.Route{{Desc: d, Leader: 1}}, nil
}

func (p proposesNothing) Send(_ context.Context, _ base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	resp := wire.Response{Code: wire.OK}
	if op.Code == wire.OpPrepare {
		p.prepared()
		resp.Code = wire.Unavailable
	}
	done(resp, nil)
}

// Shortly before a deadline, the router has no time for a pause, and fails at once.
func TestABatchDoesNotSpinUntilItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const most = 100
		ctx, cancel := context.WithTimeout(t.Context(), 8*time.Millisecond)
		defer cancel()
		prepares := 0
		cluster := proposesNothing{func() {
			prepares++
			if prepares > most {
				cancel()
			}
		}}
		routes := router.New(router.Config{Directory: cluster, Sender: cluster})
		c := New(Config{Node: 1, Router: routes, Clock: clock.Process(), Logger: slog.New(slog.DiscardHandler)})
		add := wire.Sub{Code: wire.OpAddBinary, Key: base.UserKey([]byte("a")), Value: make([]byte, 8)}
		put := wire.Sub{Code: wire.OpPut, Key: base.UserKey([]byte("z"))}
		steps := put.Append(add.Append(nil))
		b := &batch{c: c, op: wire.Op{Code: wire.OpTransact, Value: steps}, counters: countersOf(steps), claim: router.Claim{Owner: 1}}

		last := b.attempts(ctx)
		if last.outcome == committed || b.stalls == 0 || prepares > most {
			t.Errorf("the outcome is %s (%s), after %d stalls and %d Prepares", last.outcome, last.response.Payload, b.stalls, prepares)
		}
	})
}
