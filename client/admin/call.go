package admin

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/hedge"
	"github.com/shardd/shardd/internal/rpc"
)

// Kinds of failure; match them with errors.Is.
var (
	// ErrUnreachable says that no endpoint could be reached, or none could serve the call.
	ErrUnreachable = errors.New("unreachable")
	// ErrNotFound says that the requested object does not exist.
	ErrNotFound = errors.New("not found")
	// ErrConflict says that the state of the node or cluster does not allow the call.
	ErrConflict = errors.New("conflict")
	// ErrInvalid says that the request is invalid and must be corrected.
	ErrInvalid = errors.New("invalid request")
	// ErrTimedOut says that the deadline passed; the call may still take effect.
	ErrTimedOut = errors.New("timed out")
	// ErrUnsupported says that the endpoint does not support the call.
	ErrUnsupported = errors.New("not supported")
	// ErrDenied says that the cluster's access document does not allow the call. The error text names the missing grant. If the
	// nodes refuse the caller's certificate, the error matches both ErrDenied and ErrUnreachable.
	ErrDenied = errors.New("permission denied")
	// ErrFailed says that the node failed the call for another reason.
	ErrFailed = errors.New("failed")
)

// Error is the error of every failed call.
type Error struct {
	Call      string
	Endpoints []string // the endpoints that were tried
	Kind      error    // one of the errors above
	Code      codes.Code
	Err       error
	Remedy    string // what to do, if that is known
}

// Error names the call, the endpoints, what happened and what to do.
func (e *Error) Error() string {
	s := e.Call
	if len(e.Endpoints) > 0 {
		s += " at " + strings.Join(e.Endpoints, ", ")
	}
	s += ": " + e.Kind.Error()
	if e.Err != nil {
		s += ": " + e.Err.Error()
	}
	if e.Remedy != "" {
		s += "; " + e.Remedy
	}
	return s
}

// Unwrap returns the kind and the cause.
func (e *Error) Unwrap() []error {
	if e.Err == nil {
		return []error{e.Kind}
	}
	return []error{e.Kind, e.Err}
}

// Is matches ErrDenied if most of the endpoints have refused the caller's certificate. Kind is ErrUnreachable then.
func (e *Error) Is(target error) bool {
	return target == ErrDenied && e.Kind == ErrUnreachable && e.Err != nil && rpc.CertificateRefused(e.Err)
}

// mayPass reports whether a call that has failed may succeed a moment later.
func mayPass(err error) bool {
	return errors.Is(err, ErrUnreachable) && !errors.Is(err, ErrDenied) || errors.Is(err, ErrTimedOut)
}

// pace is how long a call may take where the context has no deadline, and how the endpoints are asked.
type pace struct {
	limit time.Duration
	reads bool // it changes nothing: several endpoints may be asked at the same time
	share bool // the time is divided among the endpoints that are left
	find  bool // an endpoint that answers for the cluster is looked for first
}

var (
	quick  = pace{limit: 10 * time.Second, reads: true}
	change = pace{limit: 10 * time.Second, share: true, find: true}
	local  = pace{limit: 10 * time.Second, share: true} // a change of the node that is asked
	slow   = pace{limit: time.Minute}
	// handOver waits for something to happen in the cluster.
	handOver = pace{limit: time.Minute, find: true}
)

// findTime bounds the search for an endpoint that answers for the cluster.
const findTime = 3 * time.Second

// callEndpoints asks the endpoints until one gives a response that is not "unavailable". All calls that go this way are
// idempotent, so asking the next one is safe; those that begin something go to one node (askOnce, StartJob).
func callEndpoints[R any](ctx context.Context, c *Client, name string, p pace,
	do func(context.Context, grpc.ClientConnInterface) (R, error)) (R, error) {
	if p.reads {
		return hedged(ctx, c, name, p.limit, do)
	}
	var zero R
	deadline := time.Now().Add(p.limit)
	if d, ok := ctx.Deadline(); ok {
		deadline = d
	}
	if p.find {
		c = c.answeringFirst(ctx, min(findTime, time.Until(deadline)/2))
	}
	var asked []string
	var errs []error
	code := codes.Unavailable
	for i, ep := range c.endpoints {
		asked = append(asked, ep)
		cc, err := c.conns.get(ep)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", ep, err))
			continue
		}
		limit := time.Until(deadline)
		if p.share {
			limit /= time.Duration(len(c.endpoints) - i)
		}
		attempt, cancel := context.WithTimeout(ctx, limit)
		r, err := do(attempt, cc)
		cancel()
		if err == nil {
			return r, nil
		}
		code = status.Code(err)
		if !elsewhere(code) {
			return zero, newError(name, []string{ep}, code, errors.New(status.Convert(err).Message()))
		}
		errs = append(errs, failureAt(ep, err))
		if ctx.Err() != nil {
			break
		}
	}
	return zero, newError(name, asked, code, errors.Join(errs...))
}

