package rpcserver

import (
	"context"
	"fmt"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/rpc"
)

// Doorman checks for whom calls and streams are meant, before any service sees them.
type Doorman struct {
	Addr string              // where this node is, for texts
	Self func() rpc.Identity // who this node is; zero while it belongs to no cluster
	// Refused is called for each refusal; nil: nobody counts.
	Refused func()
}

// check returns the headers to answer with, nil if the caller names nothing, and the refusal.
func (d *Doorman) check(ctx context.Context) (metadata.MD, error) {
	cluster, node := metadata.ValueFromIncomingContext(ctx, rpc.ClusterKey), metadata.ValueFromIncomingContext(ctx, rpc.NodeKey)
	if len(cluster) == 0 && len(node) == 0 {
		return nil, nil
	}
	self := d.Self()
	var response metadata.MD
	meant, ok := "", true
	for _, v := range cluster {
		response = rpc.HeaderOf(self)
		if v != rpc.AnyCluster && (self.Cluster.IsZero() || v != self.Cluster.String()) {
			meant, ok = " of cluster "+v, false
		}
	}
	for _, v := range node { // a node without an id may be about to start
		if self.Node != 0 && v != strconv.FormatUint(uint64(self.Node), 10) {
			meant, ok = " n"+v+meant, false
		}
	}
	if ok {
		return response, nil
	}
	if d.Refused != nil {
		d.Refused()
	}
	return response, rpc.WithOutcome(codes.Unavailable, rpc.NotDone, fmt.Sprintf("the node at %s is %s, not%s", d.Addr, self, meant))
}

// Unary is the interceptor of calls.
func (d *Doorman) Unary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	response, err := d.check(ctx)
	if response != nil {
		if herr := grpc.SetHeader(ctx, response); herr != nil {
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
	response, err := d.check(ss.Context())
	if response != nil {
		if herr := ss.SetHeader(response); herr != nil {
			return herr
		}
	}
	if err != nil {
		return err
	}
	return next(srv, ss)
}
