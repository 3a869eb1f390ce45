package shardops

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// A shard can lack a quorum although its nodes are running, because a faulted replica does not vote and only a leader can
// replace it. If one of two voters is faulted, the other voter continues alone. That is safe because every quorum included
// both voters. With more voters, some acknowledged writes may exist only on the faulted replicas. An operator must then
// decide, and `shardctl health` names the command to use.

// removeFaultedVoter makes the local replica the only voter, if the shard has two voters and the other voter is faulted.
func (or *Orphans) removeFaultedVoter(ctx context.Context, o shard.Orphan) {
	st, ok := or.Store.Status(o.Shard)
	if !ok || o.Desc == nil || st.Replica != o.Replica || st.Faulted != "" || st.Leads || st.Leader != 0 || st.Freeze != nil {
		return
	}
	var self, other *base.ReplicaDesc
	for i := range o.Desc.Replicas {
		switch r := &o.Desc.Replicas[i]; {
		case r.Role == base.RoleLearner:
		case r.Replica == o.Replica && r.Role == base.RoleVoter:
			self = r
		case other == nil && r.Role == base.RoleVoter:
			other = r
		default:
			return
		}
	}
	if self == nil || other == nil {
		return
	}
	resp, err := or.Shards.Replica(ctx, other.Store, o.Shard)
	if err != nil || !isFaulted(resp.Status, other.Replica) {
		return
	}
	d := o.Desc.Clone()
	d.Replicas = []base.ReplicaDesc{*self}
	d.Epoch.ConfVer++
	d.Epoch.Version++
	name := base.ReplicaName(o.Shard, o.Replica)
	alone := shard.Recovery{
		Shard: o.Shard, Replica: o.Replica, Desc: d, Version: o.Desc.Epoch.Version, Term: resp.Status.Term + 1, Lossless: true,
	}
	if err := or.Store.Recover(ctx, alone); err != nil {
		or.Logger.Info("the replica cannot become the only voter yet", "replica", name, "err", err)
		return
	}
	if d.Shard == base.MetaShard {
		or.Meta.Learn(d)
	}
	or.Logger.Warn("the replica is now the only voter, because the other voter is faulted; no acknowledged write is lost",
		"replica", name, "faulted", other.Store.String(), "reason", resp.Status.Faulted)
	line := placement.HistoryEvent{
		UnixMS: uint64(or.Peers.Clock.Wall().UnixMilli()), Kind: placement.HistoryRecovered,
		Detail: fmt.Sprintf("%s became the only voter because the other voter was faulted; nothing is lost", or.Peers.Self.Store),
	}
	if err := or.Dir.AddRecovered(ctx, map[base.ShardID][]placement.HistoryEvent{o.Shard: {line}}); err != nil {
		or.Logger.Debug("cannot record the event in the shard's history", "shard", o.Shard.String(), "err", err)
	}
}

// isFaulted reports whether a replica has stopped permanently and holds no write that the other voter lacks. A replica that
// is kept aside may hold such writes, so an operator must decide about it.
func isFaulted(st *pb.ReplicaStatus, id base.ReplicaID) bool {
	return st != nil && st.Faulted != "" && !st.KeptAside && base.ReplicaID(st.ReplicaId) == id
}

// CheckQuorums returns an error if this node reaches no quorum of a shard that has a replica here. That is only this node's view, so
// the error advises no recovery: the other nodes may be serving the shard.
func (or *Orphans) CheckQuorums() error {
	alive := or.LivePeers()
	if alive == nil {
		return nil
	}
	silent := map[string]bool{}
	var lost []string
	faulted := 0
	for _, o := range or.Store.Orphans() {
		if o.Desc == nil {
			continue
		}
		st, ok := or.Store.Status(o.Shard)
		if !ok || st.Leads || st.Leader != 0 && st.Faulted == "" {
			continue
		}
		voters, live := 0, 0
		var gone []base.StoreID
		for _, r := range o.Desc.Replicas {
			if r.Role == base.RoleLearner {
				continue
			}
			voters++
			switch {
			case !alive[r.Store]:
				gone = append(gone, r.Store)
			case r.Store != or.Peers.Self.Store || st.Faulted == "":
				live++
			}
		}
		if live > voters/2 || len(gone) == 0 {
			continue
		}
		lost = append(lost, o.Shard.String())
		if st.Faulted != "" {
			faulted++
		}
		for _, s := range gone {
			silent[s.String()] = true
		}
	}
	if len(lost) == 0 {
		return nil
	}
	names := slices.Sorted(maps.Keys(silent))
	what := strings.Join(lost[:min(len(lost), 3)], ", ")
	if n := len(lost) - 3; n > 0 {
		what += fmt.Sprintf(" and %d more", n)
	}
	if faulted > 0 {
		what += fmt.Sprintf(" (%d with a faulted replica here)", faulted)
	}
	return fmt.Errorf("this node sees no quorum for %s: it cannot reach %s. Either they are down, or this node is cut off; "+
		"`shardctl health` asks them directly", what, strings.Join(names, " and "))
}

// logQuorums logs the result of CheckQuorums whenever that result changes.
func (or *Orphans) logQuorums() {
	text := ""
	if err := or.CheckQuorums(); err != nil {
		if text = err.Error(); text != or.logged {
			or.Logger.Error("shards cannot elect leaders", "why", err)
		}
	}
	or.logged = text
}
