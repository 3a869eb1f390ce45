package simulator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/test/memnet"
)

// A seed may end with too few leaders for the check, so this test places them.
func TestABatchWithALatePrepareIsAtomic(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		c := startPlainCluster(t, 3)
		s := &simulation{cluster: c, dice: newDice(1), db: c.openClient("client1"), bare: c.openClient("client2", client.WithoutSessions())}
		shards, err := c.shards(t.Context())
		c.must("list the shards", err)
		var keys [][]byte
		for i, m := range c.all() {
			_, err := c.admin.TransferLeader(t.Context(), shards[i+1].GetShardId(), m.id.Load())
			c.must("transfer a leadership", err)
			keys = append(keys, unusedKey(shards[i+1]))
		}
		s.delayAPrepare(t.Context(), keys, c.all())
	})
}

// checkALatePrepareIsRejected holds back one Prepare of a batch, so that another participant's leader aborts the attempt first
// (rule T3). That takes three leaders and a fault of only one link, which a storm seldom brings together.
func (s *simulation) checkALatePrepareIsRejected() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	keys, leaders := s.keysOfDifferentLeaders(ctx)
	if len(keys) < 3 {
		s.timeline.Logf("no Prepare is delayed, because only %d nodes lead user keys", len(keys))
		return
	}
	s.delayAPrepare(ctx, keys, leaders)
}

// delayAPrepare checks a batch of the keys, whose Prepare from the first leader to the second is late.
func (s *simulation) delayAPrepare(ctx context.Context, keys [][]byte, leaders []*member) {
	deletion, puts := client.NewBatch(), client.NewBatch()
	for _, key := range keys {
		deletion.Delete(key)
		puts.Put(key, []byte("late"))
	}
	deleteKeys := func(ctx context.Context) error {
		_, err := s.db.All().Batch(ctx, deletion)
		return err
	}
	s.await("a batch opens the coordinator's streams", servedWithin, deleteKeys)

	// An attempt times out after a second. Much later, the coordinator would give up its connection.
	delay := s.dice.between(1500*time.Millisecond, 2500*time.Millisecond)
	s.timeline.Logf("a Prepare from %s to %s is %s late", leaders[0], leaders[1], delay)
	time.AfterFunc(delay, s.network.inject(hostsOf(leaders[:1]), hostsOf(leaders[1:2]), memnet.Link{Cut: true}))
	_, outcome := s.bare.All().Batch(ctx, puts) // with a session, the client would send a second copy
	time.Sleep(delay)

	written := 0
	for _, key := range keys {
		if _, err := s.db.All().Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
			s.must("read after a late Prepare", err)
			written++
		}
	}
	committed := written == len(keys) && (outcome == nil || errors.Is(outcome, client.ErrAmbiguous))
	aborted := written == 0 && outcome != nil
	if !committed && !aborted {
		s.must("late Prepare", fmt.Errorf("a batch has written %d of %d keys, and its error was: %v", written, len(keys), outcome))
	}
	s.await("the keys of the batch are deleted", servedWithin, deleteKeys)
}

// keysOfDifferentLeaders returns an unused key for each node that leads user keys, in key order.
func (c *cluster) keysOfDifferentLeaders(ctx context.Context) (keys [][]byte, leaders []*member) {
	shards, err := c.shards(ctx)
	c.must("list the shards", err)
	for _, shard := range shards[1:] {
		if m := memberWithID(c.all(), shard.GetLeader()); m != nil && !slices.Contains(leaders, m) {
			keys, leaders = append(keys, unusedKey(shard)), append(leaders, m)
		}
	}
	return keys, leaders
}
