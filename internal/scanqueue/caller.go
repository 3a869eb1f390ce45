package scanqueue

import (
	"context"

	"google.golang.org/grpc/metadata"

	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// ownerKey is the metadata with which a node names the client for which it calls another node.
const ownerKey = "shardd-scan-owner-bin"

// AsksLowPriority reports whether the metadata of an incoming call asks for low priority.
func AsksLowPriority(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, rpc.PriorityKey)
	return len(values) > 0 && values[0] == "low"
}

// Forward returns the context in which a node reads for a client's call, from its own engine or by an RPC to another node. name is
// the client's principal or host.
func Forward(ctx context.Context, name string) context.Context {
	if AsksLowPriority(ctx) {
		ctx = metadata.AppendToOutgoingContext(ctx, rpc.PriorityKey, "low")
	}
	return metadata.AppendToOutgoingContext(ctx, ownerKey, name)
}

// CallerOf returns the caller that Forward has named, on this node or on the node that has called it. All reads without a name
// have one owner.
func CallerOf(ctx context.Context) Caller {
	own, _ := metadata.FromOutgoingContext(ctx)
	names := append(append(own[ownerKey], metadata.ValueFromIncomingContext(ctx, ownerKey)...), "")
	return Caller{Owner: wire.OwnerOf(names[0]), Low: AsksLowPriority(ctx)}
}
