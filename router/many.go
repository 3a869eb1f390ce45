package router

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// One DoMany has at most inFlight operations on their way, and as many as are expected to bring inFlightBytes of keys,
// values and responses. How large responses are is guessed from those of the past; until there are any, at firstGuess.
const (
	inFlight      = 1024
	inFlightBytes = 16 << 20
	firstGuess    = 8 << 10
)

// DoMany runs independent operations at the same time, a bounded part of them at once: those for one node leave in one
// frame. Response and error i belong to operation i, as from Do. Once ctx has ended nothing more is sent.
func (r *Router) DoMany(ctx context.Context, ops []wire.Op) ([]wire.Response, []error) {
	responses, errs := make([]wire.Response, len(ops)), make([]error, len(ops))
	r.DoEach(ctx, ops, func(i int, resp wire.Response, err error) { responses[i], errs[i] = resp, err })
	return responses, errs
}

// DoEach is DoMany for a caller that acts on some results before all are there. It calls result once for each operation, on
// the caller's goroutine. It waits for the attempts of one round in the order of the operations.
func (r *Router) DoEach(ctx context.Context, ops []wire.Op, result func(i int, resp wire.Response, err error)) {
	var reqs []request
	for at := 0; at < len(ops); {
		n := r.batchOf(ops[at:])
		if cap(reqs) < n {
			reqs = make([]request, n)
		}
		reqs = reqs[:n]
		clear(reqs)
		for i := range reqs {
			r.prepare(ctx, &reqs[i], ops[at+i])
			reqs[i].untraced = at+i >= maxTracedOfMany
		}
		bytes := 0
		r.runMany(ctx, reqs, func(i int) {
			r.release(&reqs[i])
			bytes += len(reqs[i].response.Payload)
			result(at+i, reqs[i].response, reqs[i].err)
		})
		if ops[at].Code.IsRead() {
			r.sawResponses(n, bytes)
		}
		at += n
	}
}

// batchOf returns how many of the operations, at least one, may be on their way together.
func (r *Router) batchOf(ops []wire.Op) int {
	guess := int(r.rowBytes.Load())
	if guess == 0 || !ops[0].Code.IsRead() {
		guess = firstGuess
	}
	n := 0
	for bytes := 0; n < min(len(ops), inFlight); n++ {
		bytes += guess + ops[n].Size()
		if n > 0 && bytes > inFlightBytes {
			break
		}
	}
	return n
}

// sawResponses corrects the guess: at once upwards, slowly downwards.
func (r *Router) sawResponses(n, bytes int) {
	old, now := r.rowBytes.Load(), int64(bytes/n)+1
	if now < old {
		now = old - (old-now)/4
	}
	r.rowBytes.Store(now) // of concurrent calls any may win
}

// runMany repeats rounds of attempts until all are over: each round is sent as a whole before any response is awaited.
// It calls over once for each request.
func (r *Router) runMany(ctx context.Context, reqs []request, over func(i int)) {
	for i := range reqs {
		if reqs[i].over { // it is invalid
			over(i)
		}
	}
	var out round
	for {
		open, delay := false, time.Duration(0)
		for i := range reqs {
			if !reqs[i].over {
				open, delay = true, max(delay, reqs[i].delay)
			}
		}
		if !open {
			return
		}
		r.pause(ctx, delay)
		for i := range reqs {
			if req := &reqs[i]; !req.over && r.target(ctx, req) {
				out.add(req)
			}
		}
		out.send(ctx, r)
		for i := range reqs {
			if reqs[i].over {
				continue
			}
			if r.finishAttempt(ctx, &reqs[i]); reqs[i].over {
				over(i)
			}
		}
	}
}

// round gathers what is to be sent, by node.
type round struct{ to []share }

type share struct {
	store base.StoreID
	ops   []*wire.Op
	dones []func(wire.Response, error)
}

func (o *round) add(req *request) {
	i := 0
	for i < len(o.to) && o.to[i].store != req.store {
		i++
	}
	if i == len(o.to) {
		o.to = append(o.to, share{store: req.store})
	}
	s := &o.to[i]
	s.ops, s.dones = append(s.ops, &req.call.op), append(s.dones, req.call.done)
}

func (o *round) send(ctx context.Context, r *Router) {
	for i := range o.to {
		s := &o.to[i]
		switch {
		case len(s.ops) == 0:
		case r.many != nil:
			r.many.SendMany(ctx, s.store, s.ops, s.dones)
		default:
			for k, op := range s.ops {
				r.cfg.Sender.Send(ctx, s.store, op, s.dones[k])
			}
		}
		clear(s.ops)
		clear(s.dones)
		s.ops, s.dones = s.ops[:0], s.dones[:0]
	}
}
