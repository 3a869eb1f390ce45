package shardtest

import (
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/shard"
)

// If the replicas of a live cluster move, its logs are short, so that followers need snapshots. Each store sends those itself. Old
// messages are kept, and delivered again at any later time.

// sentByMember checks what holds for members that come and go: one vote per replica and term, one leader per term.
func (c *live) sentByMember(msg *raftwire.RaftMessage) {
	o := c.obs
	o.mu.Lock()
	g := o.groupLocked(msg.Shard)
	switch msg.Msg.Type {
	case raftpb.MsgApp, raftpb.MsgHeartbeat:
		o.leadsLocked(g, msg.Shard, msg.FromStore, msg.Msg.Term)
	case raftpb.MsgVote:
		o.voteLocked(g, msg.Shard, ballot{msg.Msg.Term, msg.From}, msg.From)
	case raftpb.MsgVoteResp:
		if !msg.Msg.Reject {
			o.voteLocked(g, msg.Shard, ballot{msg.Msg.Term, msg.From}, msg.To)
		}
	}
	o.mu.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.rng.IntN(20) > 0 {
		return
	}
	if len(c.mu.old) < 1000 {
		c.mu.old = append(c.mu.old, *msg)
	} else {
		c.mu.old[c.mu.rng.IntN(len(c.mu.old))] = *msg
	}
}

// again delivers some old messages.
func (c *live) again() {
	c.mu.Lock()
	var msgs []raftwire.RaftMessage
	for range min(len(c.mu.old), 50) {
		msgs = append(msgs, c.mu.old[c.mu.rng.IntN(len(c.mu.old))])
	}
	c.mu.Unlock()
	for _, msg := range msgs {
		if n := c.nodes[msg.ToStore-1]; n.up() {
			n.mu.store.Step([]raftwire.RaftMessage{msg})
		}
	}
}

// carrier is a store's shard.Snapshots.
type carrier struct{ from *liveNode }

func (s carrier) Send(req shard.SnapshotRequest) { go func() { req.Done(s.from.carry(req)) }() }

