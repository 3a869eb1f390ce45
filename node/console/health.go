package console

import (
	"context"
	"strings"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/verdict"
)

func report(checks ...verdict.Check) object {
	return object{"ok": verdict.Failed(checks) == 0, "checks": checks}
}

// health asks the cluster and every node.
func (r reader) health(ctx context.Context) (any, int, error) {
	self, err := r.Client.NodeStatus(ctx, &pb.NodeStatusRequest{})
	if err != nil {
		return nil, 0, err
	}
	if self.ClusterId == "" {
		return report(verdict.Check{Where: "cluster", Name: "exists",
			Detail: "this node belongs to no cluster yet: run `shardctl init`, or start it with --join"}), 1, nil
	}
	// The cluster gets half of the time, so that this node can still be asked if the cluster does not answer.
	ask, cancel := context.WithTimeout(ctx, readTimeout/2)
	cluster, err := r.Client.ClusterStatus(ask, &pb.ClusterStatusRequest{})
	cancel()
	if denied(err) {
		return nil, 0, err
	}
	asker := verdict.Asker{NoAnswer: noAnswer, At: func(n *pb.NodeInfo) (verdict.Node, error) {
		if n.NodeId == self.NodeId {
			return askedNode{r.Client}, nil
		}
		peer, err := r.backend.Peer(n.Address)
		return askedNode{peer}, err
	}}
	if err != nil {
		checks := asker.OfNode(ctx, self.ClusterId, &pb.NodeInfo{NodeId: self.NodeId, Address: self.Address})
		checks = append(checks, verdict.Check{Where: "cluster", Name: "answers", Detail: verdict.NoMetaLeader + ". " + verdict.NoMetaRemedy})
		return report(checks...), 1, nil
	}
	checks := append(asker.OfNodes(ctx, cluster), verdict.OfCluster(cluster)...)
	// Each node calls every other one for its findings, so a larger cluster is asked less often.
	return report(checks...), max(2, len(cluster.Nodes)/6, shardIntervals(int(cluster.Shards))), nil
}

func noAnswer(address string, err error) string {
	reason := status.Convert(err).Message()
	if _, cause, ok := strings.Cut(reason, "connect: "); ok { // gRPC wraps the cause in three layers
		reason = strings.TrimSuffix(cause, `"`)
	}
	return "no response from " + address + ": " + reason
}

// askedNode implements verdict.Node.
type askedNode struct{ client pb.AdminServiceClient }

func (n askedNode) NodeStatus(ctx context.Context) (*pb.NodeStatusResponse, error) {
	return n.client.NodeStatus(ctx, &pb.NodeStatusRequest{})
}

func (n askedNode) Findings(ctx context.Context) (*pb.HealthResponse, error) {
	return n.client.Health(ctx, &pb.HealthRequest{Findings: true})
}
