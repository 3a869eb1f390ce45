package history

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// EtcdResponse is the response to a call of etcd's API.
type EtcdResponse interface {
	proto.Message
	GetHeader() *etcdpb.ResponseHeader
}

// EtcdCall is one call of etcd's KV or Lease service. A range, a put or a deletion is recorded as a transaction of one operation.
// No two puts have the same value, and no two grants have the same id.
type EtcdCall struct {
	Call, Return time.Duration
	Request      proto.Message
	Response     EtcdResponse // valid if Err is nil
	Err          error
}

// String describes the call on one line.
func (c *EtcdCall) String() string {
	result := fmt.Sprint(c.Err)
	if c.Err == nil {
		result = brief(c.Response)
	}
	return fmt.Sprintf("%s {%s} from %s to %s: %s", c.Request.ProtoReflect().Descriptor().Name(), brief(c.Request), c.Call, c.Return, result)
}

func brief[M proto.Message](messages ...M) string {
	var texts []string
	for _, m := range messages {
		texts = append(texts, fmt.Sprintf("%.600s", fmt.Sprint(m)))
	}
	return fmt.Sprintf("%.2000s", strings.Join(texts, "; "))
}

// EtcdOutcome says what the error of a call tells about its effect. These statuses are definite: every status with the code
// InvalidArgument, FailedPrecondition, OutOfRange, NotFound or ResourceExhausted, and Unavailable with the text "etcdserver: no
// leader". All others are ambiguous.
func EtcdOutcome(err error) Outcome {
	switch status.Code(err) {
	case codes.OK:
		return Committed
	case codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange, codes.NotFound, codes.ResourceExhausted:
		return Aborted
	}
	if errors.Is(err, etcdpb.ErrNoLeader) {
		return Aborted
	}
	return Ambiguous
}

// EtcdExcused reports whether a fault explains the error of a valid request.
func EtcdExcused(err error) bool {
	return slices.Contains([]codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled}, status.Code(err)) ||
		errors.Is(err, etcdpb.ErrTooManyRequests) || errors.Is(err, etcdpb.ErrNoSpace)
}

// never is later than all times of a history.
const never = time.Duration(math.MaxInt64)

// etcdChecker holds the true history, and indexes of the calls.
type etcdChecker struct {
	calls  []*EtcdCall
	store  etcdStore
	events [][]*etcdpb.Event // by revision, without previous values
	// seen is, by revision, when a client first saw that revision or a later one. It has one more element than events.
	seen        []time.Duration
	writer      map[int64]*EtcdCall // by revision
	compactions compactions
	leases      map[int64]*leaseLifetime
}

// CheckEtcd checks the history of a keyspace, which began empty at revision 1, against etcd's model. It returns the first violation.
//
// Revisions give the order of all writes, so no search for a linearization is needed. The watches of all keys without filters must
// together have delivered every revision that a client has seen. Their events are taken as the true history. The model then runs
// each call on the state before its revision, which must yield the call's response and exactly the events of that revision. Each
// remaining revision must be the effect of an ambiguous call or the expiry of a lease. The time is about linear in the calls and
// the events, for a given number of keys.
func CheckEtcd(calls []*EtcdCall, watches []*EtcdWatch, limits EtcdLimits) error {
	c := &etcdChecker{calls: calls, store: etcdStore{}, writer: map[int64]*EtcdCall{}}
	if err := c.collectEvents(watches); err != nil {
		return err
	}
	if err := c.collectTimes(watches); err != nil {
		return err
	}
	c.collectLeases()
	c.collectCompactions(limits)
	for _, call := range calls {
		if err := c.checkCall(call); err != nil {
			return fmt.Errorf("%w\nthe call: %s", err, call)
		}
	}
	if err := cmp.Or(c.checkOtherRevisions(), c.checkLeases()); err != nil {
		return err
	}
	for _, w := range watches {
		if err := c.checkWatch(w); err != nil {
			return fmt.Errorf("%w\nthe watch: %s", err, brief(w.Request))
		}
	}
	return nil
}

