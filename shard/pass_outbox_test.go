package shard

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

const testNotice = 10 * time.Millisecond

// noticing is a cluster whose leader of shard 7 holds commit notices, and the appends that it sends after the set-up.
func noticing(t *testing.T, notice time.Duration) (c *cluster, lead *testNode, sent *[]raftpb.Message) {
	c, lead = liveShard(t, func(cfg *Config) { cfg.CommitNotice = notice })
	sent = &[]raftpb.Message{}
	lead.tap(func(_ base.StoreID, msgs []raftwire.RaftMessage) {
		for _, m := range msgs {
			if m.Shard == 7 && m.Msg.Type == raftpb.MsgApp {
				*sent = append(*sent, m.Msg)
			}
		}
	})
	w := lead.store.workerOf(7)
	w.out.sendNotices(lead.store.replicas.lookup(7)) // what the set-up has left
	lead.store.pool.Enqueue(w.control)
	c.drain()
	*sent = nil
	return c, lead, sent
}

func countNotices(msgs []raftpb.Message) (notices, appends int) {
	for i := range msgs {
		if len(msgs[i].Entries) == 0 {
			notices++
		} else {
			appends++
		}
	}
	return notices, appends
}

func TestTheNextWriteTellsOfTheCommitOfTheOneBefore(t *testing.T) {
	const notice = time.Hour // however many ticks the writes take, none is due
	c, lead, sent := noticing(t, notice)
	for range 5 {
		c.put(7, "k", "v")
	}
	if notices, appends := countNotices(*sent); notices > 0 || appends != 10 {
		t.Fatalf("%d notices, %d appends for 5 writes", notices, appends)
	}
	r := lead.store.replicas.lookup(7)
	if len(r.worker.notices) != 2 || !r.hasNotices.Load() {
		t.Fatalf("%d notices are held", len(r.worker.notices))
	}
	// The last one has nothing after it.
	*sent = nil
	c.clock.now.Add(int64(notice))
	lead.store.pool.Enqueue(lead.store.workerOf(7).control)
	lead.passes()
	if notices, _ := countNotices(*sent); notices != 2 || r.hasNotices.Load() || len(lead.store.workerOf(7).out.noticed) > 0 {
		t.Fatalf("%d notices when they were due", notices)
	}
	c.everywhere(7, "k", "v")
}

// Among many shards the next append is far away: the heartbeat tells of the commit, and no notice follows it.
func TestAHeartbeatTellsOfTheCommitInTheNoticesPlace(t *testing.T) {
	c, lead, sent := noticing(t, time.Hour)
	c.put(7, "k", "v")
	r := lead.store.replicas.lookup(7)
	if len(r.worker.notices) != 2 {
		t.Fatalf("%d notices are held", len(r.worker.notices))
	}
	c.until("the followers have applied it", func() bool {
		all := true
		c.each(func(n *testNode) { all = all && n.store.replicas.lookup(7).applied.Load() == r.applied.Load() })
		return all
	})
	if notices, appends := countNotices(*sent); notices != 0 || appends != 2 {
		t.Fatalf("%d notices, %d appends", notices, appends)
	}
	c.clock.now.Add(int64(time.Hour))
	lead.store.pool.Enqueue(lead.store.workerOf(7).control)
	lead.passes()
	if notices, _ := countNotices(*sent); notices > 0 || len(r.worker.notices) > 0 || r.hasNotices.Load() {
		t.Fatalf("%d notices when they were due, %d held", notices, len(r.worker.notices))
	}
}

// The heartbeat may be waiting for others on its way, or be lost.
func TestWhoAsksGetsTheNoticeThatAHeartbeatHasSaid(t *testing.T) {
	c, lead, sent := noticing(t, time.Hour)
	c.put(7, "k", "v")
	*sent = nil
	r := lead.store.replicas.lookup(7)
	for _, n := range r.worker.notices {
		lead.store.workerOf(7).out.dropNotice(r, &raftpb.Message{Type: raftpb.MsgHeartbeat, To: n.to, Term: n.term, Commit: n.commit})
	}
	a := newResponses(t)
	a.expect(1)
	lead.store.ReadIndex([]ReadRequest{{Shard: 7, Req: 1, Waiter: a, IndexOnly: true}})
	lead.passes()
	if notices, _ := countNotices(*sent); notices != 2 || r.hasNotices.Load() {
		t.Fatalf("%d notices after the index was asked for", notices)
	}
}

