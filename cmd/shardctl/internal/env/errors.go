package env

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/verdict"
)

// Retryable reports whether the same request may succeed at another node, or later at the same node.
func Retryable(err error) bool {
	return errors.Is(err, admin.ErrUnreachable) && !errors.Is(err, admin.ErrDenied) || errors.Is(err, admin.ErrTimedOut)
}

// DeniedByRules reports whether the access document forbids an admin call, so that every node would deny it. A refused
// certificate does not count: it may be the fault of the one node that was asked.
func DeniedByRules(err error) bool {
	return errors.Is(err, admin.ErrDenied) && !errors.Is(err, admin.ErrUnreachable)
}

const MayHaveHappened = "The write may or may not have happened. Read the key before you write again."

// Explain adds an exit code and advice to an error from a client. It returns an error that already has them unchanged.
func (o *Conn) Explain(ctx context.Context, err error) error {
	if _, explained := errors.AsType[*cli.Error](err); err == nil || explained {
		return err
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return interrupted(err)
	}
	code, next := cli.ExitFailed, ""
	switch {
	case errors.Is(err, client.ErrNotFound), errors.Is(err, admin.ErrNotFound):
		code = cli.ExitNotFound
	case errors.Is(err, client.ErrDenied) && rpc.CertificateRefused(err):
		return o.Unreachable(err)
	case errors.Is(err, client.ErrDenied), DeniedByRules(err):
		code = cli.ExitDenied
	case errors.Is(err, admin.ErrConflict):
		code = cli.ExitConflict
	case errors.Is(err, client.ErrConflict):
		code, next = cli.ExitConflict, "Nothing was written. `shardctl get -o json KEY` shows the current version."
	case errors.Is(err, client.ErrInvalid), errors.Is(err, client.ErrOutOfRange),
		errors.Is(err, admin.ErrInvalid):
		code = cli.ExitUsage
	case errors.Is(err, client.ErrAmbiguous):
		next = MayHaveHappened
		if errors.Is(ctx.Err(), context.DeadlineExceeded) || errors.Is(err, context.DeadlineExceeded) {
			code = cli.ExitTimeout
		}
	case errors.Is(err, client.ErrOverloaded):
		next = "The cluster is busy. Nothing was written; try again."
	case errors.Is(err, client.ErrDiskFull):
		next = "Nothing was written. `shardctl nodes list` shows which disk is full. Deletes still work."
	case errors.Is(err, admin.ErrUnreachable):
		return o.Unreachable(err)
	case errors.Is(err, client.ErrUnavailable), errors.Is(err, context.DeadlineExceeded),
		errors.Is(err, admin.ErrTimedOut):
		code, next = cli.ExitTimeout, "`shardctl health` shows what is wrong. To wait longer, raise --timeout."
		if said := statements(err); len(said) > 0 {
			err = fmt.Errorf("timed out: %s", strings.Join(said, "; "))
		} else if e := new(admin.Error); errors.As(err, &e) && e.Err != nil && DialReason(e.Err.Error()) == "timed out" {
			err = fmt.Errorf("no answer from %s within %s", strings.Join(e.Endpoints, ", "), o.Timeout)
		}
	}
	return o.tell(&cli.Error{Code: code, Err: err, Next: strings.TrimSpace(next + o.notices.unshown())})
}

// tell adds the sources of the endpoints and credentials to a connection error.
func (o *Conn) tell(err error) error {
	if e, ok := errors.AsType[*cli.Error](err); ok && o.from.line() != "" {
		switch e.Code {
		case cli.ExitUnreachable, cli.ExitTimeout, cli.ExitDenied:
			e.Next = strings.TrimPrefix(e.Next+"\n"+o.from.line(), "\n")
		}
	}
	return err
}

// SeeHealth is the advice when nodes respond but cannot serve. It names no recovery, because the rest of the cluster may be working.
const SeeHealth = "A node that is cut off reports this even while the others work, so try other nodes with --endpoints. " +
	"`shardctl health` shows what is wrong."

// statements returns the distinct errors that nodes have sent, each with the first endpoint that sent it.
func statements(err error) (said []string) {
	seen := make(map[string]bool)
	for _, r := range rpc.Responses(err) {
		if !seen[r.Status.Message()] {
			seen[r.Status.Message()] = true
			said = append(said, r.Error())
		}
	}
	return said
}

// onlyWaiting reports whether the nodes have sent nothing in err but the state that their status shows too.
func onlyWaiting(err error, up []*sharddv1.NodeStatusResponse) bool {
	for _, r := range rpc.Responses(err) {
		if !slices.ContainsFunc(up, func(st *sharddv1.NodeStatusResponse) bool {
			return strings.HasSuffix(r.Status.Message(), st.GetWaiting())
		}) {
			return false
		}
	}
	return true
}

// Unreachable says why no endpoint could serve a call, and where the endpoints came from.
func (o *Conn) Unreachable(err error) error { return o.tell(o.whyUnreachable(err)) }

