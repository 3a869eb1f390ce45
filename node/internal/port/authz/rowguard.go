package authz

import (
	"context"
	"sync/atomic"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/port/rowguard"
)

// callAtRowGuard implements rowguard.Caller for one unary call.
type callAtRowGuard struct {
	*authorization
	audit  auditor
	denied atomic.Bool // the row guard has recorded a denial of the call
}

func (c *callAtRowGuard) IsAdmin() bool { return c.unrestricted() }

func (c *callAtRowGuard) IsAnyone() bool { return c.isAnyone() }

func (c *callAtRowGuard) Record(a rowguard.Access) {
	if a.Denial != nil {
		c.denied.Store(true)
	}
	c.audit.keyspaceRows(c.who, a)
}

// StreamRowGuard returns the serve.RowGuard of a client's stream.
func (a *Authorizer) StreamRowGuard(stream context.Context) serve.RowGuard {
	return a.cfg.RowGuard.For(&streamAuthorizer{a: a, ctx: stream})
}

// IsAdmin implements rowguard.Caller.
func (g *streamAuthorizer) IsAdmin() bool {
	r := g.current()
	return r.err == nil && r.unrestricted()
}

// IsAnyone implements rowguard.Caller.
func (g *streamAuthorizer) IsAnyone() bool { return g.current().isAnyone() }

// Record implements rowguard.Caller.
func (g *streamAuthorizer) Record(a rowguard.Access) { g.a.audit.keyspaceRows(g.current().who, a) }

// keyspaceRows records that a client has reached the rows of a keyspace at the main port, or was denied that.
func (a auditor) keyspaceRows(who caller.Identity, to rowguard.Access) {
	if a.log == nil {
		return
	}
	verb := access.Read
	if to.Write {
		verb = access.Write
	}
	e := eventOf(who, to.Call)
	e.Verb, e.From, e.To = verb.String(), to.Keys.Start[1:], userEnd(to.Keys.End)
	e.Outcome, e.Result = audit.OK, map[string]any{"rows_of_keyspace": to.Keyspace}
	if to.Denial != nil {
		e.Outcome, e.Result, e.Reason = audit.Denied, nil, to.Denial.Error()
	}
	a.log.Add(e)
}
