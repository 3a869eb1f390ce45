package serve

import (
	"time"

	"github.com/shardd/shardd/internal/quota"
)

// excess are the operations of a frame that are over one limit of the client. They are answered Busy.
type excess struct {
	refusal *quota.Refusal // nil: there are none
	n       int
	why     []byte
	pauseMS uint64 // for which the client is asked to wait
}

func (e *excess) add(of *quota.Account, k quota.Kind, n int, pauseMS uint64) {
	if e.refusal == nil {
		e.refusal = of.Refusal(k)
		e.why, e.pauseMS = []byte(e.refusal.Error()), pauseMS
	}
	e.n += n
}

// end counts them, once for a frame: it may write a line to the log.
func (e *excess) end() {
	if e.refusal != nil {
		e.refusal.Refused(e.n)
		*e = excess{}
	}
}

// charge counts the operations of a frame for the client, and marks those that are more than it may ask in a second.
func (st *opStream) charge(in *inbound) {
	allowed, pause := st.share.Request(len(in.ops))
	if allowed == len(in.ops) {
		return
	}
	in.tooMany.add(st.share, quota.Requests, len(in.ops)-allowed, max(uint64(pause/time.Millisecond), busyBackoffMS))
	for i := range in.ops[allowed:] {
		if p := &in.ops[allowed+i]; p.refused == "" {
			p.refused, p.over = "over a limit", true
		}
	}
}
