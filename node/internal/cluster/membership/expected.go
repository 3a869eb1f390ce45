package membership

import (
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
)

// An empty node cannot tell from its disk whether it is new or has lost its data. The other members of its cluster can: they keep
// calling its address until it is removed from the cluster. An empty node that receives such a call must not create a cluster,
// because the clients that know its address would then write to a second, empty cluster.

const (
	// ExpectedWithin is how long a running cluster needs at most to call a member's address once something listens there. The meta
	// leader calls absent members every second, and a connection is dialled again after at most 1.2 s.
	ExpectedWithin = 3 * time.Second
	// expectedFor is how long a call counts.
	expectedFor = 10 * time.Second
)

// NoteCall records that another node has called a gRPC method of this node. The caller's certificate must have been checked.
func (e *Enroller) NoteCall(method string) {
	if ctxutil.IsClosed(e.enrolled) {
		return
	}
	// Join and Adopt are the only calls that nodes send to an address without expecting a member there.
	if rpcpolicy.IsNodeMethod(method) && method != pb.InternalService_Join_FullMethodName &&
		method != pb.InternalService_Adopt_FullMethodName {
		e.expectedAt.Store(new(e.cfg.Clock.Boot()))
	}
}

// Expected reports whether a running cluster has recently called this empty node as if it were one of its members.
func (e *Enroller) Expected() bool {
	at := e.expectedAt.Load()
	return at != nil && e.cfg.Clock.Boot()-*at < expectedFor
}
