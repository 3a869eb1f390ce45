package authz

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"path"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/call/rpcpolicy"
	"github.com/shardd/shardd/node/internal/port/console"
)

// auditor writes the events of the audit log. A call is recorded once, by the node that the caller is connected to, whichever
// node executes it.
type auditor struct{ log *audit.Log } // log is nil if auditing is off

// eventOf returns an event with what is known of the caller.
func eventOf(who caller.Identity, call string) audit.Event {
	e := audit.Event{Certificate: who.Serial, Token: who.TokenID, Host: who.Host, Call: call}
	if !who.Anonymous() {
		e.Who = who.String()
	}
	return e
}

// callName returns the short name of a method. All unknown methods share one name, because callers could invent any number.
func callName(method string) string {
	if rpcpolicy.Of(method).Allow == 0 {
		return "unknown"
	}
	return path.Base(method)
}

func denies(err error) bool {
	c := status.Code(err)
	return c == codes.PermissionDenied || c == codes.Unauthenticated
}

// refused records that a caller may not call a method at all.
func (a auditor) refused(who caller.Identity, method string, err error) {
	if a.log == nil || !denies(err) {
		return
	}
	e := eventOf(who, callName(method))
	e.Outcome, e.Reason = audit.Denied, status.Convert(err).Message()
	a.log.Add(e)
}

// called records an admitted call if it was denied after all, if an admin changed something with it, or if its policy says so.
func (a auditor) called(ctx context.Context, who caller.Identity, method string, req, resp any, err error, took time.Duration) {
	if a.log == nil {
		return
	}
	denied := denies(err)
	policy := rpcpolicy.Of(method)
	if !denied && !(err == nil && policy.AuditSuccess) && (policy.Allow != rpcpolicy.Admins || !rpcpolicy.Changes(req)) {
		return
	}
	if err == nil && policy.AuditSkip != nil && policy.AuditSkip(req) {
		return
	}
	hop := caller.IsForwarded(ctx)
	if hop && who.Node != 0 { // the node that forwarded the call has recorded it
		return
	}
	e := eventOf(who, callName(method))
	e.Forwarded = hop
	if !denied {
		e.Millis = float64(took.Microseconds()) / 1000
	}
	if m, ok := req.(proto.Message); ok && policy.Allow == rpcpolicy.Admins {
		e.Details = func() map[string]any { return a.log.Request(m) }
	}
	var d *keyError
	switch {
	case errors.As(err, &d):
		e.Outcome, e.Verb, e.From, e.To = audit.Denied, d.verb.String(), d.on.From, d.on.To
	case denied:
		e.Outcome = audit.Denied
	case err != nil:
		e.Outcome = status.Code(err).String()
	default:
		e.Outcome = audit.OK
		if policy.AuditResult != nil {
			e.Result = policy.AuditResult(req, resp)
		}
	}
	a.log.Add(e)
}

// operation records an operation on a stream that was denied.
func (a auditor) operation(who caller.Identity, op *wire.Op, d denial, reason string) {
	if a.log == nil {
		return
	}
	e := eventOf(who, op.Code.CallName())
	e.Outcome, e.Reason = audit.Denied, reason
	if d.verb != 0 {
		e.Verb, e.From, e.To = d.verb.String(), d.on.From, d.on.To
	}
	a.log.Add(e)
}

// connection records that a connection was rejected, because it did not use TLS or its certificate is not trusted.
func (a auditor) connection(from net.Addr, err error) {
	if a.log == nil {
		return
	}
	who := caller.Identity{Host: caller.HostOf(from.String())}
	e := eventOf(who, "connect")
	e.Outcome, e.Reason = audit.Denied, err.Error()
	a.log.Add(e)
}

// page records that a caller was denied a page, or has read a profile, which can reveal data. Changes made through the console
// are recorded as RPCs.
func (a auditor) page(r *http.Request, who caller.Identity, pattern string, rule rpcpolicy.Callers, err error) {
	if a.log == nil || err == nil && (rule != rpcpolicy.Admins || pattern == "" || strings.Contains(pattern, console.Path)) ||
		status.Code(err) == codes.Unavailable {
		return
	}
	if _, path, ok := strings.Cut(pattern, " "); ok {
		pattern = path
	}
	pattern = cmp.Or(pattern, "unknown page")
	who.Host = caller.HostOf(r.RemoteAddr)
	e := eventOf(who, pattern)
	e.Outcome, e.Details = audit.OK, func() map[string]any { return map[string]any{"path": r.URL.Path} }
	if err != nil {
		e.Details = nil
		e.Outcome, e.Reason = audit.Denied, status.Convert(err).Message()
	}
	a.log.Add(e)
}
