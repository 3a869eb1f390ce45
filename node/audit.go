package node

import (
	"context"
	"errors"
	"net"
	"net/http"
	"os"
	"path"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/audit"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/console"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
)

// Audit says where the node records who has changed the cluster and who was denied what. Default: nowhere.
type Audit struct {
	// Log is the path of a file, or stderr.
	Log string
	// Bytes bounds what the file and its older parts take together. Default 100 MiB.
	Bytes int64
	// PlainKeys shows keys as they are, not their hashes.
	PlainKeys bool
}

// auditor gives the audit log its events. It stands where the guard does: at the node that the caller speaks to, so that a
// call has one line, whichever node carries it out.
type auditor struct{ log *audit.Log } // nil: off

func (n *Node) openAudit() {
	c := n.cfg.Audit
	if c.Log == "" {
		return
	}
	cfg := audit.Config{
		Path: c.Log, Bytes: c.Bytes, PlainKeys: c.PlainKeys, Logger: n.log, Registerer: n.reg,
		Identity: func() (cluster, node string) {
			if id, ok := n.eng.Ident(); ok {
				return id.Cluster.String(), id.Store.String()
			}
			return "", ""
		},
	}
	if c.Log == "stderr" {
		cfg.Path, cfg.Out = "", os.Stderr
	}
	n.audit.log = audit.Open(cfg)
	// A start without a stop before it tells that the node was cut short, and that its last lines may be missing.
	n.audit.log.Add(audit.Event{Call: "start", Outcome: audit.OK, Request: map[string]any{"version": n.cfg.Version}})
}

func (a *auditor) close() { a.log.Close(audit.Event{Call: "stop", Outcome: audit.OK}) }

// check is the finding that the record has gaps; nil if there is none.
func (a *auditor) check() *pb.HealthCheck {
	if a.log == nil {
		return nil
	}
	c := &pb.HealthCheck{Name: "audit log", Ok: true, Detail: "ok"}
	if err := a.log.Trouble(); err != nil {
		c.Ok, c.Detail = false, "it cannot be written, and what happens is not recorded: "+err.Error()
	}
	return c
}

// eventOf returns an event with what is known of the caller.
func eventOf(who caller.Identity, call string) audit.Event {
	e := audit.Event{Certificate: who.Serial, Token: who.TokenID, Host: who.Host, Call: call}
	if !who.Anonymous() {
		e.Who = who.String()
	}
	return e
}

// callName is the short name of a method. Those that are not served have one name: callers could make up any number.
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

// refused records that somebody may not call a method at all.
func (a *auditor) refused(who caller.Identity, method string, err error) {
	if a.log == nil || !denies(err) {
		return
	}
	e := eventOf(who, callName(method))
	e.Outcome, e.Reason = audit.Denied, status.Convert(err).Message()
	a.log.Add(e)
}

// called records a call that was let in, if it changes the cluster, as the join of a node does, or was denied after all.
func (a *auditor) called(ctx context.Context, p *pass, method string, req, resp any, err error, took time.Duration) {
	if a.log == nil {
		return
	}
	denied := denies(err)
	policy := rpcpolicy.Of(method)
	if !denied && !(err == nil && policy.AuditSuccess) && (policy.Allow != rpcpolicy.Admins || !rpcpolicy.Changes(req)) {
		return
	}
	hop := caller.IsForwarded(ctx)
	if hop && p.who.Node != 0 { // the other node has recorded it
		return
	}
	e := eventOf(p.who, callName(method))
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

// opCalls names the operations of a stream like the calls that do the same.
var opCalls = map[wire.OpCode]string{
	wire.OpGet: "Get", wire.OpScan: "Scan", wire.OpPut: "Put", wire.OpDelete: "Delete", wire.OpDeleteRange: "DeleteRange",
	wire.OpBatch: "Batch", wire.OpTransact: "Batch", wire.OpClaim: "Claim",
}

// operation records an operation on a stream that was denied.
func (a *auditor) operation(who caller.Identity, op *wire.Op, d denial, reason string) {
	if a.log == nil {
		return
	}
	e := eventOf(who, opCalls[op.Code])
	e.Outcome, e.Reason = audit.Denied, reason
	if d.verb != 0 {
		e.Verb, e.From, e.To = d.verb.String(), d.on.From, d.on.To
	}
	a.log.Add(e)
}

// connection records that a connection was refused: it spoke no TLS, or its certificate is not trusted.
func (a *auditor) connection(from net.Addr, err error) {
	if a.log == nil {
		return
	}
	who := caller.Identity{Host: caller.HostOf(from.String())}
	e := eventOf(who, "connect")
	e.Outcome, e.Reason = audit.Denied, err.Error()
	a.log.Add(e)
}

// page records that somebody was denied a page, or has seen a profile, which shows what is in memory. What the console
// changes is recorded with its call.
func (a *auditor) page(r *http.Request, who caller.Identity, pattern string, rule rpcpolicy.Callers, err error) {
	if a.log == nil || err == nil && (rule != rpcpolicy.Admins || pattern == "" || strings.Contains(pattern, console.Path)) ||
		status.Code(err) == codes.Unavailable {
		return
	}
	if _, path, ok := strings.Cut(pattern, " "); ok {
		pattern = path
	}
	if pattern == "" {
		pattern = "unknown page"
	}
	who.Host = caller.HostOf(r.RemoteAddr)
	e := eventOf(who, pattern)
	e.Outcome, e.Details = audit.OK, func() map[string]any { return map[string]any{"path": r.URL.Path} }
	if err != nil {
		e.Details = nil
		e.Outcome, e.Reason = audit.Denied, status.Convert(err).Message()
	}
	a.log.Add(e)
}
