package router

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// slowWorld takes a millisecond for each operation, and may answer in place of its world.
type slowWorld struct {
	*world
	respond func(op *wire.Op) *wire.Response // nil result: the world answers
}

func (w slowWorld) Send(ctx context.Context, to base.StoreID, op *wire.Op, done func(wire.Response, error)) {
	time.Sleep(time.Millisecond)
	if resp := w.respond(op); resp != nil {
		done(*resp, nil)
		return
	}
	w.world.Send(ctx, to, op, done)
}

// oneKeyPerShard returns a router for so many shards with one row each.
func oneKeyPerShard(shards int, respond func(op *wire.Op) *wire.Response) (*Router, *world) {
	var splits []int
	for i := 1; i < shards; i++ {
		splits = append(splits, i)
	}
	w := newWorld(shards, splits...)
	return New(Config{Directory: w, Sender: slowWorld{w, respond}, Sessions: true, Cluster: func() base.ClusterID { return base.ClusterID{} }}), w
}

func TestDeleteRangeWorksOnManyShardsAtATime(t *testing.T) {
	// A shard takes one round, or more if the router has to find its leader.
	for shards, want := range map[int]struct{ least, most time.Duration }{8: {8, 24}, 512: {8, 90}} {
		synctest.Test(t, func(t *testing.T) {
			r, w := oneKeyPerShard(shards, func(*wire.Op) *wire.Response { return nil })
			began := time.Now()
			n, err := r.DeleteRange(t.Context(), base.UserStart(), base.UserEnd())
			rounds := time.Since(began) / time.Millisecond
			if err != nil || n != shards || len(w.rows) != 0 || rounds < want.least || rounds > want.most {
				t.Errorf("%d of %d shards in %d rounds, with %d rows left: %v", n, shards, rounds, len(w.rows), err)
			}
		})
	}
}

func TestDeleteRangeDeletesEachShardInOnePieceAfterMergesThatItHasNotSeen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shards = 64
		r, w := oneKeyPerShard(shards, func(*wire.Op) *wire.Response { return nil })
		for i := range shards {
			if _, err := r.Do(t.Context(), wire.Op{Code: wire.OpGet, Key: key(i)}); err != nil {
				t.Fatal(err)
			}
		}
		for i := 9; i < shards-2; i += 3 {
			w.mergeLocked(key(i))
		}
		if n, err := r.DeleteRange(t.Context(), base.UserStart(), base.UserEnd()); n != len(w.shards) || len(w.rows) != 0 || err != nil {
			t.Errorf("%d deletions in %d shards, with %d rows left: %v", n, len(w.shards), len(w.rows), err)
		}
	})
}

func TestResolvingADeleteRangeSettlesAllItsUnknownParts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		open, resolving := make(map[wire.Session]bool), false
		r, _ := oneKeyPerShard(64, func(op *wire.Op) *wire.Response {
			mu.Lock()
			defer mu.Unlock()
			switch {
			case resolving:
				delete(open, op.Session)
				return &wire.Response{}
			case bytes.Equal(op.Key, key(41)):
				return &wire.Response{Code: wire.Invalid}
			case bytes.Compare(op.Key, key(41)) > 0:
				open[op.Session] = true
				return &wire.Response{Code: wire.Ambiguous, Flags: wire.FlagRecorded}
			}
			return nil
		})
		n, err := r.DeleteRange(t.Context(), base.UserStart(), base.UserEnd())
		e, _ := errors.AsType[*Error](err)
		if n != 41 || !errors.Is(err, ErrAmbiguous) || len(open) < 2 {
			t.Fatalf("%d shards are done, and %d are unknown: %v", n, len(open), err)
		}
		resolving = true
		if _, applied, err := r.Resolve(t.Context(), e.Unresolved); applied || err != nil || len(open) > 0 {
			t.Errorf("applied is %t, and %d parts may still happen: %v", applied, len(open), err)
		}
	})
}
