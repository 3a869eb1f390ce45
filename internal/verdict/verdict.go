// Package verdict collects the health checks of all nodes and of the cluster, and judges how urgent the failures are. `shardctl
// health` and the web console both use it. It opens no connections: the caller provides access to the nodes.
package verdict

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Check is one line of a health report.
type Check struct {
	Where    string `json:"where"` // a node or "cluster"
	NodeName string `json:"node_name,omitempty"`
	Name     string `json:"name"`
	OK       bool   `json:"ok"`
	Detail   string `json:"detail,omitempty"`
	// Answers identifies the node that responded. Only the check "answers" sets it.
	Answers *Answerer `json:"answers,omitempty"`
}

// Answerer is the node that really answers at an address.
type Answerer struct {
	Address string `json:"address"`
	Cluster string `json:"cluster_id,omitempty"` // empty: the node belongs to no cluster
	Node    uint64 `json:"node_id,omitempty"`
}

// The names of the checks that follow from the cluster's account of its data.
const (
	Writes      = "writes"
	CaughtUp    = "caught up"
	NodeToSpare = "a node to spare"
	ZoneToSpare = "a zone to spare"
)

// WarningPrefix begins the detail of a check that passes, but has found something that an operator should decide.
const WarningPrefix = "warning: "

// SpreadingPrefix begins the warning of ZoneToSpare about shards that are not spread yet.
const SpreadingPrefix = WarningPrefix + "until their replicas have moved, "

// NoZones is the detail of ZoneToSpare in a cluster with one failure domain.
const NoZones = "not checked, because no label of the spread divides the nodes"

// NotProtected and CannotSurvive are in the details of ZoneToSpare and NodeToSpare if the cluster is too small, or its rules ask for too
// little, to have one to spare.
const (
	NotProtected  = "the rules and the nodes do not protect"
	CannotSurvive = "cannot survive the loss of a node"
)

// Exposed reports whether a check passes only because no placement could protect the shards from the loss of a node or a zone.
func (c Check) Exposed() bool {
	return c.OK && (c.Name == ZoneToSpare && strings.Contains(c.Detail, NotProtected) || c.Name == NodeToSpare && strings.Contains(c.Detail, CannotSurvive))
}

// DrainWarning returns what to tell somebody who drains a node in order to stop it, or "". A drain succeeds even if a quorum still needs
// the node's replicas.
func DrainWarning(st *pb.ClusterStatusResponse) string {
	for _, c := range st.GetFindings() {
		if c.GetName() == NodeToSpare && !c.GetOk() {
			return WarningPrefix + "run `shardctl health` before you stop the node: " + c.GetDetail()
		}
	}
	return ""
}

// Warns reports whether the check has a warning.
func (c Check) Warns() bool { return strings.HasPrefix(c.Detail, WarningPrefix) }

// Alerts reports whether the result should raise an alert if it lasts.
func (c Check) Alerts() bool { return !c.OK || strings.HasPrefix(c.Detail, SpreadingPrefix) }

// Failed counts the checks that fail.
func Failed(checks []Check) (n int) {
	for _, c := range checks {
		if !c.OK {
			n++
		}
	}
	return n
}

// OfCluster returns the checks of the cluster as a whole.
func OfCluster(st *pb.ClusterStatusResponse) (checks []Check) {
	count := func(name string, n uint32, what string) {
		detail := base.Count(st.GetShards(), "shard")
		if n > 0 {
			detail = fmt.Sprintf("%d of %s %s", n, detail, what)
		}
		checks = append(checks, Check{Where: "cluster", Name: name, OK: n == 0, Detail: detail})
	}
	count("shards made", st.GetShardsCreating(), "are still being made")
	count("leaders", st.GetShardsWithoutLeader(), "have no leader")
	count("replicas", st.GetShardsUnderReplicated(), "have a replica down; start its node, or join a node that can take the replica")
	return appendChecks(checks, "cluster", st.GetFindings())
}

func appendChecks(checks []Check, where string, more []*pb.HealthCheck) []Check {
	for _, c := range more {
		checks = append(checks, Check{Where: where, Name: c.GetName(), OK: c.GetOk(), Detail: c.GetDetail()})
	}
	return checks
}

