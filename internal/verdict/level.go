package verdict

import (
	"fmt"
	"slices"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// Level says how urgent the failed checks of a cluster are. A higher level is worse.
type Level int

// The levels, from best to worst.
const (
	Healthy     Level = iota // all checks pass
	Degraded                 // every shard has a quorum and at least two running replicas
	AtRisk                   // every shard serves, but a fault threatens data or service
	Unavailable              // at least one shard does not serve
)

// String returns the verdict that "shardctl health" prints.
func (l Level) String() string {
	return [...]string{"healthy", "degraded but safe", "at risk", "unavailable"}[l]
}

// levelOf returns the level that a failed check implies. An unlisted check means AtRisk, so that a new check never
// reports a cluster as safe by accident.
func levelOf(c Check) Level {
	switch c.Name {
	case "answers":
		if c.Where == "cluster" {
			return Unavailable
		}
		return Degraded
	case "leaders", "shards made", "quorums", "merges":
		return Unavailable
	case "replicas", "replicas wanted", "a node to spare", "reachable", "meta", "ident", "admission", "log":
		return Degraded
	}
	if strings.HasPrefix(c.Name, "reaches ") {
		return Degraded
	}
	return AtRisk
}

// Judge returns the level of a cluster and a sentence that explains it. The checks cannot tell how many replicas of a shard
// still run, so Judge calls inventory unless the checks alone decide. An error from inventory means AtRisk.
func Judge(checks []Check, inventory func() ([]*pb.NodeInfo, []*pb.ShardInfo, error)) (Level, string) {
	level, worst := Healthy, Check{}
	for _, c := range checks {
		if !c.OK && levelOf(c) > level {
			level, worst = levelOf(c), c
		}
	}
	const stopped = "some shards cannot serve reads or writes"
	switch level {
	case Healthy:
		return level, fmt.Sprintf("all %d checks pass", len(checks))
	case Unavailable:
		return level, stopped
	}
	nodes, shards, err := inventory()
	if err != nil {
		return AtRisk, "a check fails, and the list of shards, which would show whether the data is safe, is not available"
	}
	single := 0
	for _, s := range shards {
		running, quorum := runningVoters(s, nodes)
		if !quorum {
			return Unavailable, stopped
		} else if running == 1 {
			single++
		}
	}
	switch {
	case single > 0:
		return AtRisk, fmt.Sprintf("all shards serve, but %d of %d have only one running voter", single, len(shards))
	case level == AtRisk:
		return level, fmt.Sprintf("all shards serve, but the check %q fails (%s)", worst.Name, worst.Where)
	}
	return level, "every shard has a quorum, and its data is on at least two running nodes"
}

// runningVoters counts the voters of a shard that are up. During a membership change, a quorum needs a majority of both the
// old and the new voters, and the count is the smaller of the two.
func runningVoters(s *pb.ShardInfo, nodes []*pb.NodeInfo) (running int, quorum bool) {
	running, quorum = len(s.GetReplicas()), true
	for _, changing := range []string{"incoming", "outgoing"} {
		up, all := 0, 0
		for _, r := range s.GetReplicas() {
			if r.GetRole() == "voter" || r.GetRole() == changing {
				all++
				if slices.ContainsFunc(nodes, func(n *pb.NodeInfo) bool { return n.GetNodeId() == r.GetNodeId() && n.GetAlive() }) {
					up++
				}
			}
		}
		running, quorum = min(running, up), quorum && 2*up > all
	}
	return running, quorum
}