// collectEvents takes each revision from the first response that has it. checkWatch compares all other responses with that one.
func (c *etcdChecker) collectEvents(watches []*EtcdWatch) error {
	byRevision := map[int64][]*etcdpb.Event{}
	for _, w := range watches {
		if !w.complete() {
			continue
		}
		for _, r := range w.Responses {
			for rev, events := range revisionsOf(r.Events) {
				if byRevision[rev] == nil {
					byRevision[rev] = withoutPrevious(events)
				}
			}
		}
	}
	c.events = make([][]*etcdpb.Event, 2, 2+len(byRevision))
	for rev := int64(2); rev < int64(2+len(byRevision)); rev++ {
		if byRevision[rev] == nil {
			return fmt.Errorf("the watches of all keys have missed revision %d", rev)
		}
		c.events = append(c.events, byRevision[rev])
		for _, e := range byRevision[rev] {
			c.store[string(e.Kv.Key)] = append(c.store[string(e.Kv.Key)], e)
		}
	}
	return nil
}

func (c *etcdChecker) lastRevision() int64 { return int64(len(c.events) - 1) }

func (c *etcdChecker) collectTimes(watches []*EtcdWatch) (err error) {
	c.seen = slices.Repeat([]time.Duration{never}, len(c.events)+1)
	see := func(rev int64, at time.Duration) {
		if rev < 1 || rev > c.lastRevision() {
			err = fmt.Errorf("a response at %s has revision %d, but the watches of all keys end with revision %d", at, rev, c.lastRevision())
		} else {
			c.seen[rev] = min(c.seen[rev], at)
		}
	}
	for _, call := range c.calls {
		if call.Err == nil {
			see(call.Response.GetHeader().GetRevision(), call.Return)
		}
	}
	for _, w := range watches {
		for _, r := range w.Responses {
			// The header of other responses may be ahead of the events, and so of all that the watches have delivered.
			if len(r.Events) > 0 {
				see(r.Events[len(r.Events)-1].Kv.ModRevision, r.At)
			} else if r.isProgress() {
				see(r.Header.GetRevision(), r.At)
			}
		}
	}
	for rev := c.lastRevision(); rev >= 0; rev-- {
		c.seen[rev] = min(c.seen[rev], c.seen[rev+1])
	}
	return err
}

// seenAt returns when a client first saw a revision or a later one.
func (c *etcdChecker) seenAt(rev int64) time.Duration { return c.seen[min(rev, c.lastRevision()+1)] }

// checkPresent fails if a call has met the state at a revision although a client had seen a later one before the call began.
func (c *etcdChecker) checkPresent(call *EtcdCall, rev int64) error {
	if at := c.seenAt(rev + 1); at < call.Call {
		return fmt.Errorf("a call has met the stale revision %d, although a client saw a later one at %s", rev, at)
	}
	return nil
}

func (c *etcdChecker) checkCall(call *EtcdCall) error {
	if call.Err != nil {
		return c.checkError(call)
	}
	rev := call.Response.GetHeader().GetRevision()
	switch req := call.Request.(type) {
	case *etcdpb.TxnRequest:
		return c.checkTxn(call, req, rev)
	case *etcdpb.LeaseRevokeRequest:
		if c.explains(call, rev) { // the response does not tell whether the lease had keys
			return nil
		}
	case *etcdpb.CompactionRequest:
		if req.Revision > rev {
			return errors.New("a compaction of a future revision has succeeded")
		} else if req.Revision <= c.compactions.certainAt(call.Call) {
			return errors.New("a compaction of a compacted revision has succeeded")
		}
	case *etcdpb.LeaseKeepAliveRequest:
		return nil // etcd does not order renewals with writes
	}
	return c.checkPresent(call, rev)
}

