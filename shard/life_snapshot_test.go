package shard

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// describe is what store 1 announces to replica 2 of a shard on store 2.
func (c *cluster) describe(v *engine.ShardView, shard base.ShardID) *engine.SnapshotMeta {
	st, _ := c.nodes[1].store.Status(shard)
	return &engine.SnapshotMeta{
		Shard: shard, From: 1, To: 2, FromStore: 1, ToStore: 2, RaftTerm: st.Term, Desc: v.Desc(), Applied: v.Applied(),
		ApproxBytes: v.ApproxBytes(),
	}
}

// stage brings what store 1 has of a shard into a staging of store 2.
func (c *cluster) stage(shard base.ShardID) (*engine.SnapshotMeta, *engine.Staging) {
	c.t.Helper()
	v, err := c.nodes[1].eng.OpenShardView(shard)
	if err != nil {
		c.t.Fatal(err)
	}
	m := c.describe(v, shard)
	st, err := stageView(v, m, c.nodes[2].eng, c.stagings())
	if err := errors.Join(err, v.Close()); err != nil {
		c.t.Fatal(err)
	}
	return m, st
}

// install drives an installation on store 2 to its end.
func (c *cluster) install(m *engine.SnapshotMeta, st *engine.Staging) error {
	ch := make(chan error, 1)
	c.nodes[2].store.installs.installSnapshot(m, st, func(err error) { ch <- err })
	c.settle()
	return <-ch
}

// TestASnapshotArrivesWhileWritesFlow installs over a replica that is applying, with clients at the leader, again and
// again.
func TestASnapshotArrivesWhileWritesFlow(t *testing.T) {
	c := newCluster(t, 2, nil)
	c.net.Isolate(2)
	d := desc(7, "", "", 1, 2)
	d.Replicas[1].Role = base.RoleLearner
	testutil.Must(t, c.nodes[1].store.Create(d, nil, true))
	c.until("leader", func() bool { return c.leader(7) != nil })
	n := c.nodes[2]
	m, st := c.stage(7)
	if err := c.install(m, st); err != nil {
		t.Fatal(err)
	}
	c.net.HealAll()
	a := newResponses(t)
	installed := 0
	for i := range 30 {
		c.net.Isolate(2)
		for k := range 5 {
			c.write(c.leader(7), op(wire.OpPut, 7, fmt.Sprint("k", k), fmt.Sprint(i)), a, 0)
		}
		c.settle()
		m, st := c.stage(7)
		c.net.HealAll()
		for k := range 5 {
			c.write(c.leader(7), op(wire.OpPut, 7, fmt.Sprint("l", k), fmt.Sprint(i)), a, 0)
		}
		if i%3 == 0 { // the log is quicker
			c.ticks(5)
		}
		n.hold = i%2 == 0 // apply lags
		for range i % 4 {
			n.store.poll()
			c.net.Step()
		}
		n.hold = false
		was := n.store.replicas.lookup(7)
		if err := c.install(m, st); err != nil {
			t.Fatal(err)
		}
		if n.store.replicas.lookup(7) != was {
			installed++
		}
		c.tick()
	}
	if installed == 0 || installed == 30 {
		t.Fatalf("%d of 30 were installed, want some and not all", installed)
	}
	c.until("answers", func() bool { return a.missing() == 0 })
	for k := range 5 {
		c.everywhere(7, fmt.Sprint("k", k), "29")
		c.everywhere(7, fmt.Sprint("l", k), "29")
	}
	if len(n.faults) > 0 || n.store.used.apply.Load() != 0 || n.store.used.inbox.Load() != 0 {
		t.Fatalf("faults %v, apply %d, inbox %d", n.faults, n.store.used.apply.Load(), n.store.used.inbox.Load())
	}
}

// stuckInstall is a running store 2 on which the installation of shard 9, over [x, y), waits for a disk that syncs no tables. Shard
// 8 is its own.
type stuckInstall struct {
	fs      *engine.FS
	store   *Store
	run     *running
	release func()
	ended   chan error // the installation's
}

func newStuckInstall(t *testing.T) *stuckInstall {
	t.Helper()
	k := &stuckInstall{fs: engine.NewMemFS(), ended: make(chan error, 1)}
	eng := k.open(t)
	var err error
	if k.store, err = New(Config{
		Store: 2, Incarnation: 1, Engine: eng, Sender: nobody{}, Clock: clock.Process(), Tick: 20 * time.Millisecond,
	}); err != nil {
		t.Fatal(err)
	}
	k.run = runAlone(t, k.store, eng)
	if err := k.store.Create(desc(8, "a", "d", 2), nil, true); err != nil {
		t.Fatal(err)
	}
	src, err := engine.Open(engine.Options{Dir: "data", FS: engine.NewMemFS()})
	if err != nil {
		t.Fatal(err)
	}
	d := desc(9, "x", "y", 1, 2)
	var rows []engine.KV // too many for a batch
	for _, key := range []string{"x1", "x2", "x3"} {
		rows = append(rows, engine.KV{Key: base.UserKey([]byte(key)), Value: bytes.Repeat([]byte(key), 256<<10)})
	}
	m, st := staged(t, src, eng, d, rows)
	if err := src.Close(); err != nil {
		t.Fatal(err)
	}
	k.release = k.fs.HoldTableSyncs()
	t.Cleanup(k.release)
	go func() { k.ended <- k.store.InstallSnapshot(t.Context(), m, st) }()
	waitUntil(t, "the installation is stuck", func() bool { return k.fs.HeldSyncs() > 0 })
	return k
}

