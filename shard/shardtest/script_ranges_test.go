package shardtest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/cockroachdb/datadriven"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
	"github.com/shardd/shardd/shard/apply"
)

// rangeCommand runs the commands for splits, merges and the life of replicas, and reports whether d is one of them. Requests carry
// the epochs that their store knows, unless version= says otherwise.
//
//	split n=1 at=(m,s) ids=(8,9) [version=n]             splits a shard into it and the new shards with these ids
//	freeze n=1 shard=8 into=7 merge=1 [version=n] [into-version=n]
//	                                                     begins the merge with this id
//	commit n=1 merge=1 [version=n] [index=n] [as=2] [next-replica=n]
//	                                                     commits it; the options falsify parts of the command
//	abort n=1 merge=1                                    aborts it
//	remove n=3 shard=8 proof=1|merged                    removes a replica; the proof is a store's descriptor, or a merge
//	damage n=3 shard=8                                   stops a replica, as a damaged file does
//	heartbeat n=2 from=1 replica=9 term=6                forges a heartbeat for a replica, and settles
//
//	trace                                                traces messages and callbacks until the end of the block
//	merge-status merge=1                                 for each store: whether it confirms the freeze, and what it knows of the outcome
//	replicas [n=(1,2)]                                   descriptors with their members, and the number of puts in the statistics
//	disk [n=(1,2)] [votes]                               what is stored
//	versions n=1                                         the rows, in the order of their versions
//	orphans n=3                                          the replicas that would ask whether they are still members
//	memory n=3                                           the bytes of queued messages and entries
//	record-crashes n=1, crash-states [votes]             what a power loss would leave at any moment between these two commands
func (sc *script) rangeCommand(d *datadriven.TestData) bool {
	switch d.Cmd {
	case "split":
		sc.split(d)
	case "freeze":
		sc.freeze(d)
	case "commit":
		sc.commit(d)
	case "abort":
		m, store := sc.merges[number(sc.t, d, "merge", 0)], sc.node(d).store
		sc.s.report(fmt.Sprint("abort merge ", m.ID), func() (string, error) {
			outcome, err := store.AbortMerge(context.Background(), m.left, wire.AbortMerge{ID: m.ID, Right: m.Right.Shard, Epoch: m.Epoch})
			return outcome.String(), err
		})
	case "remove":
		sc.remove(d)
	case "damage":
		de := sc.descriptor(sc.node(d), sc.shardOf(d))
		sc.node(d).store.QuarantineRange(de.Start, de.End, "a file is damaged")
	case "heartbeat":
		sc.heartbeat(d)
	case "trace":
		sc.s.trace.terse = false
	case "record-crashes":
		sc.recordCrashes(sc.node(d))
	case "crash-states":
		sc.crashStates(d.HasArg("votes"))
	case "merge-status", "replicas", "disk", "versions", "orphans", "memory":
		nodes := sc.nodes(d, "n")
		if len(nodes) == 0 {
			nodes = sc.s.live()
		}
		for _, n := range nodes {
			sc.s.logf("%s: %s", n.id, cmp.Or(strings.Join(sc.inspect(d, n), ", "), "none"))
		}
	default:
		return false
	}
	return true
}

// inspect returns what a command shows of one store.
func (sc *script) inspect(d *datadriven.TestData, n *node) (out []string) {
	switch d.Cmd {
	case "merge-status":
		m := sc.merges[number(sc.t, d, "merge", 0)]
		if st, err := n.store.AppliedState(m.Right.Shard); err == nil && st.Confirms(m.ID, m.Frozen) {
			out = append(out, "confirms the freeze")
		}
		outcome, err := n.store.MergeDecision(shard.MergeOutcomeRequest{ID: m.ID, Left: m.left, Epoch: m.Epoch})
		sc.must(err)
		out = append(out, outcome.String())
	case "replicas":
		for _, sum := range n.store.Summaries() {
			if sum.Desc != nil {
				out = append(out, fmt.Sprintf("%s puts=%d", readable(sum.Desc.String()), sum.Stats.PutOps))
			}
		}
	case "disk":
		out = append(out, sc.describeDisk(n.eng, d.HasArg("votes")))
	case "versions":
		rows := sc.rows(n.eng)
		slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(a.version, b.version) })
		for _, r := range rows {
			out = append(out, r.text)
		}
	case "orphans":
		for _, o := range n.store.Orphans() {
			out = append(out, base.ReplicaName(o.Shard, o.Replica))
		}
	case "memory":
		families, err := sc.metrics[n.id].Gather()
		sc.must(err)
		for _, f := range families {
			if name := f.GetName(); strings.HasSuffix(name, "_apply_bytes") || strings.HasSuffix(name, "_inbox_bytes") {
				out = append(out, fmt.Sprint(name, " ", f.GetMetric()[0].GetGauge().GetValue()))
			}
		}
	}
	return out
}

