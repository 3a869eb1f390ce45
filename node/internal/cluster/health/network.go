package health

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/verdict"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/fitness"
)

const (
	// metaSilence is how long the leader of the meta shard may ignore reports before the check fails.
	metaSilence = 5 * time.Second
	// cutOffAfter is how long a node without any leader stays ready. It is longer than an election.
	cutOffAfter = 10 * time.Second
)

// Meta fails if the leader of the meta shard has not responded to a report lately. A node serves its own shards without the meta shard,
// so readiness counts the failure only before the first response, or if none of those shards has a leader either. Times are boot times,
// and lastReport is 0 if there was no response.
func Meta(lastReport, now, reportInterval time.Duration, isolated func() error, knowsALeader func() bool) Result {
	const remedy = "check that a majority of the nodes is running and reachable"
	switch age := now - lastReport; {
	case lastReport == 0:
		return Fail("the meta shard's leader has not answered yet: %v", cmp.Or(isolated(), errors.New(remedy)))
	case age > cutOffAfter+reportInterval && !knowsALeader():
		return Fail("this node is cut off, or its peers are down: the meta shard's leader has not answered it for %s, and it hears no other leader: %s",
			age.Round(time.Second), remedy)
	case age > metaSilence+reportInterval:
		r := Fail("the meta shard's leader has not answered for %s: %s", age.Round(time.Second), remedy)
		r.Tolerated = true
		return r
	}
	return Pass("ok")
}

// Speed fails while the node is much slower than its peers, or half connected.
func Speed(v fitness.Verdict) Result {
	switch {
	case v.Fault != "":
		return Fail("the node should lead no shards, because %s", v.Fault)
	case v.CoolingDown != "":
		return Pass("the node has recovered, and leads again once that has lasted; its last fault: %s", v.CoolingDown)
	}
	return Pass("ok")
}

// ReachesOthers turns the result of the node's background probes into a check, which is left out until that result is known.
func ReachesOthers(ok, known bool) Result {
	if !known {
		return Result{}
	}
	return Result{OK: ok, Detail: "see the checks of each peer"}
}

// Peers calls the watched nodes, and returns a check "reaches nX" for each. A peer that other nodes reach may be unreachable from
// this node, and a shard or this node's clients may depend on that one connection.
func Peers(ctx context.Context, peers *cluster.Peers) []*pb.HealthCheck {
	addrs := peers.Watched()
	ids := slices.Sorted(maps.Keys(addrs))
	out := make([]*pb.HealthCheck, len(ids))
	_ = cluster.InParallel(ids, func(id base.StoreID) error {
		r := reaches(ctx, peers, id, addrs[id])
		if verdict.TLSCause(r.Detail) != "" {
			r.Detail += "; " + verdict.TLSRemedy
		}
		out[slices.Index(ids, id)] = r.named("reaches " + id.String())
		return nil
	})
	return out
}

func reaches(ctx context.Context, peers *cluster.Peers, id base.StoreID, addr string) Result {
	probe, cancel := context.WithTimeout(ctx, cluster.ProbeTimeout)
	defer cancel()
	wasConnected := peers.Conns.Connected(addr)
	switch st, err := peers.Conns.NodeStatus(probe, addr); {
	case err != nil:
		return Fail("%s does not answer %s; check the network between them: %v", addr, peers.Self.Store, err)
	case st.ClusterId != peers.Self.Cluster.String():
		return Fail("the node at %s belongs to cluster %s; start %s at its own address", addr, cmp.Or(st.ClusterId, "none"), id)
	case base.StoreID(st.NodeId) != id:
		return Fail("the node at %s is %s; start %s at its own address", addr, base.StoreID(st.NodeId), id)
	case !wasConnected: // so the call has shown that a new connection works
		return Pass("%s", addr)
	}
	if why := peers.WhyNoNewConnection(ctx, addr); why != "" {
		return Fail("%s: %s", addr, why)
	}
	return Pass("%s", addr)
}