func (k *stuckInstall) open(t *testing.T) *engine.Engine {
	t.Helper()
	eng, err := engine.Open(engine.Options{Dir: "data", FS: k.fs, Fatal: func(err error) { t.Errorf("fatal: %v", err) }})
	if err != nil {
		t.Fatal(err)
	}
	return eng
}

// TestOtherShardsChangeWhileAnInstallationIsStuck splits, merges and creates shards on a store whose disk does not get on with
// an ingest.
func TestOtherShardsChangeWhileAnInstallationIsStuck(t *testing.T) {
	k := newStuckInstall(t)
	s := k.store
	defer k.run.stop(t)
	defer k.release()

	k.persist(t, "split", func() error {
		d, _ := s.Descriptor(8)
		_, _, err := s.Split(t.Context(), 8, d.Epoch, []SplitSide{{ID: 10, Start: base.UserKey([]byte("b"))}})
		return err
	})
	var merge *wire.CommitMerge
	k.persist(t, "freeze", func() error {
		left, _ := s.Descriptor(8)
		right, _ := s.Descriptor(10)
		index, d, err := s.Freeze(t.Context(), 10, wire.Freeze{ID: 1, Epoch: right.Epoch, Into: 8, IntoEpoch: left.Epoch})
		merge = &wire.CommitMerge{ID: 1, Epoch: left.Epoch, Frozen: index, Right: d}
		return err
	})
	k.persist(t, "merge", func() error {
		_, err := s.CommitMerge(t.Context(), 8, merge)
		return err
	})
	if err := s.Create(desc(11, "e", "f", 2), nil, true); err != nil {
		t.Fatal(err)
	}
	if d, _ := s.Descriptor(8); string(d.End) != string(base.UserKey([]byte("d"))) || s.replicas.lookup(10) != nil {
		t.Fatalf("merged as %s", d)
	}

	var overlap *OverlapError
	if err := s.Create(desc(12, "x5", "z", 2), nil, true); !errors.As(err, &overlap) {
		t.Fatalf("a shard in the range that is being installed: %v", err)
	}
	select {
	case err := <-k.ended:
		t.Fatalf("the installation was not stuck: %v", err)
	default:
	}
	k.release()
	if err := <-k.ended; err != nil {
		t.Fatal(err)
	}
	if st, ok := s.Status(9); !ok || st.Replica != 2 {
		t.Fatalf("installed %+v, %t", st, ok)
	}
}

// TestAStoreStopsBehindAnInstallation stops one while an ingest is in progress: who waits for it is told what is on disk.
func TestAStoreStopsBehindAnInstallation(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	k := newStuckInstall(t)
	k.run.cancel()
	k.release()
	k.run.stop(t)
	err := <-k.ended
	eng := k.open(t)
	defer func() {
		if err := eng.Close(); err != nil {
			t.Error(err)
		}
	}()
	if _, there, lerr := eng.ReplicaState(9); lerr != nil || there != (err == nil) {
		t.Fatalf("the installation ended with %v, a replica is there %t, %v", err, there, lerr)
	}
	if _, err := eng.LoadReplicas(); err != nil {
		t.Fatal(err)
	}
}

// persist repeats a step of a shard until it is not refused for a transient reason.
func (k *stuckInstall) persist(t *testing.T, what string, f func() error) {
	t.Helper()
	waitUntil(t, what, func() bool {
		err := f()
		var refused *BoundaryError
		var elsewhere *NotLeaderError
		if err != nil && !errors.As(err, &elsewhere) && (!errors.As(err, &refused) || !refused.Retry) {
			t.Fatalf("%s: %v", what, err)
		}
		return err == nil
	})
}

// waitUntil waits for what the goroutines of a store bring about.
var waitUntil = testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until

func TestAStoreWhoseCompactionsAreBehindIsStrained(t *testing.T) {
	n := newCluster(t, 1, nil).nodes[1]
	if n.store.Strained() {
		t.Error("an idle store is strained")
	}
	if fallBehind(n); !n.store.Strained() {
		t.Error("a store that is behind is not strained")
	}
}

// nobody is a Sender that drops all messages.
type nobody struct{}

func (nobody) Send(base.StoreID, []raftwire.RaftMessage) {}