func (c *etcdChecker) checkTxn(call *EtcdCall, req *etcdpb.TxnRequest, rev int64) error {
	got := proto.CloneOf(call.Response.(*etcdpb.TxnResponse))
	wrote, before := stripHeaders(got), rev
	if wrote {
		before--
	}
	step := c.store.step(before)
	if want := step.txn(req); !proto.Equal(got, want) {
		return fmt.Errorf("a response differs from the model, which answers at revision %d: %s", before, brief(want))
	}
	for _, past := range step.pastReads {
		if past > rev {
			return fmt.Errorf("a read of the future revision %d has succeeded", past)
		} else if past < c.compactions.certainAt(call.Call) {
			return fmt.Errorf("a read of the compacted revision %d has succeeded", past)
		}
	}
	if wrote {
		if !sameEvents(step.events, c.events[rev]) {
			return fmt.Errorf("revision %d does not have the effects of its write: it has %s", rev, brief(c.events[rev]...))
		}
		if other := c.writer[rev]; other != nil {
			return fmt.Errorf("two writes have revision %d; the other one: %s", rev, other)
		}
		c.writer[rev] = call
	}
	return c.checkPresent(call, before)
}

// stripHeaders removes all headers from a response. It reports whether the transaction has changed a key.
func stripHeaders(t *etcdpb.TxnResponse) (wrote bool) {
	t.Header = nil
	for _, op := range t.Responses {
		switch op := op.Response.(type) {
		case *etcdpb.ResponseOp_ResponseRange:
			op.ResponseRange.Header = nil
		case *etcdpb.ResponseOp_ResponsePut:
			op.ResponsePut.Header, wrote = nil, true
		case *etcdpb.ResponseOp_ResponseDeleteRange:
			op.ResponseDeleteRange.Header, wrote = nil, wrote || op.ResponseDeleteRange.Deleted > 0
		case *etcdpb.ResponseOp_ResponseTxn:
			wrote = stripHeaders(op.ResponseTxn) || wrote
		}
	}
	return wrote
}

func sameEvents(a, b []*etcdpb.Event) bool {
	return slices.EqualFunc(a, b, func(a, b *etcdpb.Event) bool { return proto.Equal(a, b) })
}

// operations returns the operations of all branches of a transaction, and none for any other request.
func operations(req proto.Message) (ops []*etcdpb.RequestOp) {
	t, _ := req.(*etcdpb.TxnRequest)
	for _, op := range slices.Concat(t.GetSuccess(), t.GetFailure()) {
		ops = append(append(ops, op), operations(op.GetRequestTxn())...)
	}
	return ops
}

// pastRevisions returns the revisions that the ranges of a call name.
func pastRevisions(call *EtcdCall) (named []int64) {
	for _, op := range operations(call.Request) {
		if rev := op.GetRequestRange().GetRevision(); rev > 0 {
			named = append(named, rev)
		}
	}
	return named
}

// checkError fails unless an error was true at some moment during its call. checkLeases does that for "lease not found".
func (c *etcdChecker) checkError(call *EtcdCall) error {
	named := pastRevisions(call) // the revisions that the request needs
	compacted := c.compactions.possibleAt(call.Return)
	if req, ok := call.Request.(*etcdpb.CompactionRequest); ok {
		named, compacted = []int64{req.Revision}, compacted+1
	}
	switch {
	case errors.Is(call.Err, etcdpb.ErrCompacted):
		if len(named) == 0 || slices.Min(named) >= compacted {
			return errors.New("a revision is said to be compacted, but neither a client nor a limit explains that")
		}
	case errors.Is(call.Err, etcdpb.ErrFutureRev):
		if len(named) == 0 || c.seenAt(slices.Max(named)) < call.Call {
			return errors.New("a revision is said to be in the future, but a client had seen it")
		}
	case errors.Is(call.Err, etcdpb.ErrLeaseNotFound), EtcdExcused(call.Err):
	default:
		return errors.New("no fault explains the error of a call")
	}
	return nil
}

