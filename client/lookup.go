package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/hedge"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/router"
)

const (
	// lookupAttemptTimeout bounds one node's time to answer a look-up.
	lookupAttemptTimeout = time.Second
	// lookupHedge is how long a node may take over a look-up before the next one is asked beside it; it doubles with each,
	// so that a cluster without a meta leader is not asked node by node at once.
	lookupHedge = 50 * time.Millisecond
	// lookupAvoid is how long a node comes last that left a look-up without a response.
	lookupAvoid = 5 * time.Second
)

// Lookup implements router.Directory: it asks the node that answered last, and the others beside it as soon as that takes
// long. One node that hangs costs a look-up lookupHedge, whatever deadline the operation has that waits for it.
func (n *nodes) Lookup(ctx context.Context, key []byte, reverse bool) ([]router.Route, error) {
	addrs := n.candidates()
	var (
		routes  []router.Route
		fatal   error
		errs    []error
		refused refusals
	)
	answered := len(addrs)
	_, pending := hedge.Call(ctx, len(addrs), lookupHedge, ctx.Done(), func(ctx context.Context, at int) ([]router.Route, error) {
		return n.ask(ctx, addrs[at], key, reverse)
	}, func(at int, r []router.Route, err error) bool {
		switch code := status.Code(err); {
		case err == nil:
			routes, answered = r, at
		case errors.Is(err, ErrClosed):
			fatal = err
		case code == codes.PermissionDenied || code == codes.Unauthenticated: // every node would deny it
			fatal = fmt.Errorf("%w: %s", ErrDenied, status.Convert(err).Message())
		default:
			refused.note(addrs[at], err)
			errs = append(errs, fmt.Errorf("%s: %w", addrs[at], err))
			return false
		}
		return true
	})
	switch {
	case fatal != nil:
		return nil, fatal
	case answered < len(addrs):
		n.rank(addrs, answered, pending)
		return routes, nil
	case len(pending) > 0: // ctx has ended
		n.rank(addrs, answered, pending)
		for at := range pending {
			errs = append(errs, fmt.Errorf("%s: %w", addrs[at], ctx.Err()))
		}
		return nil, cmp.Or(refused.denial(len(addrs)), errors.Join(errs...))
	}
	if err := refused.denial(len(addrs)); err != nil {
		return nil, err
	}
	err := errors.Join(errs...)
	if end := n.hopeless.Load(); end != nil && !slices.ContainsFunc(errs, func(err error) bool { return !rpc.TLSMismatch(err) }) {
		(*end)(err)
	}
	return nil, err
}

// rank has those nodes come last for a while that have not answered a look-up, though they were asked before the one that
// has (len(addrs): none has).
func (n *nodes) rank(addrs []string, answered int, silent map[int]bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.slow == nil {
		n.mu.slow = make(map[string]time.Time)
	}
	if answered < len(addrs) {
		delete(n.mu.slow, addrs[answered])
	}
	for at := range silent {
		if at < answered {
			n.mu.slow[addrs[at]] = time.Now().Add(lookupAvoid)
		}
	}
}

// candidates returns the addresses to ask, each once, the most promising first.
func (n *nodes) candidates() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	var out, last []string
	seen := make(map[string]bool)
	now := time.Now()
	add := func(a string) {
		switch {
		case a == "" || seen[a]:
			return
		case now.Before(n.mu.slow[a]):
			last = append(last, a)
		default:
			delete(n.mu.slow, a)
			out = append(out, a)
		}
		seen[a] = true
	}
	add(n.mu.last)
	for _, a := range n.seeds {
		add(a)
	}
	for a := range n.mu.conns { // before nodes that would need a new connection
		add(a)
	}
	for _, a := range n.mu.addrs {
		add(a)
	}
	return append(out, last...)
}