// Node is a client for the node at one address.
type Node interface {
	ClusterStatus(context.Context) (*pb.ClusterStatusResponse, error)
	NodeStatus(context.Context) (*pb.NodeStatusResponse, error)
	Health(context.Context) (*pb.HealthResponse, error)
	Findings(context.Context) (*pb.HealthResponse, error)
}

// Asker asks nodes for their checks.
type Asker struct {
	At func(*pb.NodeInfo) (Node, error)
	// NoResponse formats the error of a call to an address.
	NoResponse func(address string, err error) string
}

// OfNodes asks all members at the same time, so that several nodes that hang cost one time-out together.
func (a Asker) OfNodes(ctx context.Context, st *pb.ClusterStatusResponse) []Check {
	byNode := ctxutil.Gather(st.GetNodes(), func(n *pb.NodeInfo) []Check {
		if n.GetCommission() == "removed" {
			return nil
		}
		return a.OfNode(ctx, st.GetClusterId(), n)
	})
	// A node that does not answer has its own line; the others need not repeat it. Nor need they reach a node that the status does not list.
	answers := map[string]bool{}
	for _, checks := range byNode {
		if len(checks) > 0 {
			answers[checks[0].Where] = checks[0].OK
		}
	}
	return slices.DeleteFunc(slices.Concat(byNode...), func(c Check) bool {
		peer, ofPeer := strings.CutPrefix(c.Name, "reaches ")
		return ofPeer && !answers[peer]
	})
}

// OfNode returns the checks and findings of one node. The first check is whether it answers at its address. If n has no id,
// any node may answer there.
func (a Asker) OfNode(ctx context.Context, cluster string, n *pb.NodeInfo) []Check {
	first, health, err := a.ask(ctx, cluster, n)
	if err != nil {
		first = Check{Detail: a.NoResponse(n.GetAddress(), err)}
	}
	first.Where, first.Name = n.GetAddress(), "answers"
	if n.GetNodeId() != 0 {
		first.Where = base.StoreID(n.GetNodeId()).String()
	}
	if !first.OK && n.GetAlive() && n.GetUnhealthy() != "" {
		first.Detail += "; the node reports: " + n.GetUnhealthy()
	}
	switch out := WayOut(n); {
	case first.OK:
	case err != nil && TLSCause(err.Error()) != "":
		first.Detail += "; " + TLSRemedy
	case first.Answers != nil && first.Answers.Cluster == cluster: // the detail has the remedy
	case out != "":
		first.Detail += "; " + out
	}
	checks := appendChecks([]Check{first}, first.Where, slices.Concat(health.GetChecks(), health.GetFindings()))
	for i := range checks {
		checks[i].NodeName = n.GetName()
	}
	return checks
}

// ask identifies the node at the address of n, and requests its checks if it is n.
func (a Asker) ask(ctx context.Context, cluster string, n *pb.NodeInfo) (c Check, health *pb.HealthResponse, err error) {
	node, err := a.At(n)
	if err != nil {
		return c, nil, err
	}
	st, err := node.NodeStatus(ctx)
	if err != nil {
		return c, nil, err
	}
	at, want, got := n.GetAddress(), base.StoreID(n.GetNodeId()), base.StoreID(st.GetNodeId())
	c.Answers = &Answerer{Address: at, Cluster: st.GetClusterId(), Node: st.GetNodeId()}
	switch {
	case want == 0 || st.GetClusterId() == cluster && got == want:
		c.OK, c.Detail = true, at
		health, err = node.Findings(ctx)
	case st.GetClusterId() == "":
		c.Detail = fmt.Sprintf("the node at %s belongs to no cluster, but should be %s: check whether it has lost its data "+
			"directory", at, want)
	case st.GetClusterId() != cluster:
		c.Detail = fmt.Sprintf("the node at %s is %s of another cluster, %s: restart %s at an address of its own",
			at, got, st.GetClusterId(), want)
	default:
		c.Detail = fmt.Sprintf("the node at %s is %s, not %s: restart %[3]s, with --join if its address has changed; if its data is lost, "+
			"run `shardctl nodes remove %[3]s --dead`", at, got, want)
	}
	return c, health, err
}