// explains reports whether a call began in time to write a revision, and would have had exactly the events of that revision.
func (c *etcdChecker) explains(call *EtcdCall, rev int64) bool {
	if rev < 2 || c.seen[rev] < call.Call {
		return false
	}
	step := c.store.step(rev - 1)
	switch req := call.Request.(type) {
	case *etcdpb.TxnRequest:
		step.txn(req)
	case *etcdpb.LeaseRevokeRequest:
		step.endLease(req.ID)
	}
	return sameEvents(step.events, c.events[rev])
}

// checkOtherRevisions finds a cause for each revision that no acknowledged transaction has written. A value names the call that put
// it. Several calls may explain the same deletions, so those revisions are matched with calls by augmenting paths.
func (c *etcdChecker) checkOtherRevisions() error {
	byValue, byKey := map[string]*EtcdCall{}, map[string][]*EtcdCall{}
	for _, call := range c.calls {
		for _, op := range operations(call.Request) {
			if put := op.GetRequestPut(); put != nil {
				byValue[string(put.Value)] = call
			}
			if d := op.GetRequestDeleteRange(); d != nil && EtcdOutcome(call.Err) == Ambiguous {
				for key := range c.store {
					if inRange([]byte(key), d.Key, d.RangeEnd) {
						byKey[key] = append(byKey[key], call)
					}
				}
			}
		}
	}
	causes, matched := map[int64][]*EtcdCall{}, map[*EtcdCall]int64{}
	var match func(rev int64, tried map[*EtcdCall]bool) bool
	match = func(rev int64, tried map[*EtcdCall]bool) bool {
		for _, call := range causes[rev] {
			if tried[call] {
				continue
			}
			if tried[call] = true; matched[call] == 0 || match(matched[call], tried) {
				matched[call] = rev
				return true
			}
		}
		return false
	}
	for rev := int64(2); rev <= c.lastRevision(); rev++ {
		events := c.events[rev]
		if c.writer[rev] != nil {
			continue
		}
		candidates, why := byKey[string(events[0].Kv.Key)], "no ambiguous call is left that deletes these keys"
		if i := slices.IndexFunc(events, func(e *etcdpb.Event) bool { return e.Type == etcdpb.Event_PUT }); i >= 0 {
			candidates, why = nil, "no call has put its value"
			if call := byValue[string(events[i].Kv.Value)]; call != nil {
				if why = "its value is that of " + call.String(); EtcdOutcome(call.Err) == Ambiguous {
					candidates = []*EtcdCall{call}
				}
			}
		} else if err := c.checkEndOfLease(rev); err == nil {
			continue
		} else {
			why += ", and " + err.Error()
		}
		causes[rev] = slices.DeleteFunc(slices.Clone(candidates), func(call *EtcdCall) bool { return !c.explains(call, rev) })
		if !match(rev, map[*EtcdCall]bool{}) {
			return fmt.Errorf("revision %d has no cause: %s\nit was seen at %s, and has %s", rev, why, c.seen[rev], brief(events...))
		}
	}
	return nil
}

// revisionsOf iterates over the runs of events that have the same revision.
func revisionsOf(events []*etcdpb.Event) iter.Seq2[int64, []*etcdpb.Event] {
	return func(yield func(int64, []*etcdpb.Event) bool) {
		for start, end := 0, 0; start < len(events); start = end {
			rev := events[start].Kv.ModRevision
			for end < len(events) && events[end].Kv.ModRevision == rev {
				end++
			}
			if !yield(rev, events[start:end]) {
				return
			}
		}
	}
}

func withoutPrevious(events []*etcdpb.Event) (out []*etcdpb.Event) {
	for _, e := range events {
		out = append(out, &etcdpb.Event{Type: e.Type, Kv: e.Kv})
	}
	return out
}
