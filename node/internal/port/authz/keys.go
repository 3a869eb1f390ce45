package authz

import (
	"bytes"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/kv/serve"
	"github.com/shardd/shardd/router"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// denial is the first right that a request needs and the caller lacks. If verb is 0, the request is allowed.
type denial struct {
	verb access.Verb
	on   access.Keys
}

// or returns the first of two denials.
func (d denial) or(next denial) denial {
	if d.verb != 0 {
		return d
	}
	return next
}

func deniedKey(r *access.Rights, verb access.Verb, key []byte) denial {
	if len(key) == 0 || r.MayKey(verb, key) { // an empty key is rejected later, as invalid
		return denial{}
	}
	return denial{verb, access.OneKey(key)}
}

func deniedRange(r *access.Rights, verb access.Verb, from, to []byte) denial {
	if (access.Keys{From: from, To: to}).Empty() || r.May(verb, from, to) { // an empty range needs no rights
		return denial{}
	}
	if len(from) == base.MaxKeySize && bytes.Equal(to, base.PrefixEnd(from)) { // the range of one key; see wire.ShortBound
		return deniedKey(r, verb, from)
	}
	return denial{verb, access.Keys{From: from, To: to}}
}

// deniedWrite checks a write to one key. A conditional write reveals whether the key exists and its version, so it also needs
// the right to read.
func deniedWrite(r *access.Rights, key []byte, condition bool) denial {
	d := deniedKey(r, access.Write, key)
	if d.verb == 0 && condition {
		d = deniedKey(r, access.Read, key)
	}
	return d
}

// deniedIn checks a request of KVService or ViewService.
func deniedIn(r *access.Rights, req any) denial {
	if q, ok := req.(interface{ GetRead() *pb.ReadOptions }); ok {
		if d := deniedReads(r, serve.UnconfirmedIn(q.GetRead().GetStateToken())); d.verb != 0 {
			return d
		}
	}
	switch q := req.(type) {
	case *pb.GetRequest:
		return deniedKey(r, access.Read, q.Key)
	case *pb.MultiGetRequest:
		for _, k := range q.Keys {
			if d := deniedKey(r, access.Read, k); d.verb != 0 {
				return d
			}
		}
		return denial{}
	case *pb.ScanRequest:
		return deniedRange(r, access.Read, q.Start, q.End)
	case *pb.CountRequest:
		return deniedRange(r, access.Read, q.Start, q.End)
	case *pb.EstimateRequest:
		return deniedRange(r, access.Read, q.Start, q.End)
	case *pb.BeginRequest: // each read is checked by its own keys
		if r.MayAny(access.Read) {
			return deniedSteps(r, q.ReadTokens, nil)
		}
		return denial{access.Read, access.Keys{}}
	case *pb.OpenViewRequest:
		return deniedView(r, q)
	case *pb.GetInViewRequest:
		return deniedIn(r, &pb.MultiGetRequest{Keys: q.Keys})
	case *pb.ScanViewRequest:
		return deniedRange(r, access.Read, q.Start, q.End)
	case *pb.PutRequest:
		return deniedWrite(r, q.Key, q.IfVersion != nil)
	case *pb.DeleteRequest:
		return deniedWrite(r, q.Key, q.IfVersion != nil)
	case *pb.DeleteRangeRequest:
		return deniedRange(r, access.Write, q.Start, q.End)
	case *pb.BatchRequest:
		return deniedSteps(r, nil, q.Steps)
	case *pb.CommitRequest:
		return deniedSteps(r, q.ReadTokens, q.Steps).or(deniedLocks(r, q.Claim))
	case *pb.LockRequest:
		return deniedLock(r, q)
	case *pb.ClaimRequest:
		if !r.MayAny(access.Write) { // as in deniedOp
			return denial{access.Write, access.Keys{}}
		}
		return deniedSteps(r, q.ReadTokens, q.Steps)
	}
	return denial{access.Write, access.Keys{}} // a request that is not known here is denied
}

// deniedLock checks a request for locks. They block writers, so a caller that may only read gets none.
func deniedLock(r *access.Rights, q *pb.LockRequest) denial {
	if !r.MayAny(access.Write) {
		return denial{access.Write, access.Keys{}}
	}
	p := q.Protect
	d := deniedSteps(r, q.ReadTokens, nil).or(deniedSteps(r, p.GetReadTokens(), p.GetSteps())).or(deniedIn(r, &pb.MultiGetRequest{Keys: p.GetKeys()}))
	for _, key := range q.Keys {
		d = d.or(deniedWrite(r, key, true))
	}
	if f := q.First; f != nil {
		d = d.or(deniedRange(r, access.Write, f.Start, f.End)).or(deniedRange(r, access.Read, f.Start, f.End))
	}
	if s := p.GetScan(); s != nil {
		d = d.or(deniedRange(r, access.Read, s.Start, s.End))
	}
	if q.NewRun {
		return d
	}
	return d.or(deniedLocks(r, q.Claim))
}

// deniedLocks checks the keys in the claim of a Lock or Commit, which the call may lock again.
func deniedLocks(r *access.Rights, claim []byte) denial {
	for _, s := range wire.Steps(serve.LockedIn(claim)) {
		if d := deniedSub(r, &s); d.verb != 0 {
			return d
		}
	}
	return denial{}
}

// deniedView checks the ranges of a new view, or narrows them if the request asks for that. A narrowed range may still have
// keys that the caller must not read. That does no harm, since each read is checked by its own keys.
func deniedView(r *access.Rights, q *pb.OpenViewRequest) denial {
	if len(q.Ranges) == 0 {
		q.Ranges = []*pb.ViewRange{{}}
	}
	for _, v := range q.Ranges {
		d := deniedRange(r, access.Read, v.Start, v.End)
		if d.verb == 0 {
			continue
		}
		hull, some := r.ReadHull(d.on)
		if !q.Narrow || !some {
			return d
		}
		v.Start, v.End = hull.From, hull.To
	}
	return denial{}
}

// deniedReads checks the reads in a token. A token proves no right, because anybody can construct one.
func deniedReads(r *access.Rights, reads router.ReadSet) denial {
	for i := range reads {
		s := reads[i].Condition()
		if d := deniedSub(r, &s); d.verb != 0 {
			return d
		}
	}
	return denial{}
}

// deniedSteps checks a batch or transaction.
func deniedSteps(r *access.Rights, tokens [][]byte, steps []*pb.BatchStep) denial {
	reads, _ := serve.DecodeReadTokens(tokens) // the call fails with the same error
	if d := deniedReads(r, reads); d.verb != 0 {
		return d
	}
	for _, s := range steps {
		if d := deniedStep(r, s); d.verb != 0 {
			return d
		}
	}
	return denial{}
}

func deniedStep(r *access.Rights, s *pb.BatchStep) denial {
	switch {
	case s.GetPut() != nil:
		return deniedKey(r, access.Write, s.GetPut().GetKey())
	case s.GetDelete() != nil:
		return deniedKey(r, access.Write, s.GetDelete().GetKey())
	case s.GetDeleteRange() != nil:
		return deniedRange(r, access.Write, s.GetDeleteRange().GetStart(), s.GetDeleteRange().GetEnd())
	case s.GetModify() != nil:
		_, blind := s.GetModify().GetOperation().(*pb.ModifyStep_Put)
		return deniedWrite(r, s.GetModify().GetKey(), !blind)
	case s.GetPutStamped() != nil:
		return deniedPrefix(r, s.GetPutStamped().GetPrefix())
	case s.GetIndexStamped() != nil:
		return deniedKey(r, access.Write, s.GetIndexStamped().GetKey())
	case s.GetCheck() != nil:
		return deniedKey(r, access.Read, s.GetCheck().GetKey())
	}
	return denial{} // an empty step is refused as invalid
}

// deniedOp checks an operation of a stream of clients, which was found valid.
func deniedOp(r *access.Rights, op *wire.Op) denial {
	if op.Past == wire.Timestamp || op.ReadsStep() { // it concerns no key of a user
		return denial{}
	}
	condition := op.Flags&wire.FlagIfVersion != 0
	if op.Code == wire.OpClaim && len(op.Value) > 0 {
		// A claim blocks writers, so a caller that may only read must not make one.
		if f := op.Footprint(); len(f.Writes) == 0 && !r.MayAny(access.Write) {
			return denial{access.Write, access.OneKey(f.Reads[0].Start[1:])}
		}
	}
	switch op.Code {
	case wire.OpGet:
		return deniedKey(r, access.Read, op.Key[1:])
	case wire.OpScan:
		return deniedRange(r, access.Read, op.Key[1:], userEnd(op.Value))
	case wire.OpPut, wire.OpDelete:
		return deniedWrite(r, op.Key[1:], condition)
	case wire.OpDeleteRange:
		return deniedRange(r, access.Write, op.Key[1:], userEnd(op.Value))
	case wire.OpBatch, wire.OpTransact, wire.OpClaim:
		for _, s := range wire.Steps(op.Steps()) {
			if d := deniedSub(r, &s); d.verb != 0 {
				return d
			}
		}
		return denial{}
	}
	return denial{access.Write, access.Keys{}}
}

func deniedSub(r *access.Rights, s *wire.Sub) denial {
	switch s.Code {
	case wire.OpStampFor, wire.OpStampUntil:
		return deniedPrefix(r, wire.WithoutPlaceholder(s.Key)[1:])
	case wire.OpDeleteRange:
		return deniedRange(r, access.Write, s.Key[1:], userEnd(s.Value))
	case wire.OpCheckRange:
		// One key never has two rows, so this condition reads nothing. A client sends it to resolve an ambiguous write of the key.
		if s.Rows() > 1 && string(s.End()) == string(wire.ShortBound(wire.SpanOf(s.Key).End)) {
			return deniedWrite(r, s.Key[1:], false)
		}
		return deniedRange(r, access.Read, s.Key[1:], userEnd(s.End()))
	}
	if s.IsWrite() {
		return deniedWrite(r, s.Key[1:], s.Reveals())
	}
	return deniedKey(r, access.Read, s.Key[1:])
}

// deniedPrefix checks a stamped put, whose key is not known yet.
func deniedPrefix(r *access.Rights, prefix []byte) denial {
	return deniedRange(r, access.Write, prefix, base.PrefixEnd(prefix))
}

// userEnd converts the end of a range from a routing key to a user key. It returns nil for the end of the key space.
func userEnd(end []byte) []byte {
	if len(end) == 0 || end[0] != base.SpaceUser {
		return nil
	}
	return end[1:]
}
