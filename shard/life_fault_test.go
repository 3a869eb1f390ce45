package shard

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/apply"
)

// restore has a store run on a copy of its disk.
func (c *cluster) restore(n *testNode, disk *engine.FS) {
	c.t.Helper()
	c.stop(n)
	n.fs = disk
	c.start(n)
}

// Two of three stores come back from old copies and elect a leader. What the third one has committed is not overwritten.
func TestAReplicaWithMoreThanItsLeaderIsKeptAside(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "old")
	c.everywhere(7, "b", "old")
	one, two, three := c.nodes[1], c.nodes[2], c.nodes[3]
	disks := []*engine.FS{one.fs.CrashClone(100, 1), two.fs.CrashClone(100, 1)}
	for i := range 5 {
		c.put(7, "c", fmt.Sprint("lost", i))
	}
	c.everywhere(7, "c", "lost4")
	before, _ := three.store.Status(7)
	c.stop(three)
	c.restore(one, disks[0])
	c.restore(two, disks[1])
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.put(7, "d", "new")
	c.start(three)
	var why string
	c.until("the third replica has stopped", func() bool {
		st, _ := three.store.Status(7)
		why = st.Faulted
		return st.KeptAside
	})
	if !strings.HasPrefix(why, "kept aside: ") || !strings.Contains(why, "has that entry in term") {
		t.Errorf("it stopped with %q", why)
	}
	if st, _ := three.store.Status(7); st.LastIndex != before.LastIndex || st.Applied < before.Commit {
		t.Errorf("its log ends at %d with %d applied, it had %d and %d", st.LastIndex, st.Applied, before.LastIndex, before.Commit)
	}
	if all := three.store.KeptAside(); len(all) != 1 || !strings.HasPrefix(all[0], "s7/3 ") {
		t.Errorf("kept aside: %q", all)
	}
	c.put(7, "e", "new")
}

func TestASnapshotThatLacksWritesIsNotTaken(t *testing.T) {
	c := newLeaselessCluster(t, 3, nil)
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "x")
	c.everywhere(7, "b", "x")
	r := c.nodes[2].store.replicas.lookup(7)
	same := func() *engine.SnapshotMeta {
		return &engine.SnapshotMeta{
			Shard: 7, To: r.id, ToStore: 2, From: 1, FromStore: 1, RaftTerm: r.lead.Load().term + 1, Desc: r.desc.Load(),
			Applied: r.appliedState(),
		}
	}
	later := same()
	later.Applied.Index += 100
	later.Applied.Timestamp++
	later.Applied.Stats.PutOps++
	if why := r.contradicts(later); why != "" {
		t.Errorf("a later snapshot: %s", why)
	}
	for name, change := range map[string]func(m *engine.SnapshotMeta){
		"term":  func(m *engine.SnapshotMeta) { m.Applied.Term-- },
		"stamp": func(m *engine.SnapshotMeta) { m.Applied.Timestamp-- },
		"sums":  func(m *engine.SnapshotMeta) { m.Applied.Stats.PutOps-- },
	} {
		m := same()
		m.Applied.Index += 100
		change(m)
		if r.contradicts(m) == "" {
			t.Errorf("%s: a snapshot that lacks writes passes", name)
		}
	}
	m := same()
	m.Applied.Index += 100
	m.Applied.Timestamp--
	if err := c.nodes[2].store.AcceptSnapshot(m); err == nil || !strings.Contains(err.Error(), base.KeptAside) {
		t.Errorf("accepted: %v", err)
	}
}