func (sc *script) descriptor(n *node, id base.ShardID) *base.Descriptor {
	d, ok := n.store.Descriptor(id)
	if !ok {
		sc.t.Fatalf("%s has no descriptor of %s", n.id, id)
	}
	return d
}

// withVersion returns an epoch with the version that an argument names, if the command has it.
func (sc *script) withVersion(d *datadriven.TestData, key string, e base.Epoch) base.Epoch {
	d.MaybeScanArgs(sc.t, key, &e.Version)
	return e
}

func (sc *script) split(d *datadriven.TestData) {
	var keys []string
	var ids []int
	d.ScanArgs(sc.t, "at", &keys)
	d.ScanArgs(sc.t, "ids", &ids)
	var sides []shard.SplitSide
	for i, key := range keys {
		share := wire.SplitShares / uint32(len(keys)+1)
		sides = append(sides, shard.SplitSide{ID: base.ShardID(ids[i]), Start: base.UserKey([]byte(key)), Share: share})
	}
	store, id := sc.node(d).store, sc.shardOf(d)
	epoch := sc.withVersion(d, "version", sc.descriptor(sc.node(d), id).Epoch)
	sc.s.report(fmt.Sprint("split ", id), func() (string, error) {
		left, rights, err := store.Split(context.Background(), id, epoch, sides)
		if err != nil {
			return "", err
		}
		return describeRanges(append([]*base.Descriptor{left}, rights...)...), nil
	})
}

// merge is what the driver of a merge remembers between its steps.
type merge struct {
	wire.CommitMerge
	left base.ShardID
}

func (sc *script) freeze(d *datadriven.TestData) {
	n, id := sc.node(d), number(sc.t, d, "merge", 0)
	left, right := sc.descriptor(n, base.ShardID(number(sc.t, d, "into", 0))), sc.descriptor(n, sc.shardOf(d))
	f := wire.Freeze{
		ID: uint64(id), Into: left.Shard,
		IntoEpoch: sc.withVersion(d, "into-version", left.Epoch), Epoch: sc.withVersion(d, "version", right.Epoch),
	}
	m := &merge{wire.CommitMerge{ID: f.ID, Epoch: f.IntoEpoch, Right: right}, left.Shard}
	sc.merges[id] = m
	store := n.store
	sc.s.report(fmt.Sprint("freeze ", right.Shard), func() (string, error) {
		index, frozen, err := store.Freeze(context.Background(), right.Shard, f)
		m.Frozen, m.Right = index, cmp.Or(frozen, right)
		return fmt.Sprint("at index ", index), err
	})
}

func (sc *script) commit(d *datadriven.TestData) {
	m, store := sc.merges[number(sc.t, d, "merge", 0)], sc.node(d).store
	c := m.CommitMerge
	c.Epoch, c.Right = sc.withVersion(d, "version", c.Epoch), c.Right.Clone()
	d.MaybeScanArgs(sc.t, "index", &c.Frozen)
	d.MaybeScanArgs(sc.t, "as", &c.ID)
	c.Right.NextReplicaID = base.ReplicaID(number(sc.t, d, "next-replica", int(c.Right.NextReplicaID)))
	sc.s.report(fmt.Sprint("commit merge ", c.ID), func() (string, error) {
		wide, err := store.CommitMerge(context.Background(), m.left, &c)
		if err != nil {
			return "", err
		}
		return describeRanges(wide), nil
	})
}

// outcomeRequest is a request of a frozen shard's leader for the outcome of its merge.
type outcomeRequest struct {
	shard.MergeOutcomeRequest
	from  base.StoreID
	abort bool
	done  func(shard.MergeOutcome)
}

