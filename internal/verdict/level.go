package verdict

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
)

// Level says how urgent the failed checks of a cluster are. A higher level is worse.
type Level int

// The levels, from best to worst.
const (
	Healthy     Level = iota // all checks pass, and no shard needlessly depends on one failure domain
	Degraded                 // every shard has a quorum and at least two running replicas
	AtRisk                   // no shard is known to have stopped, but a fault threatens data or service
	Unavailable              // at least one shard does not serve
)

// String returns the verdict that "shardctl health" prints.
func (l Level) String() string {
	return [...]string{"healthy", "degraded but safe", "at risk", "unavailable"}[l]
}

// Level returns the level that a failed check implies. An unlisted check means AtRisk, so that a new check never
// reports a cluster as safe by accident.
func (c Check) Level() Level {
	switch c.Name {
	case "answers":
		if c.Where == "cluster" {
			return Unavailable
		}
		return Degraded
	case "exists", "leaders", "shards made", "merges":
		return Unavailable
	case "quorums": // one node's view; the cluster's own checks show whether the shards serve
		return Degraded
	case "replicas", "replicas wanted", CaughtUp, NodeToSpare, ZoneToSpare, "reachable", "meta", "ident", "admission", "log", "speed":
		return Degraded
	}
	if strings.HasPrefix(c.Name, "reaches ") {
		return Degraded
	}
	return AtRisk
}

// Judge returns the level of a cluster and a sentence that explains it. The checks cannot tell how many replicas of a shard
// still run, so Judge calls detailed unless the checks alone decide. An error from it means AtRisk.
// A check that passes but alerts lowers the level too, so only Failed says whether a rolling restart may go on.
func Judge(checks []Check, detailed func(silent []uint64) (*pb.ClusterStatusResponse, error)) (Level, string) {
	level, worst := Healthy, Check{}
	for _, c := range checks {
		if c.Alerts() && c.Level() > level {
			level, worst = c.Level(), c
		}
	}
	const stopped = "some shards cannot serve reads or writes"
	const narrow = "all shards serve, but some would stop if one failure domain were lost"
	switch {
	case level == Healthy:
		return level, fmt.Sprintf("all %d checks pass", len(checks))
	case Failed(checks) == 0: // the details would take a shard whose rule asks for one replica for a fault
		return Degraded, narrow
	case level == Unavailable:
		return level, stopped
	}
	st, err := detailed(silentNodes(checks))
	if err != nil {
		return AtRisk, "a check fails, and the list of shards, which would show whether the data is safe, is not available"
	}
	single, doubtful := st.Details.SingleVoter, st.Details.Doubtful
	switch {
	case st.Details.WithoutQuorum > 0:
		return Unavailable, stopped
	case slices.ContainsFunc(checks, func(c Check) bool { return !c.OK && c.Name == Writes }):
		return AtRisk, "some shards accept no puts"
	case doubtful > 0:
		return AtRisk, fmt.Sprintf("%d of %d shards may stop, because too few of their voters respond and have caught up", doubtful, st.Shards)
	case single > 0:
		return AtRisk, fmt.Sprintf("all shards serve, but %d of %d have only one running voter with their recent writes", single, st.Shards)
	case level == AtRisk:
		return level, fmt.Sprintf("all shards serve, but the check %q fails (%s)", worst.Name, worst.Where)
	case worst.Name == ZoneToSpare:
		return level, narrow
	}
	return level, "every shard has a quorum, and its data is on at least two running nodes"
}

// silentNodes returns the members that have not responded at their addresses.
func silentNodes(checks []Check) (ids []uint64) {
	for _, c := range checks {
		if c.OK || c.Name != "answers" {
			continue
		}
		if id, err := strconv.ParseUint(strings.TrimPrefix(c.Where, "n"), 10, 64); err == nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// caughtUpVoters counts the voters that are up and have the recent writes of a shard.
func caughtUpVoters(s *pb.ShardInfo, isUp map[uint64]bool) (n int) {
	for _, r := range s.GetReplicas() {
		if r.GetRole() != "learner" && !r.GetBehind() && isUp[r.GetNodeId()] {
			n++
		}
	}
	return n
}

// runningVoters counts the voters of a shard that are up. During a membership change, a quorum needs a majority of both the
// old and the new voters, and the count is the smaller of the two.
func runningVoters(s *pb.ShardInfo, isUp map[uint64]bool) (running int, quorum bool) {
	running, quorum = len(s.GetReplicas()), true
	for _, changing := range []string{"incoming", "outgoing"} {
		up, all := 0, 0
		for _, r := range s.GetReplicas() {
			if r.GetRole() == "voter" || r.GetRole() == changing {
				all++
				if isUp[r.GetNodeId()] {
					up++
				}
			}
		}
		running, quorum = min(running, up), quorum && 2*up > all
	}
	return running, quorum
}

// NoNewConnection begins the error for a peer that responds only on an existing connection. After the next restart or network
// fault, the two nodes cannot communicate.
const NoNewConnection = "open connections still work, but a new one fails: "

// TLSRemedy is what to do when two ends do not agree on TLS.
const TLSRemedy = "the CA file of every node and client must contain the CA of every certificate in use. While you replace a " +
	"CA, it must contain both CAs (docs/howto/secure.md#renew). `shardctl certs show CERT --ca CA` checks a certificate " +
	"against a CA"

// TLSCause returns what the error of a connection says about TLS, "" if it failed for another reason.
func TLSCause(text string) string {
	_, cause := rpc.TLSFailureIn(text)
	return cause
}

// WayOut returns the remedy for a member that is down, or "" if it is up. The cluster replaces the replicas of such a node
// automatically, but never removes the node, because it may come back.
func WayOut(n *pb.NodeInfo) string {
	id := base.StoreID(n.GetNodeId())
	switch {
	case id == 0 || n.GetAlive() || n.GetCommission() == "removed":
		return ""
	case n.GetCommission() == "decommissioned":
		return fmt.Sprintf("%s is decommissioned: run `shardctl nodes remove %[1]s`", id)
	}
	return fmt.Sprintf("%s is down: start it or, if it is permanently lost, run `shardctl nodes remove %[1]s --dead`", id)
}