// A follower comes back without entries that its leader has its acknowledgement of.
func TestForgottenAcknowledgementsAreNotCounted(t *testing.T) {
	var told []Forgotten
	c := newLeaselessCluster(t, 3, func(cfg *Config) {
		cfg.Forgotten = func(_ base.StoreID, f Forgotten) { told = append(told, f) }
	})
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "old")
	c.everywhere(7, "b", "old")
	lead := c.leader(7)
	follower := c.nodes[lead.id%3+1]
	disk := follower.fs.CrashClone(100, 1)
	c.put(7, "c", "x")
	c.everywhere(7, "c", "x")
	st, _ := lead.store.Status(7)
	// Its heartbeats would tell the follower of a commit that it lacks: here the append comes first.
	lead.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgHeartbeat })
	c.restore(follower, disk)
	c.write(lead, op(wire.OpPut, 7, "d", "y"), newResponses(t), 0)
	c.until("the leader has noticed", func() bool { return len(told) > 0 })
	if f := told[0]; f.Term != st.Term || f.Index < st.Commit || f.Shard != 7 {
		t.Errorf("told %+v, the leader's term is %d, its commit %d", f, st.Term, st.Commit)
	}
	if now, _ := lead.store.Status(7); now.Leads && now.Term == st.Term {
		t.Error("it leads on with what it counted")
	}
	done := make(chan bool)
	go func() {
		stopped, err := follower.store.Forget(told[0])
		done <- stopped && err == nil
	}()
	for waiting := true; waiting; {
		select {
		case ok := <-done:
			if waiting = false; !ok {
				t.Error("the follower goes on")
			}
		default:
			follower.store.poll()
		}
	}
	if st, _ := follower.store.Status(7); !strings.Contains(st.Faulted, "old copy") || st.KeptAside {
		t.Errorf("its replica is faulted with %q", st.Faulted)
	}
	lead.filter(nil)
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.put(7, "e", "z")
}

// A follower that has forgotten writes must not help the one that never had them to be elected: only the leader has them.
func TestAFollowerThatHasForgottenWritesElectsNobodyWithoutThem(t *testing.T) {
	var noticed atomic.Bool
	c := newLeaselessCluster(t, 3, func(cfg *Config) { cfg.Forgotten = func(base.StoreID, Forgotten) { noticed.Store(true) } })
	c.create(desc(7, "a", "z", 1, 2, 3))
	c.put(7, "b", "old")
	c.everywhere(7, "b", "old")
	lead := c.leader(7)
	follower, third := c.nodes[lead.id%3+1], c.nodes[(lead.id+1)%3+1]
	disk := follower.fs.CrashClone(100, 1)
	c.net.Isolate(third.id)
	c.put(7, "c", "x")
	c.until("the follower has it", func() bool { v, _ := c.local(follower, 7, "c"); return v == "x" })
	lead.filter(func(m *raftwire.RaftMessage) bool { return noticed.Load() || m.Msg.Type != raftpb.MsgHeartbeat })
	c.restore(follower, disk)
	c.write(lead, op(wire.OpPut, 7, "d", "y"), newResponses(t), 0)
	c.until("the leader has noticed", noticed.Load) // nobody is asked to look, and the leader is cut off from the third one
	c.net.HealAll()
	c.net.Cut(lead.id, third.id)
	c.net.Cut(third.id, lead.id)
	c.ticks(100)
	if st, _ := follower.store.Status(7); !strings.Contains(st.Faulted, "old copy") {
		t.Errorf("the follower goes on: %q", st.Faulted)
	}
	c.net.HealAll()
	c.until("a leader", func() bool { return c.leader(7) != nil })
	c.mustGet(7, "c", "x")
}

// deafSender sends nothing: the store is alone.
type deafSender struct{}

func (deafSender) Send(base.StoreID, []raftwire.RaftMessage) {}

