package authz

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/kv/watch"
	"github.com/shardd/shardd/node/internal/port/rowguard"
)

// streamAuthorizer implements serve.Authorizer. A stream may outlive many versions of the access document, so the rights of its client
// are looked up again for each version.
type streamAuthorizer struct {
	a      *Authorizer
	ctx    context.Context // the stream's, which identifies the client
	cached atomic.Pointer[streamRights]
}

// streamRights is what a client may do under one version of the access document.
type streamRights struct {
	*authorization
	doc    *Document
	err    error     // why the client may do nothing; nil if it was admitted
	reason string    // the message of err
	until  time.Time // when the client's token expires; zero if it has a certificate
	// recheck is the boot time after which a rejected client is checked again. Its token may have seemed expired only because
	// the clock was wrong.
	recheck time.Duration
}

// StreamAuthorizer returns the serve.Authorizer that authorizes each operation on a client's stream.
func (a *Authorizer) StreamAuthorizer(stream context.Context) serve.Authorizer {
	return &streamAuthorizer{a: a, ctx: stream}
}

func (g *streamAuthorizer) current() *streamRights {
	doc, clock := g.a.doc.Load(), g.a.cfg.Clock
	if r := g.cached.Load(); r != nil && r.doc == doc && g.stillHold(r) {
		return r
	}
	r := &streamRights{doc: doc}
	if r.authorization, r.err = g.a.admit(g.ctx, rpcpolicy.ClientStream); r.err != nil {
		r.reason, r.recheck = status.Convert(r.err).Message(), clock.Boot()+time.Second
	} else {
		r.until = r.who.TokenExpiry
	}
	g.cached.Store(r)
	return r
}

// stillHold reports whether rights that were found under the document in force need no new look.
func (g *streamAuthorizer) stillHold(r *streamRights) bool {
	switch clock := g.a.cfg.Clock; {
	case r.err != nil:
		return clock.Boot() < r.recheck
	case r.who.Pod != "":
		return nodetls.CallerOf(g.ctx).Pod != "" // a removal gives the certificate to the removed node
	case r.who.Node != 0:
		return g.a.checkMember(r.who) == nil
	default:
		return r.until.IsZero() || clock.Wall().Before(r.until)
	}
}

// Denied implements serve.Authorizer.
func (g *streamAuthorizer) Denied(op *wire.Op) string {
	r := g.current()
	if r.err != nil {
		g.a.audit.operation(r.who, op, denial{}, r.reason)
		return r.reason
	}
	if r.unrestricted() {
		return ""
	}
	if renewal, _ := wire.RenewalOf(op); renewal.ListsLeaders {
		op.Readable = new(serve.Readable(r.rights))
	}
	d := deniedOp(r.rights, op)
	if d.verb == 0 {
		return ""
	}
	g.a.audit.operation(r.who, op, d, "")
	return r.set.Denied(r.who.Principal, d.verb, d.on)
}

// Redact implements serve.Authorizer.
func (g *streamAuthorizer) Redact(resp *wire.Response) {
	if resp.Code != wire.EpochMismatch {
		return
	}
	if r := g.current(); r.err == nil && !r.unrestricted() {
		narrowResponse(r.rights, resp)
	}
}

// AdmitWatch authorizes a watch and counts it against the caller's quota until done is called. The watch must call
// who.Allowed before each response, because the access document may change and the token may expire.
func (a *Authorizer) AdmitWatch(stream context.Context, req *pb.WatchRequest) (who watch.Caller, done func(), err error) {
	return a.admitWatcher(stream, pb.WatchService_Watch_FullMethodName, req, rowguard.Gate.Watch)
}

// AdmitChanges is AdmitWatch for a feed, which needs the same grant.
func (a *Authorizer) AdmitChanges(stream context.Context, req *pb.ChangesRequest) (who watch.Caller, done func(), err error) {
	return a.admitWatcher(stream, pb.WatchService_Changes_FullMethodName, req, rowguard.Gate.Changes)
}

// watchedRange is the request of a watch or a feed.
type watchedRange interface {
	GetStart() []byte
	GetEnd() []byte
}

func (a *Authorizer) admitWatcher(stream context.Context, method string, req watchedRange,
	rowGuardOf func(g rowguard.Gate, start, end []byte) rowguard.Watch) (who watch.Caller, done func(), err error) {
	g := &streamAuthorizer{a: a, ctx: stream}
	allowed := func() (err error) {
		r := g.current()
		if r.err != nil {
			err = endOfRights(r.err)
			a.audit.refused(r.who, method, err)
			return err
		}
		if r.unrestricted() {
			return nil
		}
		if d := deniedRange(r.rights, access.Watch, req.GetStart(), req.GetEnd()); d.verb != 0 {
			err = r.denyKeys(d)
			a.audit.called(stream, r.who, method, req, nil, err, 0)
		}
		return err
	}
	if err := allowed(); err != nil {
		return who, nil, err
	}
	id := g.current().who
	done, err = a.Quotas.call(id, req)
	guarded := rowGuardOf(a.cfg.RowGuard.For(g), req.GetStart(), req.GetEnd())
	return watch.Caller{Name: id.Name(), Principal: id.Principal, Allowed: allowed, RowGuard: guarded}, done, err
}