// Raft hands out so many bytes of committed entries at once: behind them there may be a boundary, which others wait for.
func TestTheCommitOfEntriesThatAreNotSeenYetIsToldAtOnce(t *testing.T) {
	c, lead, _ := noticing(t, time.Hour)
	c.put(7, "k", "v")
	r := lead.store.replicas.lookup(7)
	w := lead.store.workerOf(7)
	held := r.worker.notices[0].message(r.id)
	h := wire.EntryHeader{Kind: wire.EntryData, Count: 1, Timestamp: 1}
	committed := []raftpb.Entry{{Index: held.Commit, Term: held.Term, Data: h.Append(nil)}}
	if msgs := w.out.delayNotices(r, []raftpb.Message{held}, committed); len(msgs) > 0 {
		t.Fatal("not held")
	}
	held.Commit++
	if msgs := w.out.delayNotices(r, []raftpb.Message{held}, committed); len(msgs) != 1 {
		t.Fatal("held, though it tells of an entry that nobody has looked at")
	}
}

// A heartbeat tells a follower no more than what that one is known to have.
func TestAHeartbeatWithAnEarlierCommitLeavesTheNoticeHeld(t *testing.T) {
	c, lead, _ := noticing(t, time.Hour)
	c.put(7, "k", "v")
	r := lead.store.replicas.lookup(7)
	held := r.worker.notices[0]
	lead.store.workerOf(7).out.dropNotice(r, &raftpb.Message{Type: raftpb.MsgHeartbeat, To: held.to, Term: held.term, Commit: held.commit - 1})
	if len(r.worker.notices) != 2 {
		t.Fatalf("%d notices are held", len(r.worker.notices))
	}
}

func TestAReadElsewhereDoesNotWaitForTheCommitNotice(t *testing.T) {
	c, lead, sent := noticing(t, testNotice)
	c.put(7, "k", "v")
	if notices, _ := countNotices(*sent); notices > 0 {
		t.Fatalf("%d notices", notices)
	}
	a := newResponses(t)
	a.expect(1)
	lead.store.ReadIndex([]ReadRequest{{Shard: 7, Req: 1, Waiter: a, IndexOnly: true}})
	lead.passes()
	if notices, _ := countNotices(*sent); notices != 2 {
		t.Fatalf("%d notices after the index was asked for", notices)
	}
}

// Others wait for what is not a client's plain write: the stores that are to have the new shard, above all.
func TestTheCommitOfABoundaryIsToldAtOnce(t *testing.T) {
	c, lead, sent := noticing(t, testNotice)
	c.put(7, "k", "v")
	*sent = nil
	lead.store.call(lead.store.replicas.lookup(7), func(r *replica) {
		if err := r.worker.rn.Propose(nil); err != nil {
			t.Error(err)
		}
	})
	index := lead.store.replicas.lookup(7).applied.Load() + 1
	c.until("the entry is applied everywhere", func() bool {
		all := true
		c.each(func(n *testNode) { all = all && n.store.replicas.lookup(7).applied.Load() >= index })
		return all
	})
	if notices, appends := countNotices(*sent); notices != 2 || appends != 2 {
		t.Fatalf("%d notices, %d appends", notices, appends)
	}
	if lead.store.replicas.lookup(7).hasNotices.Load() {
		t.Fatal("the notice before it is still held")
	}
}

func TestANoticeThatItsLeaderOutlivesIsNotSent(t *testing.T) {
	c, lead, sent := noticing(t, testNotice)
	c.put(7, "k", "v")
	r := lead.store.replicas.lookup(7)
	r.worker.term++ // as if raft had gone on
	*sent = nil
	lead.store.workerOf(7).out.sendNotices(r)
	r.worker.term--
	if len(*sent) > 0 || r.hasNotices.Load() || len(r.worker.notices) > 0 {
		t.Fatalf("%d sent, %d held", len(*sent), len(r.worker.notices))
	}
	c.everywhere(7, "k", "v") // with a heartbeat
}

