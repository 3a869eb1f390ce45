package transport

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/base"
)

// An address says nothing of who listens there: containers reuse them, and nodes move. So whoever calls a node names in
// the metadata of the call or stream the cluster that it means, and the node if it means one. The node looks at that
// before anything else, refuses what is not for it with Unavailable, and says in its headers who it is. What was refused
// was not executed.
//
// A caller that names nothing is served as it is. A caller that means any cluster, but wants to know whose node answers,
// gives anyCluster.
const (
	clusterKey     = "shardd-cluster"
	nodeKey        = "shardd-node"
	incarnationKey = "shardd-incarnation"

	anyCluster = "any"
	noCluster  = "none" // the answer of a node that belongs to none yet
)

// Identity is a node of a cluster. As what a caller means, zero fields are "any"; in an answer a zero cluster is that of a
// node which belongs to none yet.
type Identity struct {
	Cluster     base.ClusterID
	Node        base.StoreID
	Incarnation uint64 // in answers only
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

// accepts reports whether who is what is meant.
func (id Identity) accepts(who Identity) bool {
	return (id.Cluster.IsZero() || id.Cluster == who.Cluster) && (id.Node == 0 || id.Node == who.Node)
}

// outgoing names what is meant on a call or stream.
func (id Identity) outgoing(ctx context.Context) context.Context {
	cluster := anyCluster
	if !id.Cluster.IsZero() {
		cluster = id.Cluster.String()
	}
	if id.Node == 0 {
		return metadata.AppendToOutgoingContext(ctx, clusterKey, cluster)
	}
	return metadata.AppendToOutgoingContext(ctx, clusterKey, cluster, nodeKey, strconv.FormatUint(uint64(id.Node), 10))
}

// header is how a node says who it is.
func (id Identity) header() metadata.MD {
	if id.Cluster.IsZero() {
		return metadata.Pairs(clusterKey, noCluster)
	}
	return metadata.Pairs(clusterKey, id.Cluster.String(), nodeKey, strconv.FormatUint(uint64(id.Node), 10),
		incarnationKey, strconv.FormatUint(id.Incarnation, 10))
}

// saidIn reads the headers of an answer; false if the node says nothing of itself, as nodes of older versions do.
func saidIn(md metadata.MD) (id Identity, ok bool) {
	one := func(key string) string {
		if v := md.Get(key); len(v) > 0 {
			return v[0]
		}
		return ""
	}
	cluster := one(clusterKey)
	if cluster == noCluster {
		return Identity{}, true
	}
	if id.Cluster, ok = ParseCluster(cluster); !ok {
		return Identity{}, false
	}
	node, _ := strconv.ParseUint(one(nodeKey), 10, 64)
	id.Node = base.StoreID(node)
	id.Incarnation, _ = strconv.ParseUint(one(incarnationKey), 10, 64)
	return id, true
}

// ParseCluster reads a cluster id as it is printed: 32 hex digits.
func ParseCluster(s string) (base.ClusterID, bool) {
	return base.ParseClusterID(s)
}

// Doorman checks for whom calls and streams are meant, before any service sees them.
type Doorman struct {
	Addr string          // where this node is, for texts
	Self func() Identity // who this node is; zero while it belongs to no cluster
	// Refused is called for each refusal; nil: nobody counts.
	Refused func()
}

// check returns the headers to answer with, nil if the caller names nothing, and the refusal.
func (d *Doorman) check(ctx context.Context) (metadata.MD, error) {
	cluster, node := metadata.ValueFromIncomingContext(ctx, clusterKey), metadata.ValueFromIncomingContext(ctx, nodeKey)
	if len(cluster) == 0 && len(node) == 0 {
		return nil, nil
	}
	self := d.Self()
	var answer metadata.MD
	meant, ok := "", true
	for _, v := range cluster {
		answer = self.header()
		if v != anyCluster && (self.Cluster.IsZero() || v != self.Cluster.String()) {
			meant, ok = " of cluster "+v, false
		}
	}
	for _, v := range node { // older versions name only this, and mean a node that may be about to start
		if self.Node != 0 && v != strconv.FormatUint(uint64(self.Node), 10) {
			meant, ok = " n"+v+meant, false
		}
	}
	if ok {
		return answer, nil
	}
	if d.Refused != nil {
		d.Refused()
	}
	return answer, WithOutcome(codes.Unavailable, NotDone, fmt.Sprintf("the node at %s is %s, not%s", d.Addr, self, meant))
}

// Unary is the interceptor of calls.
func (d *Doorman) Unary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	answer, err := d.check(ctx)
	if answer != nil {
		if herr := grpc.SetHeader(ctx, answer); herr != nil {
			return nil, herr
		}
	}
	if err != nil {
		return nil, err
	}
	return next(ctx, req)
}

// Stream is the interceptor of streams.
func (d *Doorman) Stream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	answer, err := d.check(ss.Context())
	if answer != nil {
		if herr := ss.SetHeader(answer); herr != nil {
			return herr
		}
	}
	if err != nil {
		return err
	}
	return next(srv, ss)
}

// FromNode reports whether a node, not a client, opens the stream with this path: one of raft messages, or of operations
// that it forwards.
func FromNode(path string) bool {
	return strings.HasPrefix(path, "/"+peerService+"/") || path == "/"+opsService+"/Node"
}