// failureAt names the endpoint in its error. A response keeps its type, so that shardctl can tell it from a failed connection.
func failureAt(endpoint string, err error) error {
	if response, ok := errors.AsType[*rpc.ResponseError](err); ok {
		return response
	}
	return fmt.Errorf("%s: %s", endpoint, status.Convert(err).Message())
}

// Read makes a call of AdminService that changes nothing, for RPCs that Client has no method for. If an endpoint is slow, Read
// also asks the next one. name describes the call in errors, which are of type *Error.
//
//	resp, err := admin.Read(ctx, c, "list locks", sharddv1.AdminServiceClient.ListLocks, &sharddv1.ListLocksRequest{})
func Read[Req, Resp any](ctx context.Context, c *Client, name string,
	method func(sharddv1.AdminServiceClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error), req *Req) (*Resp, error) {
	return ask(ctx, c, name, quick, method, req)
}

// Change is Read for a call that changes something. It sends the call to one endpoint and never repeats it, so after
// ErrUnreachable or ErrTimedOut the change may have been made.
func Change[Req, Resp any](ctx context.Context, c *Client, name string,
	method func(sharddv1.AdminServiceClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error), req *Req) (*Resp, error) {
	at, err := viewFor(c, req).answering(ctx)
	if err != nil {
		return nil, err
	}
	return ask(ctx, at, name, slow, method, req)
}

// ask makes one call of AdminService, given as a method of its client, at the first endpoint that answers.
func ask[Q, R any](ctx context.Context, c *Client, name string, p pace,
	method func(sharddv1.AdminServiceClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q) (*R, error) {
	return call(ctx, viewFor(c, req), name, p, func(ctx context.Context, cc grpc.ClientConnInterface) (*R, error) {
		return method(sharddv1.NewAdminServiceClient(cc), ctx, req)
	})
}

// askOnce is ask for a call that begins something: it is not repeated at another endpoint once a node has been given it.
// An error without a response says that it may have begun.
func askOnce[Q, R any](ctx context.Context, c *Client, name string,
	method func(sharddv1.AdminServiceClient, context.Context, *Q, ...grpc.CallOption) (*R, error), req *Q) (*R, error) {
	at, err := c.answering(ctx)
	if err != nil {
		return nil, err
	}
	resp, err := ask(ctx, at, name, slow, method, req)
	return resp, maybeStarted(err)
}

func newError(name string, asked []string, code codes.Code, err error) *Error {
	switch code {
	case codes.DeadlineExceeded:
		err = &ended{err, context.DeadlineExceeded}
	case codes.Canceled:
		err = &ended{err, context.Canceled}
	}
	e := &Error{Call: name, Endpoints: asked, Kind: ErrFailed, Code: code, Err: err}
	switch code {
	case codes.Unavailable:
		e.Kind, e.Remedy = ErrUnreachable, "check the endpoints, and that the nodes are running and have a quorum"
		if e.Is(ErrDenied) {
			e.Remedy = "use a certificate that is not revoked, not expired, and signed by the cluster's CA"
		}
	case codes.Canceled:
		e.Kind = ErrTimedOut
	case codes.DeadlineExceeded:
		e.Kind, e.Remedy = ErrTimedOut, "try again with a longer timeout, or check the health of the nodes"
	case codes.NotFound:
		e.Kind = ErrNotFound
	case codes.PermissionDenied, codes.Unauthenticated:
		e.Kind = ErrDenied
	case codes.FailedPrecondition, codes.AlreadyExists, codes.Aborted:
		e.Kind = ErrConflict
	case codes.InvalidArgument, codes.OutOfRange:
		e.Kind = ErrInvalid
	case codes.Unimplemented:
		e.Kind, e.Remedy = ErrUnsupported, "the endpoint is not a shardd node, or runs an older release"
	}
	return e
}

// answering returns a view of the first endpoint that answers for the cluster, for a call that must not be made twice: a
// node that lives but is cut off from the others would take the call and could do nothing with it. If there is none, it is
// the first that answers at all, which will say what is wrong.
func (c *Client) answering(ctx context.Context) (*Client, error) {
	if len(c.endpoints) > 1 {
		find, cancel := context.WithTimeout(ctx, findTime)
		defer cancel()
		if at, err := c.first(find, func(ctx context.Context, n sharddv1.AdminServiceClient) error {
			// The smallest request that only the leader of the meta shard can answer.
			_, err := n.ListJobs(ctx, &sharddv1.ListJobsRequest{Running: true, Limit: 1})
			return err
		}); err == nil {
			return at, nil
		}
	}
	return c.first(ctx, func(ctx context.Context, n sharddv1.AdminServiceClient) error {
		_, err := n.NodeStatus(ctx, &sharddv1.NodeStatusRequest{})
		return err
	})
}

// first returns a view of the first endpoint that answers a request.
func (c *Client) first(ctx context.Context, ask func(context.Context, sharddv1.AdminServiceClient) error) (*Client, error) {
	at, err := call(ctx, c, "node status", quick,
		func(ctx context.Context, cc grpc.ClientConnInterface) (string, error) {
			return cc.(interface{ Target() string }).Target(), ask(ctx, sharddv1.NewAdminServiceClient(cc)) // conns.get gives no other kind
		})
	if err != nil {
		return nil, err
	}
	return c.At(at), nil
}

// maybeStarted says of a call without a response that it may have had its effect.
func maybeStarted(err error) error {
	var e *Error
	if !errors.As(err, &e) {
		return err
	}
	switch e.Code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unknown:
		e.Remedy = "the job may have started despite this error: check the list of jobs"
	}
	return err
}

