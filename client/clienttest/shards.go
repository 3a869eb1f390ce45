package clienttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
)

// Leader returns the node that leads the shard of key. It waits until the shard has a leader with a quorum.
func (c *Cluster) Leader(t testing.TB, key []byte) *Node {
	t.Helper()
	var id uint64
	must(t, fmt.Sprintf("find the leader of %q", key), func(ctx context.Context) (err error) {
		_, id, err = c.locate(ctx, key)
		return err
	})
	return c.nodes[slices.IndexFunc(c.nodes, func(n *Node) bool { return n.id == id })]
}

// locate returns the shard of key and its leader. Reports and leases may still name a leader that is cut off, so it sends
// a batch through the log. The conditions of the batch contradict each other, and the refusal says who has committed it.
func (c *Cluster) locate(ctx context.Context, key []byte) (shard, leader uint64, err error) {
	err = retry(ctx, func(ctx context.Context) error {
		_, err := c.db.All().Batch(ctx, client.NewBatch().IfAbsent(key).IfPresent(key))
		if op, ok := errors.AsType[*client.OpError](err); ok && errors.Is(err, client.ErrConflict) {
			shard, leader = op.Shard, op.Node
			return nil
		}
		return err
	})
	return shard, leader, err
}

// TransferLeader makes a node the leader of the shard of key. The node must have a replica of the shard, which is always the
// case in a cluster of up to three nodes.
func (c *Cluster) TransferLeader(t testing.TB, key []byte, to *Node) {
	t.Helper()
	must(t, fmt.Sprintf("make %s the leader of %q", to, key), func(ctx context.Context) error {
		return retry(ctx, func(ctx context.Context) error {
			shard, leader, err := c.locate(ctx, key)
			if err != nil || leader == to.id {
				return err
			}
			_, err = c.admin.TransferLeader(ctx, shard, to.id)
			return err
		})
	})
}

// Split makes key the first key of a shard, and does nothing if it already is. A production cluster may split like this at any
// time.
func (c *Cluster) Split(t testing.TB, key []byte) {
	t.Helper()
	must(t, fmt.Sprintf("split at %q", key), func(ctx context.Context) error {
		from, err := c.db.Range(key, nil)
		if err != nil {
			return err
		}
		var job *sharddv1.Job
		return retry(ctx, func(ctx context.Context) error {
			if job != nil && !admin.Ended(job) {
				job, err = c.admin.GetJob(ctx, job.GetJobId())
			} else {
				var shards []client.ShardInfo
				if shards, err = from.Shards(ctx); err != nil || bytes.Equal(shards[0].Start, key) {
					return err
				}
				job, err = c.admin.StartJob(ctx, &sharddv1.JobSpec{Kind: admin.KindSplit, Keys: [][]byte{base.UserKey(key)}}, false)
			}
			if err != nil {
				return err
			}
			return fmt.Errorf("job j%d is %s %s", job.GetJobId(), job.GetState(), job.GetError())
		})
	})
}
