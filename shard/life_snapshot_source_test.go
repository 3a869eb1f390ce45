package shard

import (
	"context"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestOnlyASoundFollowerOfTheLeadersTermIsASnapshotSource(t *testing.T) {
	c, _ := liveShard(t, nil)
	store := c.nodes[2].store
	r := store.replicas.lookup(7)
	term, index := r.lead.Load().term, r.applied.Load()
	expired, cancel := context.WithCancel(t.Context())
	cancel()
	refuses := func(what string, term, index uint64) {
		if _, err := store.SnapshotSource(expired, 7, term, index); err == nil {
			t.Errorf("no error for %s", what)
		}
	}
	refuses("a deposed leader", term-1, index)
	refuses("a follower that lags", term, index+1)

	source := testutil.Result(store.SnapshotSource(expired, 7, term, index))(t)
	source.Failed(context.DeadlineExceeded)
	testutil.Must(t, source.Check())
	source.Failed(engine.ErrCorrupt)
	if source.Check() == nil {
		t.Error("a damaged replica goes on sending")
	}
	refuses("a damaged follower", term, index)
}
