package authz

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/kv/serve"
)

// Quotas bounds how much of this node one principal may use. All anonymous callers on one host share one quota. The access
// document can override the node's default limits for a principal.
//
// Only operations on keys are counted. Calls of AdminService are not, so that an admin can always inspect and change the
// limits. Other nodes have no quota.
type Quotas struct {
	table    *quota.Table
	defaults quota.Limits
	set      atomic.Pointer[access.Set] // the access document in force; nil if there is none
}

func newQuotas(cfg Config) *Quotas {
	q := &Quotas{defaults: cfg.Limits}
	q.table = quota.New(quota.Config{
		Clock:  cfg.Clock,
		Limits: q.limitsOf,
		Remedy: func(who quota.Who, k quota.Kind) string {
			switch {
			case who.Principal != "":
				return fmt.Sprintf("to allow more, set limits: {%s: N} for %s in the access document (shardctl access apply)",
					k, who.Principal)
			case k == quota.Connections:
				return cfg.MoreConnections
			}
			return "give the node more memory, or give the callers certificates so that each principal has its own limits"
		},
		Log: func(r *quota.Refusal, total uint64) {
			cfg.Logger.Warn("rejecting requests of a caller that has reached a limit", "limit", r.Kind.String(),
				"who", r.Who.String(), "why", r.Error(), "refused_since_start", total, "see", "shardctl access usage")
		},
	})
	for k := range quota.NumKinds {
		cfg.Registerer.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "shardd_node_limit_refusals_total", ConstLabels: prometheus.Labels{"limit": k.String()},
			Help: "Connections, calls and operations rejected because a principal or host reached a limit. " +
				"`shardctl access usage` shows which caller.",
		}, func() float64 { return float64(q.table.Refusals(k)) }))
	}
	return q
}

func (q *Quotas) limitsOf(who quota.Who) quota.Limits {
	if who.Principal == "" {
		return q.defaults
	}
	return q.set.Load().LimitsOf(who.Principal, q.defaults)
}

// Usage returns what each caller uses now.
func (q *Quotas) Usage() []quota.Usage { return q.table.Usage() }

// use applies the limits of an access document.
func (q *Quotas) use(set *access.Set) {
	q.set.Store(set)
	q.table.Refresh()
}

// countedAs returns whose quota a caller uses.
func countedAs(c caller.Identity) quota.Who {
	if c.Principal != "" {
		return quota.Who{Principal: c.Principal}
	}
	return quota.Who{Host: c.Host}
}

// overLimit counts a refusal, and returns its gRPC status.
func overLimit(r *quota.Refusal) error {
	r.Refused(1)
	return rpc.WithOutcome(codes.ResourceExhausted, rpc.NotDone, r.Error())
}

// Enter implements intake.Accounts.
func (q *Quotas) Enter(host, principal string) (leave func(), err error) {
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
func (q *Quotas) Refused(why error, stream uint32, _ string) []byte {
	return nodetls.LastResponse(stream, overLimit(why.(*quota.Refusal)))
}

// call counts a call of KVService until done is called.
func (q *Quotas) call(who caller.Identity, req any) (done func(), err error) {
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
	case *pb.LockRequest:
		reads, _ := serve.DecodeReadTokens(m.ReadTokens) // the call fails with the same error
		requests = max(len(m.Keys)+len(reads), 1)
	case *pb.BeginRequest:
		reads, _ := serve.DecodeReadTokens(m.ReadTokens)
		requests = max(len(reads), 1)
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

// StreamAccount returns the account that the operations on a stream are charged to, or nil for the stream of a node.
func (a *Authorizer) StreamAccount(stream context.Context) *quota.Account {
	who, counted := a.accountOf(stream)
	if !counted {
		return nil
	}
	return a.Quotas.table.Account(who)
}

// accountOf returns whose quota a stream uses. The stream of a node is not counted.
func (a *Authorizer) accountOf(stream context.Context) (who quota.Who, counted bool) {
	p := &authorization{who: caller.Of(stream)}
	_ = a.identify(p, caller.Token(stream), a.doc.Load()) // with a bad token the caller is anonymous, and its operations are denied
	return countedAs(p.who), p.who.Node == 0
}