// hedgeAfter is how long an endpoint may take over a request before the next one is asked beside it; it doubles with
// each. A node that hangs, or that lives but is cut off from the others, then costs little.
const hedgeAfter = 500 * time.Millisecond

// lateFor is how long an endpoint comes last that has left a request to the others: a command asks several.
const lateFor = 5 * time.Second

// elsewhere reports whether another endpoint may do better.
func elsewhere(code codes.Code) bool {
	return code == codes.Unavailable || code == codes.DeadlineExceeded
}

// hedged asks the endpoints in order, without waiting long for any of them, and returns the first response. The calls that
// go this way change nothing: several nodes may serve one.
func hedged[R any](ctx context.Context, c *Client, name string, limit time.Duration,
	do func(context.Context, grpc.ClientConnInterface) (R, error)) (R, error) {
	if _, ok := ctx.Deadline(); !ok {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, limit)
		defer stop()
	}
	endpoints := c.conns.promptFirst(c.endpoints)
	var (
		resp, zero R
		err        error
		errs       []error
	)
	code, last := codes.Unavailable, 0
	started, pending := hedge.Call(ctx, len(endpoints), hedgeAfter, nil, func(ctx context.Context, at int) (R, error) {
		cc, err := c.conns.get(endpoints[at])
		if err != nil {
			return zero, status.Error(codes.Unavailable, err.Error())
		}
		return do(ctx, cc)
	}, func(at int, r R, e error) bool {
		last, resp, err, code = at, r, e, status.Code(e)
		errs = append(errs, failureAt(endpoints[at], e))
		return err == nil || !elsewhere(code)
	})
	switch {
	case err == nil:
		for at := range pending {
			if at < last {
				c.conns.passedBy(endpoints[at])
			}
		}
		return resp, nil
	case !elsewhere(code):
		return zero, newError(name, []string{endpoints[last]}, code, errors.New(status.Convert(err).Message()))
	}
	return zero, newError(name, endpoints[:started], code, errors.Join(errs...))
}

// promptFirst puts the endpoints last that were passed by lately.
func (c *conns) promptFirst(endpoints []string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	out, now := make([]string, 0, len(endpoints)), time.Now()
	var late []string
	for _, ep := range endpoints {
		if now.Before(c.mu.late[ep]) {
			late = append(late, ep)
		} else {
			out = append(out, ep)
		}
	}
	return append(out, late...)
}

// passedBy notes an endpoint that had not answered when one did that was asked after it.
func (c *conns) passedBy(endpoint string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.late == nil {
		c.mu.late = make(map[string]time.Time)
	}
	c.mu.late[endpoint] = time.Now().Add(lateFor)
}

// answeringFirst returns the Client with an endpoint in front that answers for the cluster, if one is found soon.
func (c *Client) answeringFirst(ctx context.Context, limit time.Duration) *Client {
	if len(c.endpoints) == 1 {
		return c
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	at, err := c.answering(ctx)
	if err != nil {
		return c // the call itself will say what is wrong
	}
	out := &Client{endpoints: at.Endpoints(), conns: c.conns}
	for _, ep := range c.endpoints {
		if ep != out.endpoints[0] {
			out.endpoints = append(out.endpoints, ep)
		}
	}
	return out
}

// ended is a failure that a context or a deadline has brought about; it matches the context's error as well.
type ended struct {
	error
	by error
}

func (e *ended) Unwrap() []error { return []error{e.error, e.by} }
