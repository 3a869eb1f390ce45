package router

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/wire"
)

// electing is a cluster of one shard that has no leader for its first requests.
type electing struct{ requests, until int }

func (*electing) Lookup(context.Context, []byte, bool) ([]Route, error) {
	return []Route{{Desc: basetest.Desc(2, "", "", 1), Leader: 1}}, nil
}

func (e *electing) Send(_ context.Context, _ base.StoreID, _ *wire.Op, done func(wire.Response, error)) {
	resp := wire.Response{Code: wire.OK}
	if e.requests++; e.requests < e.until {
		resp.Code = wire.Unavailable
	}
	done(resp, nil)
}

// Unclaim outlasts its context, so a wish to give up can end neither it nor its pauses.
func TestUnclaimPausesAlthoughItsCallerGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, wanted := &electing{until: 1000}, make(chan struct{})
		close(wanted)
		ctx, cancel := WithGiveUp(t.Context(), wanted)
		defer cancel()

		New(Config{Directory: cluster, Sender: cluster}).Unclaim(ctx, Claim{Owner: 1, Keys: [][]byte{base.UserKey([]byte("a"))}})
		if cluster.requests < 2 || cluster.requests >= cluster.until || ctx.Err() != nil {
			t.Errorf("it has sent %d requests, and its caller's context has the error %v", cluster.requests, ctx.Err())
		}
	})
}