// carry sends one snapshot, with a delay before each chunk.
func (n *liveNode) carry(req shard.SnapshotRequest) error {
	c := n.c
	to := c.nodes[req.ToStore-1]
	_, from, ok := n.use()
	if !ok {
		return errDown
	}
	defer n.using.Done()
	store, eng, ok := to.use()
	if !ok {
		return errDown
	}
	defer to.using.Done()
	v, err := from.OpenShardView(req.Shard)
	if err != nil {
		return err
	}
	defer func() {
		if err := v.Close(); err != nil {
			c.t.Error(err)
		}
	}()
	meta := &engine.SnapshotMeta{
		Shard: req.Shard, From: req.From, To: req.To, FromStore: n.id, ToStore: req.ToStore, RaftTerm: req.Term,
		Desc: v.Desc(), Applied: v.Applied(), ApproxBytes: v.ApproxBytes(),
	}
	if meta.Applied.Index < req.Index {
		c.t.Errorf("view of %s at %d, raft was told %d (seed %d)", req.Shard, meta.Applied.Index, req.Index, c.seed)
	}
	if want := engine.ConfStateOf(meta.Desc); want.Equivalent(meta.Applied.Conf) != nil {
		c.t.Errorf("the snapshot of %s at %d has the configuration %v (seed %d)", meta.Desc, meta.Applied.Index, meta.Applied.Conf, c.seed)
	}
	if err := store.AcceptSnapshot(meta); err != nil {
		c.count("declined")
		return err
	}
	c.mu.Lock()
	c.mu.stagings++
	var id [16]byte
	binary.BigEndian.PutUint64(id[:], c.mu.stagings)
	wait := time.Duration(c.mu.rng.IntN(400)) * time.Millisecond
	c.mu.Unlock()
	st, err := eng.NewStaging(meta, id)
	if err != nil {
		return err
	}
	for key, seq := []byte(nil), uint32(0); ; seq++ {
		time.Sleep(wait)
		chunk, next, err := v.Chunk(seq, key, 1<<10)
		if err == nil && chunk != nil {
			err = st.Add(chunk)
		}
		if err != nil {
			return errors.Join(err, st.Remove())
		}
		if key = next; key == nil {
			break
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if err := store.InstallSnapshot(ctx, meta, st); err != nil {
		c.count("not installed")
		return err
	}
	to.mu.RLock()
	defer to.mu.RUnlock()
	if to.mu.dead {
		return errDown
	}
	c.count("installed")
	return nil
}

// move takes one random step of a membership change.
func (c *live) move(ctx context.Context, rng *rand.Rand, s *shard.Store, d *base.Descriptor) {
	learners, voters := withRole(d, base.RoleLearner), withRole(d, base.RoleVoter)
	if joint(d) {
		return // the leader is on its way out
	}
	one := func(op shard.ReplicaOp, of []base.StoreID) shard.ReplicaChange {
		return shard.ReplicaChange{Op: op, Store: of[rng.IntN(len(of))]}
	}
	switch {
	case len(voters) > 3 && rng.IntN(2) == 0:
		c.change(ctx, s, d, one(shard.Demote, voters))
	case len(learners) == 0 || rng.IntN(8) == 0:
		c.change(ctx, s, d, shard.ReplicaChange{Op: shard.AddLearner, Store: c.anyNode(rng).id}) // refused if the store has a replica
	case rng.IntN(3) == 0:
		c.change(ctx, s, d, one(shard.Remove, learners))
	case rng.IntN(6) == 0:
		c.change(ctx, s, d, one(shard.Promote, learners))
	default:
		c.change(ctx, s, d, one(shard.Promote, learners), one(shard.Demote, voters))
	}
}

// changeRole promotes a learner, or now and then demotes a voter. It mostly promotes, because shards whose roles differ are not merged.
func (c *live) changeRole(ctx context.Context, rng *rand.Rand, s *shard.Store, d *base.Descriptor) {
	if learners := withRole(d, base.RoleLearner); len(learners) > 0 && rng.IntN(8) > 0 {
		c.change(ctx, s, d, shard.ReplicaChange{Op: shard.Promote, Store: learners[0]})
	} else if rng.IntN(5) == 0 {
		c.change(ctx, s, d, shard.ReplicaChange{Op: shard.Demote, Store: c.anyNode(rng).id})
	}
}

func (c *live) change(ctx context.Context, s *shard.Store, d *base.Descriptor, changes ...shard.ReplicaChange) {
	if _, err := s.ChangeReplicas(ctx, d.Shard, d.Epoch.ConfVer, changes); err == nil {
		c.count(changes[0].Op.String())
	}
}

func withRole(d *base.Descriptor, role base.Role) (stores []base.StoreID) {
	for _, r := range d.Replicas {
		if r.Role == role {
			stores = append(stores, r.Store)
		}
	}
	return stores
}

// handOver transfers the leadership to a random replica.
func (c *live) handOver(ctx context.Context, rng *rand.Rand, s *shard.Store, d *base.Descriptor) {
	from, _, _ := s.Leader(d.Shard)
	to := d.Replicas[rng.IntN(len(d.Replicas))].Store
	if _, err := s.Transfer(ctx, d.Shard, to); err == nil && to != from {
		c.count("handed over")
	}
}

// reconcile asks, for every orphan, the shard's leader for proof, as a node does.
func (c *live) reconcile() {
	for _, n := range c.nodes {
		if !n.up() {
			continue
		}
		for _, o := range n.mu.store.Orphans() {
			d := c.leaderDesc(o.Shard)
			if sum, _ := n.mu.store.Status(o.Shard); d == nil || sum.Leads {
				continue
			}
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			err := n.mu.store.RemoveReplica(ctx, o.Shard, o.Replica, shard.Proof{Desc: d})
			cancel()
			var not *shard.ProofError
			switch {
			case err == nil:
				c.count("removed on proof")
			case !errors.As(err, &not) && !errors.Is(err, context.DeadlineExceeded):
				c.t.Errorf("remove %s on %s: %v (seed %d)", base.ReplicaName(o.Shard, o.Replica), n.id, err, c.seed)
			}
		}
	}
}