func TestOnlyMessagesThatALaterOneCoversAreLeftOut(t *testing.T) {
	app := func(to, index, commit uint64, entries int) raftpb.Message {
		return raftpb.Message{Type: raftpb.MsgApp, To: to, Term: 3, Index: index, LogTerm: 3, Commit: commit,
			Entries: make([]raftpb.Entry, entries)}
	}
	ack := func(index uint64) raftpb.Message {
		return raftpb.Message{Type: raftpb.MsgAppResp, To: 1, Term: 3, Index: index}
	}
	reject, oldTerm := ack(9), ack(4)
	reject.Reject, oldTerm.Term = true, 2
	heartbeat := raftpb.Message{Type: raftpb.MsgHeartbeat, To: 2, Term: 3}
	for name, c := range map[string]struct {
		msgs []raftpb.Message
		keep []int
	}{
		"commit before entries":               {[]raftpb.Message{app(2, 10, 8, 0), app(3, 10, 8, 0), app(2, 10, 8, 1), app(3, 10, 8, 1)}, []int{2, 3}},
		"commits":                             {[]raftpb.Message{app(2, 10, 8, 0), heartbeat, app(2, 10, 9, 0)}, []int{1, 2}},
		"entries are never left out":          {[]raftpb.Message{app(2, 10, 8, 1), app(2, 11, 9, 0), app(2, 11, 9, 1)}, []int{0, 2}},
		"entries before a commit":             {[]raftpb.Message{app(2, 10, 8, 1), app(2, 10, 9, 0)}, []int{0, 1}},
		"a lower commit":                      {[]raftpb.Message{app(2, 10, 9, 0), app(2, 10, 8, 1)}, []int{0, 1}},
		"another place":                       {[]raftpb.Message{app(2, 10, 8, 0), app(2, 7, 8, 1)}, []int{0, 1}},
		"acknowledgements":                    {[]raftpb.Message{ack(4), ack(5), ack(6)}, []int{2}},
		"a refusal":                           {[]raftpb.Message{ack(4), reject, ack(3)}, []int{0, 1, 2}},
		"terms":                               {[]raftpb.Message{oldTerm, ack(5)}, []int{0, 1}},
		"alone":                               {[]raftpb.Message{app(2, 10, 8, 0)}, []int{0}},
		"a refusal covers no acknowledgement": {[]raftpb.Message{ack(4), reject}, []int{0, 1}},
	} {
		var want []string
		for _, i := range c.keep {
			want = append(want, fmt.Sprint(c.msgs[i]))
		}
		var got []string
		for _, m := range dropSuperseded(c.msgs) {
			got = append(got, fmt.Sprint(m))
		}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("%s: kept %v, want %v", name, got, want)
		}
	}
}

// shipper is the Snapshots of a harness store: it keeps what is asked for until the cluster moves, and then carries it
// to the other store in the same process, over the engine's views and stagings.
type shipper struct {
	c    *cluster
	from *testNode

	mu    sync.Mutex
	queue []SnapshotRequest

	hold  bool  // requests stay in the queue
	bytes int64 // of the snapshots that were accepted
}

func (s *shipper) Send(req SnapshotRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue = append(s.queue, req)
}

func (s *shipper) waiting() []SnapshotRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]SnapshotRequest(nil), s.queue...)
}

// ship carries what is queued; false if there was nothing.
func (s *shipper) ship() bool {
	if s.hold {
		return false
	}
	s.mu.Lock()
	queue := s.queue
	s.queue = nil
	s.mu.Unlock()
	for _, req := range queue {
		if err := s.carry(req); err != nil {
			req.Done(err)
		}
	}
	return len(queue) > 0
}

var errStoreDown = errors.New("the store is down")

// carry starts one installation; an error means that it has not started, and Done was not called.
func (s *shipper) carry(req SnapshotRequest) error {
	to := s.c.nodes[req.ToStore]
	if to == nil || to.store == nil || s.from.store == nil {
		return errStoreDown
	}
	m, st, err := s.stage(req, to)
	if err != nil {
		return err
	}
	to.store.installs.installSnapshot(m, st, req.Done)
	return nil
}

