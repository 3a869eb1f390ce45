package node

import (
	"context"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
	"github.com/shardd/shardd/node/serve"
	"github.com/shardd/shardd/transport"
)

// quotas bounds what one principal, or all callers without a name at one host, take of this node. The node's own limits
// leave something for others whatever one program does, and nobody else meets them. The access document sets others: it is
// the one place for them, since a change is in force on all nodes within seconds.
//
// Counted is what clients do with keys. Calls to AdminService are not, so that an admin can always look, and change the
// limits. Nodes have none.
type quotas struct {
	n     *Node
	table *quota.Table
	node  quota.Limits
	// set is the access document that the node decides by; nil: none.
	set atomic.Pointer[access.Set]
}

// open is called once the node knows its files and memory.
func (q *quotas) open(n *Node) {
	q.n = n
	clients := int64(n.files.conns - n.files.kept)
	q.node = quota.Limits{
		quota.Connections: max(clients-clients/8, 1),
		// One connection may have as many, and waits for more by itself: only whoever uses several is refused any.
		quota.Streams: int64(n.memory.calls),
		// The store refuses writes of everybody once its queue is full.
		quota.Bytes: int64(n.memory.store.StoreQueue) / 2,
		// A number that no benchmark reaches would protect nobody: what a request costs differs by a factor of a thousand.
		quota.Requests: quota.None,
	}
	q.table = quota.New(quota.Config{
		Clock:  n.cfg.Clock,
		Limits: q.limitsOf,
		Remedy: func(who quota.Who, k quota.Kind) string {
			switch {
			case who.Principal != "":
				return "to allow more, set limits: {" + k.String() + ": N} for " + who.Principal + " in the access document (shardctl access apply)"
			case k == quota.Connections:
				return n.files.remedy
			}
			return "give the node more memory, or the callers certificates, so that each principal has limits of its own"
		},
		Log: func(r *quota.Refusal, total uint64) {
			n.log.Warn("a caller is refused more than its share", "limit", r.Kind.String(), "who", r.Who.String(), "why", r.Error(),
				"refused_since_start", total, "see", "shardctl access usage")
		},
	})
	for k := range quota.NumKinds {
		n.reg.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "shardd_node_limit_refusals_total", ConstLabels: prometheus.Labels{"limit": k.String()},
			Help: "Connections, calls and operations refused because a principal or host had reached one of its limits; " +
				"`shardctl access usage` names it.",
		}, func() float64 { return float64(q.table.Refusals(k)) }))
	}
}

func (q *quotas) limitsOf(who quota.Who) quota.Limits {
	if who.Principal == "" {
		return q.node
	}
	return q.set.Load().LimitsOf(who.Principal, q.node)
}

// use has the limits of an access document hold from now on.
func (q *quotas) use(set *access.Set) {
	q.set.Store(set)
	q.table.Refresh()
}

// countedAs returns whom a caller is counted for.
func countedAs(c caller.Identity) quota.Who {
	if c.Principal != "" {
		return quota.Who{Principal: c.Principal}
	}
	return quota.Who{Host: c.Host}
}

// overLimit is the status of a call or stream that is refused.
func overLimit(r *quota.Refusal) error {
	r.Refused(1)
	return transport.WithOutcome(codes.ResourceExhausted, transport.NotDone, r.Error())
}

// Enter implements intake.Accounts.
func (q *quotas) Enter(host, principal string) (leave func(), err error) {
	who := quota.Who{Principal: principal}
	if principal == "" {
		who.Host = host
	}
	a, r := q.table.Open(who, quota.Connections)
	if r != nil {
		return nil, r
	}
	return func() { a.Close(quota.Connections) }, nil
}

// Refused implements intake.Accounts.
func (q *quotas) Refused(why error, stream uint32) []byte {
	return transport.LastAnswer(stream, overLimit(why.(*quota.Refusal)))
}

// call counts a call of KVService until done is called.
func (q *quotas) call(who caller.Identity, req any) (done func(), err error) {
	if who.Node != 0 {
		return func() {}, nil
	}
	a, r := q.table.Open(countedAs(who), quota.Streams)
	if r != nil {
		return nil, overLimit(r)
	}
	requests, size := 1, int64(0)
	if m, ok := req.(proto.Message); ok {
		size = min(int64(proto.Size(m)), 2*base.MaxBatchSize) // what is larger is refused as invalid
	}
	switch m := req.(type) {
	case *pb.GetInViewRequest:
		requests = max(len(m.Keys), 1)
	case *pb.MultiGetRequest:
		requests = max(len(m.Keys), 1)
	case *pb.CommitRequest:
		if len(m.Steps) == 0 { // it reads everything again
			reads, _ := serve.DecodeReadTokens(m.ReadTokens) // the call fails with the same error
			requests = max(len(reads), 1)
		}
	}
	switch {
	case size > a.Room():
		r = a.Refusal(quota.Bytes)
	case !a.Call(requests):
		r = a.Refusal(quota.Requests)
	}
	if r != nil {
		a.Close(quota.Streams)
		return nil, overLimit(r)
	}
	a.Hold(size)
	return func() {
		a.Hold(-size)
		a.Close(quota.Streams)
	}, nil
}

// stream is the server's interceptor. It refuses a stream of operations before it is greeted, so that its client knows that
// nothing on it was done.
func (q *quotas) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	if info.FullMethod != rpcpolicy.ClientStream {
		return next(srv, ss)
	}
	who, counted := q.streamOf(ss.Context())
	if !counted {
		return next(srv, ss)
	}
	a, r := q.table.Open(who, quota.Streams)
	if r != nil {
		return overLimit(r)
	}
	defer a.Close(quota.Streams)
	return next(srv, ss)
}

// ofStream is serve.Config.Account.
func (q *quotas) ofStream(stream context.Context) *quota.Account {
	who, counted := q.streamOf(stream)
	if !counted {
		return nil
	}
	return q.table.Account(who)
}

// streamOf returns for whom a stream is counted; false: it is a node's.
func (q *quotas) streamOf(ctx context.Context) (quota.Who, bool) {
	p := &pass{who: caller.Of(ctx)}
	_ = guard{q.n}.identify(p, caller.Token(ctx), q.n.heldNow()) // with a bad token it has no name, and its operations are denied
	return countedAs(p.who), p.who.Node == 0
}