// AskMerge implements shard.MergeAsker.
func (ns nodeServices) AskMerge(q shard.MergeOutcomeRequest, abort bool, done func(shard.MergeOutcome)) {
	ns.sc.outcomeRequests = append(ns.sc.outcomeRequests, outcomeRequest{q, ns.store, abort, done})
}

// resolveMerge takes one request to the leader of the left shard, and reports whether there was one. The request fails if there is no
// such leader, or after "withhold type=AskMerge".
func (sc *script) resolveMerge() bool {
	if len(sc.outcomeRequests) == 0 {
		return false
	}
	q := sc.outcomeRequests[0]
	sc.outcomeRequests = sc.outcomeRequests[1:]
	leader := sc.s.leader(q.Left)
	if leader == nil || sc.withholds(q.from, leader.id, q.Left, "AskMerge") {
		sc.s.logf("%s cannot ask the leader of %s about merge %d", q.from, q.Left, q.ID)
		q.done(apply.MergeUnknown)
		return true
	}
	store, verb := leader.store, "about"
	var outcome shard.MergeOutcome // unknown after an error
	ask := func() { outcome, _ = store.MergeDecision(q.MergeOutcomeRequest) }
	if q.abort {
		verb = "to abort"
		ask = func() {
			outcome, _ = store.AbortMerge(context.Background(), q.Left, wire.AbortMerge{ID: q.ID, Right: q.Right, Epoch: q.Epoch})
		}
	}
	sc.s.async(ask, func() {
		sc.s.logf("%s asks the leader of %s %s merge %d: %s", q.from, q.Left, verb, q.ID, outcome)
		q.done(outcome)
	})
	return true
}

func (sc *script) remove(d *datadriven.TestData) {
	store, id := sc.node(d).store, sc.shardOf(d)
	proof := shard.Proof{Merged: arg(d, "proof") == "merged"}
	if !proof.Merged {
		proof.Desc = sc.descriptor(sc.nodes(d, "proof")[0], id)
	}
	st, _ := store.Status(id)
	sc.s.report("remove "+base.ReplicaName(id, st.Replica), func() (string, error) {
		return "done", store.RemoveReplica(context.Background(), id, st.Replica, proof)
	})
}

// heartbeat steps a heartbeat from the replica whose id is that of its store.
func (sc *script) heartbeat(d *datadriven.TestData) {
	n, from, to := sc.node(d), number(sc.t, d, "from", 0), number(sc.t, d, "replica", 0)
	n.store.Step([]raftwire.RaftMessage{{
		Shard: sc.shardOf(d), From: base.ReplicaID(from), To: base.ReplicaID(to), FromStore: base.StoreID(from), ToStore: n.id,
		Msg: raftpb.Message{Type: raftpb.MsgHeartbeat, From: uint64(from), To: uint64(to), Term: uint64(number(sc.t, d, "term", 0))},
	}})
	sc.s.settle()
}

// describeBoundary prints the command of a log entry that the store, not the state machine, applies.
func describeBoundary(kind wire.EntryKind, body []byte) string {
	switch kind {
	case wire.EntrySplit:
		if c, err := wire.DecodeSplit(body); err == nil {
			var rights []*base.Descriptor
			for _, r := range c.Rights {
				rights = append(rights, r.Desc)
			}
			return fmt.Sprintf("split at epoch %s: %s", c.Epoch, describeRanges(rights...))
		}
	case wire.EntryFreeze:
		if c, err := wire.DecodeFreeze(body); err == nil {
			return fmt.Sprintf("freeze for merge %d into %s at epoch %s", c.ID, c.Into, c.IntoEpoch)
		}
	case wire.EntryThaw:
		if c, err := wire.DecodeThaw(body); err == nil {
			return fmt.Sprintf("thaw after merge %d", c.ID)
		}
	case wire.EntryCommitMerge:
		if c, err := wire.DecodeCommitMerge(body); err == nil {
			return fmt.Sprintf("commit merge %d at epoch %s: %s frozen at %d", c.ID, c.Epoch, describeRanges(c.Right), c.Frozen)
		}
	case wire.EntryAbortMerge:
		if c, err := wire.DecodeAbortMerge(body); err == nil {
			return fmt.Sprintf("abort merge %d at epoch %s", c.ID, c.Epoch)
		}
	}
	return fmt.Sprintf("kind %d: %x", kind, body)
}