// stage reads a view and stages it at the receiver, if that accepts it.
func (s *shipper) stage(req SnapshotRequest, to *testNode) (*engine.SnapshotMeta, *engine.Staging, error) {
	v, err := s.from.eng.OpenShardView(req.Shard)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if err := v.Close(); err != nil {
			s.c.t.Error(err)
		}
	}()
	m := &engine.SnapshotMeta{
		Shard: req.Shard, From: req.From, To: req.To, FromStore: s.from.id, ToStore: req.ToStore, RaftTerm: req.Term,
		Desc: v.Desc(), Applied: v.Applied(), ApproxBytes: v.ApproxBytes(),
	}
	if m.Applied.Index < req.Index {
		return nil, nil, fmt.Errorf("the view is at %d, raft was told %d", m.Applied.Index, req.Index)
	}
	if err := to.store.AcceptSnapshot(m); err != nil {
		return nil, nil, err
	}
	s.bytes += int64(m.ApproxBytes)
	st, err := stageView(v, m, to.eng, s.c.stagings())
	return m, st, err
}

// stageView copies a view into a staging of another engine.
func stageView(v *engine.ShardView, m *engine.SnapshotMeta, to *engine.Engine, id uint64) (*engine.Staging, error) {
	var key [16]byte
	binary.BigEndian.PutUint64(key[:], id)
	st, err := to.NewStaging(m, key)
	if err != nil {
		return nil, err
	}
	for from, seq := []byte(nil), uint32(0); ; seq++ {
		c, next, err := v.Chunk(seq, from, 4<<10)
		if err == nil && c != nil { // nil: an empty shard
			err = st.Add(c)
		}
		if err != nil {
			return nil, errors.Join(err, st.Remove())
		}
		if next == nil {
			return st, nil
		}
		from = next
	}
}

func (c *cluster) stagings() uint64 {
	c.staged++
	return c.staged
}

// changed asks the leader for a change of replicas and waits until it is applied there.
func (c *cluster) changed(shard base.ShardID, changes ...ReplicaChange) *base.Descriptor {
	c.t.Helper()
	type result struct {
		d   *base.Descriptor
		err error
	}
	ch := make(chan result, 1)
	var res *result
	var n *testNode
	c.until(fmt.Sprint(changes), func() bool {
		select {
		case got := <-ch:
			var ce *ChangeError
			if n = nil; !errors.As(got.err, &ce) || !ce.Retry {
				res = &got
				return true
			}
		default:
		}
		if n == nil {
			if n = c.leader(shard); n != nil {
				req := &changeRequest{changes: changes, ticks: 3, done: func(d *base.Descriptor, err error) { ch <- result{d, err} }}
				n.store.call(n.store.replicas.lookup(shard), func(r *replica) { n.store.workerOf(shard).startChange(r, req) })
			}
		}
		return false
	})
	if res.err != nil {
		c.t.Fatalf("%v: %v", changes, res.err)
	}
	return res.d
}

// removed has the leader remove the learner on a store.
func (c *cluster) removed(shard base.ShardID, from base.StoreID) *base.Descriptor {
	c.t.Helper()
	return c.changed(shard, ReplicaChange{Op: Remove, Store: from})
}

// learner adds a learner and waits until it is initialised.
func (c *cluster) learner(shard base.ShardID, on base.StoreID) *replica {
	c.t.Helper()
	c.changed(shard, ReplicaChange{Op: AddLearner, Store: on})
	c.initialised(shard, on)
	return c.nodes[on].store.replicas.lookup(shard)
}

func (c *cluster) initialised(shard base.ShardID, on base.StoreID) {
	c.t.Helper()
	c.until(fmt.Sprintf("%s on %s", shard, on), func() bool { return c.nodes[on].store.replicas.serving(shard) != nil })
}

// pass lets time pass without a tick.
func (c *cluster) pass(d time.Duration) { c.clock.now.Add(int64(d)) }
