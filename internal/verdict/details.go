package verdict

import (
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// Tally computes the details of a cluster's status from its shards.
type Tally struct {
	Details           *pb.ShardDetails
	alive, responding map[uint64]bool
}

// NewTally returns the tally of no shards. silent names the nodes that have not responded to the caller. The cluster reports a dead
// node as alive for a few seconds, so they may already be down.
func NewTally(nodes []*pb.NodeInfo, silent []uint64) *Tally {
	t := &Tally{Details: &pb.ShardDetails{}, alive: map[uint64]bool{}, responding: map[uint64]bool{}}
	for _, n := range nodes {
		t.alive[n.GetNodeId()] = n.GetAlive()
		t.responding[n.GetNodeId()] = n.GetAlive()
	}
	for _, id := range silent {
		delete(t.responding, id)
	}
	return t
}

// Adder returns the function that adds a shard with the same replicas as s.
func (t *Tally) Adder(s *pb.ShardInfo) func(shard uint64) {
	d := t.Details
	joint := slices.ContainsFunc(s.GetReplicas(), func(r *pb.ReplicaInfo) bool { return r.Role == "incoming" || r.Role == "outgoing" })
	down := slices.ContainsFunc(s.GetReplicas(), func(r *pb.ReplicaInfo) bool { return !t.alive[r.NodeId] })
	running, hasQuorum := runningVoters(s, t.alive)
	responding, quorumResponds := runningVoters(s, t.responding)
	caughtUp := caughtUpVoters(s, t.alive)
	witnesses := caughtUpVoters(s, t.responding) // none if the leader has not reported
	return func(shard uint64) {
		switch {
		case !hasQuorum:
			d.WithoutQuorum++
		case running == 1 || caughtUp == 1:
			d.SingleVoter++
		case !quorumResponds || responding == 1 || witnesses < 2:
			d.Doubtful++
		}
		if joint {
			d.Joint = append(d.Joint, shard)
		}
		if down {
			d.ReplicaDown = append(d.ReplicaDown, shard)
		}
	}
}