// whyUnreachable prefers the text of an endpoint that answered and could not serve the call, since that tells more than a
// refused connection.
func (o *Conn) whyUnreachable(err error) error {
	text := err.Error()
	var e *admin.Error
	if errors.As(err, &e) && e.Err != nil {
		text = e.Err.Error() // a line for each endpoint
	}
	said := statements(err)
	for _, r := range rpc.Responses(err) { // what a node says about its own connections is not about ours
		text = strings.Replace(text, r.Error(), "", 1)
	}
	responded := len(said) > 0
	for l := range strings.Lines(text) {
		if l = strings.TrimSpace(l); l != "" && DialReason(l) == l && !slices.Contains(said, l) {
			said = append(said, l)
		}
	}
	if what, next := o.credentials.mismatch(text); what != "" && responded {
		said = append(said, what)
	} else if what != "" {
		if rpc.CertificateRefused(errors.New(text)) {
			return cli.Fail(cli.ExitDenied, next, "%s", what)
		}
		return cli.Fail(cli.ExitUnreachable, next, "%s", what)
	}
	up := o.ReachableNodes()
	switch {
	case len(up) > 0 && !slices.ContainsFunc(up, isMember):
		if !onlyWaiting(err, up) {
			return cli.Fail(cli.ExitUnreachable, "Check that the nodes are running and can reach each other, and repeat the command.",
				"%s", strings.Join(said, "\n"))
		}
		return noCluster(cli.ExitUnreachable, up[0])
	case o.Cluster != "" && len(up) > 0 && !slices.ContainsFunc(up, func(st *sharddv1.NodeStatusResponse) bool {
		return st.GetClusterId() == o.Cluster
	}):
		return cli.Fail(cli.ExitUnreachable, "`shardctl context list` shows the other contexts. If the cluster was recreated, "+
			"`shardctl context add "+o.from.context+" --replace` stores its new ID.", "the node at %s belongs to cluster %s, but context %s is for cluster %s",
			up[0].GetAddress(), cmp.Or(up[0].GetClusterId(), "none"), o.from.context, o.Cluster)
	case e != nil && len(said) > 0:
		return cli.Fail(cli.ExitUnreachable, SeeHealth, "no endpoint could serve the request: %s", strings.Join(said, "; "))
	case e == nil && len(up) > 0:
		return cli.Fail(cli.ExitUnreachable, SeeHealth, "the node at %s answers, but cannot serve the request: %w", up[0].GetAddress(), err)
	}
	return cli.Fail(cli.ExitUnreachable, "Check that a node is running there, or set other addresses with --endpoints or "+
		"SHARDCTL_ENDPOINTS.", "no answer from %s: %s", strings.Join(o.Endpoints, ", "),
		DialReason(text))
}

func isMember(st *sharddv1.NodeStatusResponse) bool { return st.GetClusterId() != "" }

// noCluster says what to do with a node that belongs to no cluster yet.
func noCluster(code int, st *sharddv1.NodeStatusResponse) error {
	return cli.Fail(code, "If the node is to join a cluster or has lost its data, start it with `shardd start --join`. "+
		"Only if there is no cluster yet, create one with `shardctl init "+st.GetAddress()+"`.",
		"the node at %s belongs to no cluster: %s", st.GetAddress(), cmp.Or(st.GetWaiting(), "it waits"))
}

// interrupted returns the error of a command that was stopped with Ctrl-C.
func interrupted(err error) error {
	next := ""
	var e *admin.Error
	switch {
	case errors.Is(err, client.ErrAmbiguous):
		next = MayHaveHappened
	case errors.As(err, &e) && e.Remedy != "":
		next = strings.ToUpper(e.Remedy[:1]) + e.Remedy[1:] + "."
	}
	return &cli.Error{Code: cli.ExitInterrupted, Err: errors.New("interrupted"), Next: next}
}

// reasons maps substrings of connection errors to short messages. If the message is empty, the substring is used.
var reasons = []struct{ part, text string }{
	{"connection refused", ""}, {"no such host", ""}, {"i/o timeout", ""}, {"network is unreachable", ""}, {"no route to host", ""},
	{"produced zero addresses", "no such host"}, {"error reading server preface", "the address accepts connections but does not " +
		"respond"},
	{"waiting for connections to become ready", "timed out"},
}

// DialReason shortens a connection error to its cause. It returns the whole text if it does not recognize the cause.
func DialReason(text string) string {
	if cause := verdict.TLSCause(text); cause != "" { // gRPC wraps it in the texts of other reasons
		return cause
	}
	for _, r := range reasons {
		if strings.Contains(text, r.part) {
			return cmp.Or(r.text, r.part)
		}
	}
	return text
}

// RequireCluster fails with advice if none of the endpoints that answer belongs to a cluster.
func (o *Conn) RequireCluster(ctx context.Context, a *admin.Client) error {
	_, err := o.Member(ctx, a)
	return err
}

// Member is RequireCluster, and also returns the status of the node that has responded.
func (o *Conn) Member(ctx context.Context, a *admin.Client) (*sharddv1.NodeStatusResponse, error) {
	st, err := a.NodeStatus(ctx)
	if err != nil || isMember(st) {
		return st, err
	}
	up := o.ReachableNodes()
	if at := slices.IndexFunc(up, isMember); at >= 0 {
		return up[at], nil
	}
	return st, noCluster(cli.ExitUnhealthy, st)
}

// notices is the log handler of the client. While a command keeps retrying, it shows the warnings that have a remedy, for example
// that a node is unreachable.
type notices struct {
	w io.Writer // nil with -o json: the warnings are then added to the command's error

	mu   sync.Mutex
	kept strings.Builder
}

func (n *notices) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }

func (n *notices) WithAttrs([]slog.Attr) slog.Handler { return n }

func (n *notices) WithGroup(string) slog.Handler { return n }

func (n *notices) Handle(_ context.Context, r slog.Record) (err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for a := range r.Attrs {
		switch {
		case a.Key != "remedy":
		case n.w == nil:
			fmt.Fprintf(&n.kept, "\n%s: %s", r.Message, a.Value)
		default:
			_, err = fmt.Fprintf(n.w, "shardctl: %s: %s\n", r.Message, a.Value)
		}
	}
	return err
}

// unshown returns the notices that were kept, each after a line end.
func (n *notices) unshown() string {
	if n == nil {
		return ""
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.kept.String()
}