// AdmitTunnel counts a tunnel against the caller's quota until done is called. It records the tunnel in the audit log, because
// the node at the far end sees this node's host instead of the caller's.
func (a *Authorizer) AdmitTunnel(stream context.Context, to base.StoreID) (done func(), err error) {
	p, err := a.admit(stream, rpc.TunnelMethod)
	if err != nil {
		return nil, err
	}
	done, err = a.Quotas.call(p.who, nil)
	if err == nil && a.audit.log != nil {
		e := eventOf(p.who, callName(rpc.TunnelMethod))
		e.Outcome, e.Result = audit.OK, map[string]any{"node_id": to.String()}
		a.audit.log.Add(e)
	}
	return done, err
}

// RunRestore runs a restore for as long as its caller is allowed to. The Stream interceptor audits only denials, so RunRestore
// records the call itself: when the restore begins, because the node may not see its end, and again if it changes the
// configuration, has restored keyspaces or fails.
func (a *Authorizer) RunRestore(req *pb.RestoreRequest, out pb.RestoreService_RestoreServer,
	restore func(context.Context, *pb.RestoreRequest, func(*pb.RestoreResponse) error) error) error {
	const method = pb.RestoreService_Restore_FullMethodName
	ctx, began := out.Context(), time.Now()
	p, err := a.admit(ctx, method)
	if err != nil {
		return err
	}
	var last *pb.RestoreResponse
	err = a.whileAllowed(ctx, method, func(ctx context.Context) error {
		if err := a.cfg.RowGuard.For(&callAtRowGuard{authorization: p, audit: a.audit}).AdmitAdmin(ctx, req); err != nil {
			return err
		}
		return restore(caller.WithRequester(ctx, p.who), req, func(progress *pb.RestoreResponse) error {
			if last == nil || len(progress.ConfigurationChanges) > len(last.ConfigurationChanges) {
				a.audit.called(ctx, p.who, method, req, progress, nil, time.Since(began))
			}
			last = progress
			return out.Send(progress)
		})
	})
	if len(last.GetKeyspaces()) > 0 { // only now is it known which keyspaces the restore has changed
		a.audit.called(ctx, p.who, method, req, last, nil, time.Since(began))
	}
	if err != nil && backup.CheckURL(req.Url) == nil { // a rejected URL may hold a secret
		a.audit.called(ctx, p.who, method, req, nil, err, time.Since(began))
	}
	return err
}

// RunBulkImport is RunRestore for a bulk import, whose plan it reads. It records the call when it begins, and again if it fails.
// The row guard has nothing to check, because an import leaves out the keys of keyspaces.
func (a *Authorizer) RunBulkImport(stream pb.RestoreService_BulkImportServer, run func(context.Context, *pb.BulkPlan) error) error {
	const method = pb.RestoreService_BulkImport_FullMethodName
	ctx, began := stream.Context(), time.Now()
	p, err := a.admit(ctx, method)
	if err != nil {
		return err
	}
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	a.audit.called(ctx, p.who, method, req, nil, nil, time.Since(began))
	err = a.whileAllowed(ctx, method, func(ctx context.Context) error { return run(caller.WithRequester(ctx, p.who), req.Plan) })
	if err != nil {
		a.audit.called(ctx, p.who, method, req, nil, err, time.Since(began))
	}
	return err
}

// recheckEvery is how often the caller of a long call is checked again.
const recheckEvery = 200 * time.Millisecond

// whileAllowed runs an admitted call, and cancels it once its caller loses the right to make it. The expiry of a token does
// not cancel it: the call may take longer than any token is valid, and the clock may be wrong for a moment.
func (a *Authorizer) whileAllowed(ctx context.Context, method string, call func(context.Context) error) error {
	allowed, cancel := context.WithCancel(ctx)
	began := a.cfg.Clock.Wall()
	var refusal error
	var checker sync.WaitGroup
	checker.Go(func() {
		defer cancel()
		for refusal == nil && ctxutil.Sleep(allowed, recheckEvery) {
			_, refusal = a.admitSince(ctx, method, began)
		}
	})
	err := call(allowed)
	cancel()
	checker.Wait()
	if err != nil && refusal != nil {
		return endOfRights(refusal)
	}
	return err
}

// endOfRights returns the status that ends an open call whose caller would now be rejected. If only the token or certificate
// is no longer valid, the status is Unavailable, so that the client calls again with newer credentials. If it has none, that
// new call is rejected with the exact reason.
func endOfRights(refusal error) error {
	if status.Code(refusal) == codes.Unauthenticated {
		return status.Error(codes.Unavailable, status.Convert(refusal).Message())
	}
	return status.Error(status.Code(refusal), status.Convert(refusal).Message()) // not NOT_DONE: the call may have had an effect
}
