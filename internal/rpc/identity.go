package rpc

import (
	"context"
	"fmt"
	"strconv"

	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/base"
)

// An address says nothing of who listens there: containers reuse them, and nodes move. So whoever calls a node names in
// the metadata of the call or stream the cluster that it means, and the node if it means one. The node looks at that
// before anything else, refuses what is not for it with Unavailable, and says in its headers who it is. What was refused
// was not executed.
//
// A caller that names nothing is served as it is. A caller that means any cluster, but wants to know whose node answers,
// gives AnyCluster.
const (
	ClusterKey     = "shardd-cluster"
	NodeKey        = "shardd-node"
	incarnationKey = "shardd-incarnation"

	AnyCluster = "any"
	noCluster  = "none" // the response of a node that belongs to none yet
)

// Identity is a node of a cluster. As what a caller means, zero fields are "any"; in a response a zero cluster is that of a
// node which belongs to none yet.
type Identity struct {
	Cluster     base.ClusterID
	Node        base.StoreID
	Incarnation uint64 // in responses only
}

// String names node and cluster.
func (id Identity) String() string {
	switch {
	case id.Cluster.IsZero():
		return "a node of no cluster"
	case id.Node == 0:
		return fmt.Sprintf("cluster %s", id.Cluster)
	}
	return fmt.Sprintf("%s of cluster %s", id.Node, id.Cluster)
}

// Matches reports whether got is the node that want means.
func Matches(want, got Identity) bool {
	return (want.Cluster.IsZero() || want.Cluster == got.Cluster) && (want.Node == 0 || want.Node == got.Node)
}

// outgoing names what is meant on a call or stream.
func (id Identity) outgoing(ctx context.Context) context.Context {
	cluster := AnyCluster
	if !id.Cluster.IsZero() {
		cluster = id.Cluster.String()
	}
	if id.Node == 0 {
		return metadata.AppendToOutgoingContext(ctx, ClusterKey, cluster)
	}
	return metadata.AppendToOutgoingContext(ctx, ClusterKey, cluster, NodeKey, strconv.FormatUint(uint64(id.Node), 10))
}

// HeaderOf returns the headers by which a node says who it is.
func HeaderOf(id Identity) metadata.MD {
	if id.Cluster.IsZero() {
		return metadata.Pairs(ClusterKey, noCluster)
	}
	return metadata.Pairs(ClusterKey, id.Cluster.String(), NodeKey, strconv.FormatUint(uint64(id.Node), 10),
		incarnationKey, strconv.FormatUint(id.Incarnation, 10))
}

// saidIn reads the headers of a response; false if they name no node.
func saidIn(md metadata.MD) (id Identity, ok bool) {
	one := func(key string) string {
		if v := md.Get(key); len(v) > 0 {
			return v[0]
		}
		return ""
	}
	cluster := one(ClusterKey)
	if cluster == noCluster {
		return Identity{}, true
	}
	if id.Cluster, ok = base.ParseClusterID(cluster); !ok {
		return Identity{}, false
	}
	node, _ := strconv.ParseUint(one(NodeKey), 10, 64)
	id.Node = base.StoreID(node)
	id.Incarnation, _ = strconv.ParseUint(one(incarnationKey), 10, 64)
	return id, true
}