// TestAStoreStartsWithoutTheReplicasWhoseLogsAreDamaged, and so again at the next start: what they have promised is lost.
func TestAStoreStartsWithoutTheReplicasWhoseLogsAreDamaged(t *testing.T) {
	const shards = 40
	dir := t.TempDir()
	open := func() *engine.Engine {
		t.Helper()
		e, err := engine.Open(engine.Options{
			Dir: dir, CacheBytes: 1 << 20, MemTableBytes: 4 << 20, ReserveBytes: -1,
			Fatal: func(err error) { t.Errorf("fatal: %v", err) },
		})
		if err != nil {
			t.Fatal(err)
		}
		return e
	}
	shut := func(e *engine.Engine) {
		t.Helper()
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
	}
	e := open()
	if err := e.WriteIdent(engine.Ident{Cluster: base.ClusterID{1}, Store: 1}); err != nil {
		t.Fatal(err)
	}
	commit := func(f func(b *engine.Batch)) {
		t.Helper()
		b := e.NewBatch()
		f(b)
		if err := e.Commit(b, true); err != nil {
			t.Fatal(err)
		}
		b.Close()
	}
	noise := make([]byte, 4000)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(noise)
	for i := range shards {
		d := desc(base.ShardID(i+2), fmt.Sprintf("%03d", i), fmt.Sprintf("%03d", i+1), 1, 2, 3)
		commit(func(b *engine.Batch) { b.CreateReplica(d, 1, 1, nil) })
	}
	shut(e)
	e = open() // what was replayed is in a table of its own now
	states, err := e.LoadReplicas()
	if err != nil {
		t.Fatal(err)
	}
	for i, st := range states {
		l, err := e.OpenLog(st)
		if err != nil {
			t.Fatal(err)
		}
		commit(func(b *engine.Batch) {
			data := append([]byte(nil), noise...)
			data[0] = byte(i)
			l.Append(b, []raftpb.Entry{{Index: engine.InitialIndex + 1, Term: engine.InitialTerm, Data: data}})
			participant := wire.Participant{State: wire.ParticipantCommitted, ID: wire.TxnID{7: 1}, Version: 1, Spans: []wire.Span{{Start: st.Desc.Start, End: st.Desc.End}}}
			b.PutParticipant(st.Shard, apply.ParticipantName(participant.ID, 0), participant.Encode())
			st.Applied.Atomic.Participants = 1
			b.SetApplied(st.Shard, &st.Applied)
		})
	}
	shut(e)
	shut(open())

	tables, err := filepath.Glob(filepath.Join(dir, "*.sst"))
	if err != nil {
		t.Fatal(err)
	}
	large := ""
	var content []byte
	for _, name := range tables {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if len(b) > len(content) {
			large, content = name, b
		}
	}
	at := bytes.Index(content[len(content)/2:], noise[100:200])
	if at < 0 {
		t.Fatalf("no log in %s", large)
	}
	content[len(content)/2+at] ^= 4
	if err := os.WriteFile(large, content, 0o644); err != nil {
		t.Fatal(err)
	}

	stopped := 0
	for incarnation := range uint64(2) {
		e := open()
		s, err := New(Config{Store: 1, Incarnation: incarnation + 1, Engine: e, Sender: deafSender{}})
		if err != nil {
			t.Fatal(err)
		}
		n := 0
		for i := range shards {
			st, ok := s.Status(base.ShardID(i + 2))
			if !ok {
				t.Fatalf("s%d is not here", i+2)
			}
			if st.Faulted != "" {
				n++
				if !strings.Contains(st.Faulted, filepath.Base(large)) {
					t.Errorf("s%d: %q does not name the file", i+2, st.Faulted)
				}
			}
		}
		if n == 0 || n > shards/2 || incarnation > 0 && n != stopped || n != s.Census().Faulted {
			t.Errorf("start %d: %d of %d replicas have stopped, %d at the first", incarnation, n, shards, stopped)
		}
		// The first try to load the replicas has failed half way, and must leave nothing behind.
		if got := len(s.Participants()); got != shards-n {
			t.Errorf("start %d: %d replicas have parts, want %d", incarnation, got, shards-n)
		}
		stopped = n
		s.stop()
		shut(e)
	}
}

// TestAnEntryOfANewerReleaseStopsItsReplicaWithoutLoss: the entry stays where it is, at each start, for the release that
// knows it.
func TestAnEntryOfANewerReleaseStopsItsReplicaWithoutLoss(t *testing.T) {
	for name, data := range map[string][]byte{
		"entry kind": func() []byte { h := wire.EntryHeader{Kind: 99, Proposal: 1}; return h.Append(nil) }(),
		"boundary body": func() []byte {
			h := wire.EntryHeader{Kind: wire.EntrySplit, Proposal: 1}
			return append(append(h.Append(nil), 99), make([]byte, 60)...)
		}(),
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 1, nil)
			c.create(desc(7, "a", "m", 1))
			c.put(7, "b", "1")
			n := c.nodes[1]
			applied := n.store.replicas.lookup(7).applied.Load()
			n.store.call(n.store.replicas.lookup(7), func(r *replica) {
				if err := r.worker.rn.Propose(data); err != nil {
					t.Error(err)
				}
			})
			c.settle()
			for start := range 2 {
				r := n.store.replicas.lookup(7)
				why, _ := r.faultReason()
				if !strings.Contains(why, "written by a newer release") || !strings.Contains(why, "start that release on this node") ||
					strings.Contains(why, "corrupt") {
					t.Fatalf("start %d: stopped because of %q", start, why)
				}
				if got := r.applied.Load(); got != applied {
					t.Errorf("start %d: applied up to %d, the entry is behind %d", start, got, applied)
				}
				c.crash(n, 100)
				n.faults = nil
				c.start(n)
				c.until("the replica has come to the entry again", func() bool {
					_, bad := n.store.replicas.lookup(7).faultReason()
					return bad
				})
			}
		})
	}
}
