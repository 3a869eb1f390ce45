package shardtest

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// split divides a shard at one of its keys, or at two.
func (c *live) split(ctx context.Context, rng *rand.Rand, s *shard.Store, d *base.Descriptor) {
	var sides []shard.SplitSide
	after := d.Start
	for i := range c.how.keys() {
		key := base.UserKey([]byte(groupKey(rng.IntN(c.how.groups), i)))
		if len(sides) < 2 && string(key) > string(after) && d.Contains(key) {
			sides = append(sides, shard.SplitSide{ID: base.ShardID(100 + c.ids.Add(1)), Start: key, Share: 300_000})
			after = key
		}
	}
	if len(sides) == 0 {
		return
	}
	if _, _, err := s.Split(ctx, d.Shard, d.Epoch, sides); err == nil {
		c.count("split")
	}
}

// checkTiles checks that the shards cover each group of keys without a gap or an overlap.
func (c *live) checkTiles() {
	tiles := 0
	for group := range c.how.groups {
		whole := groupDesc(group)
		at := whole.Start
		for ; string(at) < string(whole.End); tiles++ {
			d := c.route(at)
			if d == nil || string(d.Start) != string(at) {
				c.t.Fatalf("no shard begins at %q, but %v holds it (seed %d)", at, d, c.seed)
			}
			at = d.End
		}
		if string(at) != string(whole.End) {
			c.t.Errorf("the shards of %s end at %q, not %q (seed %d)", whole.Shard, at, whole.End, c.seed)
		}
	}
	if all := c.shards(); len(all) != tiles {
		c.t.Errorf("%d shards cover all keys, and the stores have %v (seed %d)", tiles, all, c.seed)
	}
}

// mergeAll drives one merge after the other, as nodes do, and abandons some of them. Several drivers run at once.
func (c *live) mergeAll(driver int) {
	rng := rand.New(rand.NewPCG(uint64(c.seed), uint64(200+driver)))
	for c.rest(rng, 2*time.Second) {
		var left, right *base.Descriptor
		for attempt := 0; right == nil && attempt < 20; attempt++ {
			if left = c.route(base.UserKey([]byte(c.anyKey(rng)))); left != nil {
				right = c.route(left.End)
			}
		}
		if right != nil {
			c.merge(rng, c.ids.Add(1), left, right)
		}
	}
}

// merge takes a shard into its left neighbour.
func (c *live) merge(rng *rand.Rand, id uint64, left, right *base.Descriptor) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	cmd := wire.CommitMerge{ID: id, Epoch: left.Epoch}
	c.atLeader(right.Shard, func(s *shard.Store, _ *base.Descriptor) {
		cmd.Frozen, cmd.Right, _ = s.Freeze(ctx, right.Shard, wire.Freeze{
			ID: id, Into: left.Shard, IntoEpoch: left.Epoch, Epoch: right.Epoch,
		})
	})
	if cmd.Right == nil {
		return
	}
	c.count("frozen")
	if rng.IntN(5) == 0 {
		return // the driver has died: the frozen shard has it decided
	}
	for !c.confirmed(&cmd) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(tick / 4):
		}
	}
	c.atLeader(left.Shard, func(s *shard.Store, _ *base.Descriptor) {
		if _, err := s.CommitMerge(ctx, left.Shard, &cmd); err == nil {
			c.count("merged")
		}
	})
}

// confirmed reports whether every replica of a shard stands frozen for a merge.
func (c *live) confirmed(cmd *wire.CommitMerge) bool {
	n := 0
	c.each(func(s *shard.Store) bool {
		if st, err := s.AppliedState(cmd.Right.Shard); err == nil && st.Confirms(cmd.ID, cmd.Frozen) {
			n++
		}
		return true
	})
	return n == len(cmd.Right.Replicas)
}

// AskMerge implements shard.MergeAsker.
func (n *liveNode) AskMerge(q shard.MergeOutcomeRequest, abort bool, done func(shard.MergeOutcome)) {
	c := n.c
	c.wg.Go(func() {
		time.Sleep(tick / 10)
		out := apply.MergeUnknown
		c.each(func(s *shard.Store) bool { // what is final is so at any replica
			if o, err := s.MergeDecision(shard.MergeOutcomeRequest{ID: q.ID, Left: q.Left, Epoch: q.Epoch}); err == nil && o.Final() {
				out = o
			}
			return !out.Final()
		})
		if !out.Final() && abort {
			c.atLeader(q.Left, func(s *shard.Store, _ *base.Descriptor) {
				ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
				defer cancel()
				if o, err := s.AbortMerge(ctx, q.Left, wire.AbortMerge{ID: q.ID, Right: q.Right, Epoch: q.Epoch}); err == nil {
					out = o
				}
			})
		}
		if out == apply.MergeAborted {
			c.count("found aborted")
		}
		done(out)
	})
}
