package verdict

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/hedge"
)

// secondOpinionAfter is how long the first node may take to return the cluster's status before its peers are asked too.
const secondOpinionAfter = time.Second

// FewNodes is the size of the largest cluster whose nodes are all shown, and all asked for a second opinion.
const FewNodes = 9

// mostAdvice is the number of nodes that get advice of their own.
const mostAdvice = 3

// Survey is what an operator's machine, or the console's node, can find out about a cluster.
type Survey struct {
	Status *pb.ClusterStatusResponse // nil if no node that responds reaches the meta leader
	Err    error                     // why the first node has not returned the status; only if Status is nil
	Via    string                    // the address of the node that has returned Status, unless that was the first node
	Nodes  []*pb.NodeInfo            // from Status, or else the first node and then its peers
	Checks []Check
}

// Large reports whether the cluster has more than FewNodes, without those that were removed.
func (s *Survey) Large() bool {
	members := slices.DeleteFunc(slices.Clone(s.Nodes), func(n *pb.NodeInfo) bool { return n.GetCommission() == "removed" })
	return len(members) > FewNodes
}

// Survey runs all checks. self is the status of the first node. The search for the cluster's status takes at most timeout, which should
// leave ctx time for the checks of the nodes.
func (a Asker) Survey(ctx context.Context, first Node, self *pb.NodeStatusResponse, timeout time.Duration) *Survey {
	search, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	s := a.FindStatus(search, first, self)
	if s.Status != nil {
		s.Checks = append(a.OfNodes(ctx, s.Status), OfCluster(s.Status)...)
		return s
	}
	s.Checks = a.OfNodes(ctx, &pb.ClusterStatusResponse{ClusterId: self.GetClusterId(), Nodes: s.Nodes})
	s.Checks = append(s.Checks, Check{Where: "cluster", Name: "answers", Detail: fmt.Sprintf(
		"the meta shard (s1), which stores the cluster's metadata, has no leader as far as the nodes that respond can tell: %v", s.Err)})
	return s
}

// FindStatus returns a Survey without checks. The first node may be cut off from a majority that works. So if that node is slow or
// fails, FindStatus also asks some of its peers, and the view of any node with a quorum wins.
func (a Asker) FindStatus(ctx context.Context, first Node, self *pb.NodeStatusResponse) *Survey {
	var found *Survey
	var firstErr error
	var peers []*pb.NodeInfo
	hedge.Call(ctx, 2, secondOpinionAfter, nil, func(ctx context.Context, attempt int) (*Survey, error) {
		if attempt == 0 {
			st, err := first.ClusterStatus(ctx)
			firstErr = err
			return &Survey{Status: st}, err
		}
		health, err := first.Health(ctx)
		for _, id := range slices.Sorted(maps.Keys(health.GetPeers())) {
			peers = append(peers, &pb.NodeInfo{NodeId: id, Address: health.Peers[id], Alive: true})
		}
		return a.askSome(ctx, self.GetClusterId(), peers), err
	}, func(_ int, s *Survey, err error) bool {
		if err == nil {
			found = s
		}
		return found != nil
	})
	if found != nil {
		found.Nodes = found.Status.GetNodes()
		return found
	}
	// Nobody knows which nodes are down, so none is marked as such.
	own := &pb.NodeInfo{NodeId: self.GetNodeId(), Address: self.GetAddress(), Name: self.GetName(), Alive: true}
	peers = slices.DeleteFunc(peers, func(n *pb.NodeInfo) bool { return n.NodeId == own.NodeId })
	return &Survey{Err: firstErr, Nodes: append([]*pb.NodeInfo{own}, peers...)}
}

// askSome returns the first status of the cluster that one of a few random nodes returns, or nil.
func (a Asker) askSome(ctx context.Context, cluster string, nodes []*pb.NodeInfo) (found *Survey) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var first sync.Once
	ctxutil.Gather(rand.Perm(len(nodes))[:min(len(nodes), FewNodes)], func(i int) error {
		n := nodes[i]
		node, err := a.At(n)
		if err != nil {
			return err
		}
		st, err := node.ClusterStatus(ctx)
		if err == nil && st.GetClusterId() == cluster {
			first.Do(func() { found = &Survey{Status: st, Via: n.GetAddress()} })
			cancel()
		}
		return err
	})
	return found
}

// Advice returns what to do about nodes that are down or cut off, one sentence or two for each. It never advises giving up a node that
// has responded.
func (s *Survey) Advice() (advice []string) {
	var silent []string
	unanswered := silentNodes(s.Checks)
	for i, n := range s.Nodes {
		id, out := base.StoreID(n.GetNodeId()), WayOut(n)
		// A node also runs if the cluster hears it, if it is the first node, or if it rejects a certificate.
		runs := !slices.Contains(unanswered, n.GetNodeId()) || s.Status != nil && n.GetAlive() || s.Status == nil && i == 0 ||
			slices.ContainsFunc(s.Checks, func(c Check) bool { return c.Where == id.String() && TLSCause(c.Detail) != "" })
		if !runs {
			silent = append(silent, id.String())
		} else if out != "" && n.GetCommission() == "" {
			out = fmt.Sprintf("%s runs, but is cut off from the other nodes: check the network between them", id)
		}
		if out != "" {
			advice = append(advice, out+".")
		}
	}
	if more := len(advice) - mostAdvice; more > 1 {
		advice = append(advice[:mostAdvice], fmt.Sprintf("%d more nodes are down or cut off: `shardctl nodes list` shows them.", more))
	}
	noQuorum := slices.ContainsFunc(s.Checks, func(c Check) bool { return !c.OK && c.Name == "quorums" })
	if s.Status == nil || noQuorum && s.Status.GetShardsWithoutLeader() > 0 {
		advice = append(advice, QuorumRemedy(silent))
	}
	return advice
}

// QuorumRemedy returns what to do about shards without a quorum. silent names the members that do not respond to the caller either.
func QuorumRemedy(silent []string) string {
	if len(silent) == 0 {
		return "Check that a majority of the nodes is running, and that they can reach each other: `shardctl doctor network` tests that."
	}
	return fmt.Sprintf("There is no response from %s: start each node that is down, or repair the network. A node that you cannot reach "+
		"may still be serving. Only if the data there is permanently lost, read docs/runbooks/quorum-loss.md and run "+
		"`shardctl unsafe recover-quorum --failed %s --dry-run`.", strings.Join(silent, ", "), strings.Join(silent, ","))
}
