package authz

import (
	"context"
	"sync/atomic"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/internal/audit"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/node/internal/port/fence"
)

// callAtFence implements fence.Caller for one unary call.
type callAtFence struct {
	*authorization
	audit  auditor
	denied atomic.Bool // the fence has recorded a denial of the call
}

func (c *callAtFence) IsAdmin() bool { return c.unrestricted() }

func (c *callAtFence) IsAnyone() bool { return c.isAnyone() }

func (c *callAtFence) Record(a fence.Access) {
	if a.Denial != nil {
		c.denied.Store(true)
	}
	c.audit.keyspaceRows(c.who, a)
}

// StreamFence returns the serve.Fence of a client's stream.
func (a *Authorizer) StreamFence(stream context.Context) serve.Fence {
	return a.cfg.Fence.For(&streamGuard{a: a, ctx: stream})
}

// IsAdmin implements fence.Caller.
func (g *streamGuard) IsAdmin() bool {
	r := g.current()
	return r.err == nil && r.unrestricted()
}

// IsAnyone implements fence.Caller.
func (g *streamGuard) IsAnyone() bool { return g.current().isAnyone() }

// Record implements fence.Caller.
func (g *streamGuard) Record(a fence.Access) { g.a.audit.keyspaceRows(g.current().who, a) }

// keyspaceRows records that a client has reached the rows of a keyspace at the main port, or was denied that.
func (a auditor) keyspaceRows(who caller.Identity, to fence.Access) {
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
