package router

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// action is what follows from one attempt.
type action uint8

const (
	accept  action = iota // the response is the result
	refuse                // definite and final
	unsure                // the write may have happened: final, unless it has a session (S2)
	follow                // another node leads: ask it
	repair                // the descriptor was old: take the new ones from the response
	search                // the node does not have the shard: ask the Directory
	another               // the node cannot serve: ask the next replica
	waitFor               // the node, the queue to it, or its disk is full: the same again after a pause
)

// decide is the one table from what came back to what to do. Every code but Ambiguous says that a write did not and
// never will happen, so all of them may be followed by another attempt.
func decide(write bool, resp *wire.Response, err error) action {
	switch {
	case err == nil && resp.Code == wire.DiskFull && resp.Arg == wire.DiskFullForGood:
		return refuse // no other leader has room either
	case err == nil && isMisrouted(resp):
		return search
	case err == nil:
		return decideCode(write, resp.Code)
	case errors.Is(err, ErrNotSent):
		switch {
		case errors.Is(err, ErrClosed), errors.Is(err, ErrDenied):
			return refuse
		case errors.Is(err, ErrQueueFull), errors.Is(err, ErrOverloaded):
			return waitFor
		}
		return another
	case write:
		return unsure
	case errors.Is(err, ErrClosed):
		return refuse
	}
	return another
}

// isMisrouted reports whether a shard has refused a key that the route has in its range, although the epochs agree. That happens
// if the route is from before the cluster was built again.
func isMisrouted(resp *wire.Response) bool {
	return resp.Code == wire.Invalid && resp.Flags&wire.FlagMisrouted != 0
}

func decideCode(write bool, c wire.Code) action {
	switch c {
	case wire.OK, wire.NotFound, wire.ConditionFailed:
		return accept
	case wire.NotLeader:
		return follow
	case wire.EpochMismatch:
		return repair
	case wire.ShardNotFound:
		return search
	case wire.Busy, wire.DiskFull: // of a full disk the leadership goes elsewhere, if it can
		return waitFor
	case wire.Unavailable, wire.TimedOut, wire.Failed:
		return another
	case wire.Invalid:
		return refuse
	}
	// Ambiguous, or a code that is newer than this binary: nothing may be assumed of a write.
	if write {
		return unsure
	}
	return another
}

// responseError is the Reason made of a response that is not a result.
type responseError struct {
	code    wire.Code
	arg     uint64
	text    string
	denied  bool
	locked  bool
	tooLate bool
}

func reasonOf(resp *wire.Response) error {
	e := &responseError{code: resp.Code, arg: resp.Arg, denied: resp.Code == wire.Invalid && resp.Flags&wire.FlagDenied != 0}
	e.locked, e.tooLate = resp.Flags&wire.FlagLocked != 0, resp.Code == wire.Busy && resp.Flags&wire.FlagTooLate != 0
	switch resp.Code {
	case wire.Busy, wire.Ambiguous, wire.Invalid, wire.Unavailable, wire.TimedOut, wire.Failed, wire.DiskFull:
		e.text = string(resp.Payload[:min(len(resp.Payload), 512)])
	}
	return e
}

func (e *responseError) Error() string {
	switch {
	case e.denied, e.locked:
		return e.text
	case e.text != "":
		return fmt.Sprintf("node answered %s: %s", e.code, e.text)
	case e.code == wire.NotLeader && e.arg != 0:
		return fmt.Sprintf("node answered %s, n%d leads", e.code, e.arg)
	}
	return fmt.Sprintf("node answered %s", e.code)
}

// Is makes the error match ErrTooLate.
func (e *responseError) Is(target error) bool { return e.tooLate && target == ErrTooLate }

// overloaded reports whether the reason of the last attempt was fullness.
func overloaded(err error) bool {
	var ae *responseError
	return errors.Is(err, ErrQueueFull) || errors.Is(err, ErrOverloaded) || errors.As(err, &ae) && ae.code == wire.Busy && !ae.locked
}

// diskFull reports whether the reason of the last attempt was a full disk.
func diskFull(err error) bool {
	var ae *responseError
	return errors.As(err, &ae) && ae.code == wire.DiskFull
}

// denied reports whether a node has refused the operation, or to say where its keys are, because the caller may not do it.
func denied(err error) bool {
	var ae *responseError
	return errors.Is(err, ErrDenied) || errors.As(err, &ae) && ae.denied
}

// pacer gives the pauses between the attempts of one operation: the first repair is tried at once, the rest back off
// exponentially with jitter. A full node is never asked again without a pause. A leader that is named after an election is asked
// at once, since the pauses have grown long by then.
//
// The pauses grow by a factor of 1.5 instead of 2, because a leadership transfer takes only about 15 ms.
type pacer struct {
	used     bool
	electing bool // a replica has known no leader, and none has been named since
	pauses   int  // so far
}

func (p *pacer) next(act action, resp *wire.Response, cfg *Config) time.Duration {
	if act == follow {
		elected := p.electing && resp.Arg != 0
		p.electing = resp.Arg == 0
		if elected {
			return 0
		}
	}
	if act != waitFor && !p.used {
		p.used = true
		return 0
	}
	d := ctxutil.Backoff{First: cfg.BackoffMin, Most: max(cfg.BackoffMin, cfg.BackoffMax), Factor: 1.5, Jitter: 0.5}.At(p.pauses)
	p.pauses++
	if act == waitFor && resp.Code == wire.Busy {
		// The node's own wish, spread so that those it turned away do not come back together.
		asked := min(time.Duration(min(resp.Arg, 60_000))*time.Millisecond, maxBusyPause)
		d = max(d, asked+time.Duration(rand.Int64N(int64(asked/2)+1)))
	}
	return d
}

// maxBusyPause bounds what a node can ask for: past it the client would rather look again.
const maxBusyPause = 2 * time.Second
