package shardtest

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

// request is one read or write of a sim and what became of it.
type request struct {
	node       *node
	store      *shard.Store
	op         wire.Op
	key, value string
	done       bool
	confirmed  bool // of a read: ReadIndex said OK, the row has not been read yet
	response   wire.Response
	name       string
}

func (r *request) String() string { return r.name + ": " + describeResponse(r.response) }

// describeResponse prints the code of a response, and what a client would learn from the rest.
func describeResponse(resp wire.Response) string {
	out := resp.Code.String()
	switch {
	case resp.Code == wire.OK && len(resp.Payload) > 0:
		out += " " + string(resp.Payload)
	case resp.Code == wire.NotLeader && resp.Arg > 0:
		out += fmt.Sprintf(" (n%d leads)", resp.Arg)
	case resp.Code == wire.Busy:
		out += fmt.Sprintf(" (%s)", resp.Payload)
	case resp.Code == wire.EpochMismatch:
		descs, err := wire.DecodeDescriptors(resp.Payload)
		if err != nil {
			return out + " " + err.Error()
		}
		out += ", see " + describeRanges(descs...)
	}
	return out
}

// Complete implements shard.Waiter.
func (r *request) Complete(_ uint64, resp wire.Response) {
	if r.done || r.confirmed {
		r.node.s.t.Errorf("%s is answered twice: %s", r.name, resp.Code)
	}
	r.response = resp
	if r.op.Code == wire.OpGet && resp.Code == wire.OK {
		r.confirmed = true
		return
	}
	r.done = true
	r.node.s.logf("%s", r)
}

// call is a blocking call to a store.
type call struct {
	returned atomic.Bool
	then     func()
}

// async runs a blocking call to a store until it waits for the store. Once it has returned, reap runs then on the test's goroutine,
// so that the outcome has a fixed place in the trace.
func (s *sim) async(blocking, then func()) {
	c := &call{then: then}
	s.calls = append(s.calls, c)
	go func() {
		blocking()
		c.returned.Store(true)
	}()
	synctest.Wait()
	s.reap()
}

// reap finishes the calls that have returned, and reads the rows of confirmed reads.
func (s *sim) reap() {
	calls := s.calls
	s.calls = nil
	for _, c := range calls {
		if c.returned.Load() {
			c.then()
		} else {
			s.calls = append(s.calls, c)
		}
	}
	keep := s.reqs[:0]
	for _, r := range s.reqs {
		if r.confirmed && r.node.store == r.store {
			r.confirmed, r.done = false, true
			r.response = s.read(r.node, r.op)
			s.logf("%s", r)
		}
		if !r.done {
			keep = append(keep, r)
		}
	}
	s.reqs = keep
}

// newOp returns an operation for a shard that has never been split or merged.
func newOp(code wire.OpCode, id base.ShardID, key, value string) wire.Op {
	return wire.Op{Code: code, Shard: id, Version: 1, Key: base.UserKey([]byte(key)), Value: []byte(value)}
}

// local reads what a store has applied.
func (s *sim) local(n *node, id base.ShardID, key string) wire.Response {
	s.t.Helper()
	return s.read(n, newOp(wire.OpGet, id, key, ""))
}

func (s *sim) read(n *node, o wire.Op) (resp wire.Response) {
	s.t.Helper()
	if _, err := wire.DecodeResponse(n.store.Read(&o, nil), &resp); err != nil {
		s.t.Fatal(err)
	}
	return resp
}

// put writes at a store without waiting. A time-out of 0 is the store's own.
func (s *sim) put(n *node, id base.ShardID, key, value string, timeout time.Duration) *request {
	return s.submit(n, newOp(wire.OpPut, id, key, value), timeout)
}

// get reads linearizably at a store without waiting.
func (s *sim) get(n *node, id base.ShardID, key string, timeout time.Duration) *request {
	return s.submit(n, newOp(wire.OpGet, id, key, ""), timeout)
}

