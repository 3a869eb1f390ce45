package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/rpcpolicy"
)

// streamGuard implements serve.Guard. A stream may outlive many access documents, so that the rights of its client are
// looked up anew with each.
type streamGuard struct {
	n   *Node
	ctx context.Context // of the stream: says who the client is
	now atomic.Pointer[streamRights]
}

// streamRights is what the client may do by one document.
type streamRights struct {
	held  *heldAccess
	pass  *pass
	none  string    // why it may do nothing, "" if it may do something
	err   error     // the same as a status
	until time.Time // end of the client's token; zero: it has a certificate
	// recheck is the boot time at which none is worked out again. A token may have looked expired only because the clock was wrong.
	recheck time.Duration
}

func (g *streamGuard) rights() *streamRights {
	m := g.n.member.Load()
	held := m.access.held.Load()
	if r := g.now.Load(); r != nil && r.held == held && (r.until.IsZero() || m.clock.Wall().Before(r.until)) &&
		(r.none == "" || m.clock.Boot() < r.recheck) {
		return r
	}
	r := &streamRights{held: held}
	p, err := guard{g.n}.admit(g.ctx, rpcpolicy.ClientStream)
	if r.pass = p; err != nil {
		r.none, r.err, r.recheck = status.Convert(err).Message(), err, m.clock.Boot()+time.Second
	} else {
		r.until = p.who.TokenExpiry
	}
	g.now.Store(r)
	return r
}

// Denied implements serve.Guard.
func (g *streamGuard) Denied(op *wire.Op) string {
	r := g.rights()
	if r.none != "" {
		g.n.audit.operation(r.pass.who, op, denial{}, r.none)
		return r.none
	}
	if r.pass.free() {
		return ""
	}
	d := deniedOp(r.pass.rights, op)
	if d.verb == 0 {
		return ""
	}
	g.n.audit.operation(r.pass.who, op, d, "")
	return r.pass.set.Denied(r.pass.who.Principal, d.verb, d.on)
}

// Answered implements serve.Guard.
func (g *streamGuard) Answered(a *wire.Answer) {
	if a.Code != wire.EpochMismatch {
		return
	}
	if r := g.rights(); r.none == "" && !r.pass.free() {
		narrowAnswer(r.pass.rights, a)
	}
}

// recheckEvery is how often the caller of a long call is checked again.
const recheckEvery = 200 * time.Millisecond

// whileAllowed runs a call that was let in, and cancels it once its caller would not be let in any more. Time alone does not
// end it: the call may take longer than any token lives, and the clock may be wrong for a moment.
func (g guard) whileAllowed(ctx context.Context, method string, call func(context.Context) error) error {
	allowed, cancel := context.WithCancel(ctx)
	began := g.n.cfg.Clock.Wall()
	var refusal error
	var checker sync.WaitGroup
	checker.Go(func() {
		defer cancel()
		for refusal == nil {
			select {
			case <-allowed.Done():
				return
			case <-time.After(recheckEvery):
				_, refusal = g.admitSince(ctx, method, began)
			}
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

// endOfRights returns the status that ends an open call whose caller would now be refused. If only its token or certificate is no
// longer good, the client is to call again, with a newer one if it has one. Otherwise that call is refused with the exact reason.
func endOfRights(refusal error) error {
	if status.Code(refusal) == codes.Unauthenticated {
		return status.Error(codes.Unavailable, status.Convert(refusal).Message())
	}
	return status.Error(status.Code(refusal), status.Convert(refusal).Message()) // without NOT_DONE: a part may have been done
}