// submit hands a put or a get to a store.
func (s *sim) submit(n *node, o wire.Op, timeout time.Duration) *request {
	r := &request{node: n, store: n.store, op: o, key: string(o.Key[1:]), value: string(o.Value)}
	s.reqs = append(s.reqs, r)
	if o.Code == wire.OpGet {
		r.name = "get " + r.key
		n.store.ReadIndex([]shard.ReadRequest{{
			Shard: o.Shard, Version: o.Version, Key: o.Key, Req: 1, Deadline: s.deadline(timeout), Waiter: r,
		}})
		return r
	}
	r.name = "put " + r.key + "=" + r.value
	n.store.Write([]shard.WriteRequest{{
		Shard: o.Shard, Version: o.Version, Req: 1, Raw: o.Append(nil), Deadline: s.deadline(timeout), Waiter: r,
	}})
	return r
}

func (s *sim) deadline(timeout time.Duration) time.Duration {
	if timeout == 0 {
		return 0
	}
	return s.clock.Boot() + timeout
}

// mustPut writes at the leader, whoever that is by then, until it is acknowledged.
func (s *sim) mustPut(id base.ShardID, key, value string) {
	s.t.Helper()
	var r *request
	s.until("put "+key, func() bool {
		if r != nil && r.done && r.response.Code == wire.OK {
			return true
		}
		if n := s.leader(id); n != nil && (r == nil || r.done) {
			r = s.put(n, id, key, value, 0)
		}
		return false
	})
}

// mustGet reads at the leader, whoever that is by then.
func (s *sim) mustGet(id base.ShardID, key string) (value string, ok bool) {
	s.t.Helper()
	var r *request
	s.until("get "+key, func() bool {
		if r != nil && r.done && (r.response.Code == wire.OK || r.response.Code == wire.NotFound) {
			return true
		}
		if n := s.leader(id); n != nil && (r == nil || r.done) {
			r = s.get(n, id, key, 0)
		}
		return false
	})
	return string(r.response.Payload), r.response.Code == wire.OK
}

// describe prints a raft message on one line: who, what, and what it stands for.
func describe(m *raftwire.RaftMessage) string {
	msg := &m.Msg
	var b strings.Builder
	fmt.Fprintf(&b, "%s>%s %s %s t%d", m.FromStore, m.ToStore, m.Shard, msg.Type, msg.Term)
	switch msg.Type {
	case raftpb.MsgApp:
		fmt.Fprintf(&b, " after %d/%d commit %d", msg.LogTerm, msg.Index, msg.Commit)
		for i := range msg.Entries {
			fmt.Fprintf(&b, " %s", describeEntry(&msg.Entries[i]))
		}
	case raftpb.MsgAppResp:
		fmt.Fprintf(&b, " up to %d", msg.Index)
		if msg.Reject {
			fmt.Fprintf(&b, " reject, try %d/%d", msg.LogTerm, msg.RejectHint)
		}
	case raftpb.MsgVote, raftpb.MsgPreVote:
		fmt.Fprintf(&b, " log %d/%d", msg.LogTerm, msg.Index)
	case raftpb.MsgVoteResp, raftpb.MsgPreVoteResp:
		if msg.Reject {
			b.WriteString(" no")
		} else {
			b.WriteString(" yes")
		}
	case raftpb.MsgHeartbeat:
		fmt.Fprintf(&b, " commit %d", msg.Commit)
	}
	if len(msg.Context) > 0 && (msg.Type == raftpb.MsgHeartbeat || msg.Type == raftpb.MsgHeartbeatResp) {
		b.WriteString(" read")
	}
	return b.String()
}

// describeEntry prints term, index and content.
func describeEntry(e *raftpb.Entry) string {
	at := fmt.Sprintf("%d/%d", e.Term, e.Index)
	if e.Type != raftpb.EntryNormal {
		return "[" + at + " " + e.Type.String() + "]"
	}
	if len(e.Data) == 0 {
		return "[" + at + "]"
	}
	h, rest, err := wire.DecodeEntry(e.Data)
	if err == nil && h.Kind.Boundary() {
		return "[" + at + " " + describeBoundary(h.Kind, rest) + "]"
	}
	for err == nil && len(rest) > 0 {
		var o wire.Op
		if _, rest, err = wire.DecodeOp(rest, &o); err == nil {
			at += fmt.Sprintf(" %s=%s", o.Key[1:], o.Value)
		}
	}
	if err != nil {
		at += " " + err.Error()
	}
	return "[" + at + "]"
}
