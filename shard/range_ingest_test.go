package shard

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/wire"
)

// ingestTest fills [m, n) of a shard that n1 leads with the row m1.
type ingestTest struct {
	lockTest
	cmd *wire.Ingest
}

func newIngestTest(t *testing.T, stagedOn ...base.StoreID) ingestTest {
	c := ingestTest{lockTest: newLockTest(t, nil)}
	c.put(lockedShard, "a", "before")
	c.everywhere(lockedShard, "a", "before")
	c.cmd = &wire.Ingest{ID: 1, Version: wire.TimestampAt(c.clock.Wall().Add(10 * time.Minute)), Rows: 1, Bytes: 10,
		Span: wire.Span{Start: base.UserKey([]byte("m")), End: base.UserKey([]byte("n"))}}
	c.stageOn(stagedOn...)
	return c
}

func (c ingestTest) stageOn(stores ...base.StoreID) {
	for _, id := range stores {
		err := c.nodes[id].store.engine.StageTables(TablesOf(lockedShard, c.cmd), 0, func(add engine.RowFunc) error {
			return add(base.UserKey([]byte("m1")), []byte("restored"), 0)
		})
		if err != nil {
			c.t.Fatal(err)
		}
	}
}

func (c ingestTest) propose(cmd *wire.Ingest) chan error {
	s, done := c.leader(lockedShard).store, make(chan error, 1)
	s.call(s.replicas.lookup(lockedShard), func(r *replica) {
		s.ingestions.proposeIngest(r, cmd, func(_ *base.Descriptor, _ uint64, err error) { done <- err })
	})
	return done
}

func (c ingestTest) ingest(cmd *wire.Ingest) error {
	done := c.propose(cmd)
	c.until("the ingestion is decided", func() bool { return len(done) > 0 })
	return <-done
}

// dropAbandonedSets returns how many sets the stores keep.
func (c ingestTest) dropAbandonedSets() (kept int) {
	c.each(func(n *testNode) {
		n.store.DropObsoleteTables()
		kept += len(n.store.engine.StagedTables())
	})
	return kept
}

func (c ingestTest) wantRestored() {
	c.t.Helper()
	c.everywhere(lockedShard, "m1", "restored")
	if resp := c.put(lockedShard, "m1", "later"); resp.Arg <= c.cmd.Version {
		c.t.Fatalf("version %d follows %d", resp.Arg, c.cmd.Version)
	}
	c.everywhere(lockedShard, "m1", "later")
	c.everywhere(lockedShard, "a", "before")
	c.noFaults()
	if kept := c.dropAbandonedSets(); kept > 0 {
		c.t.Fatalf("%d sets are left", kept)
	}
}

func TestAnIngestionIsRefusedUnlessItsSpanIsVacant(t *testing.T) {
	for reason, meanwhile := range map[string]func(c ingestTest){
		"not empty": func(c ingestTest) { c.put(lockedShard, "m2", "acknowledged") },
		"locked":    func(c ingestTest) { c.want(c.send(preparePuts(1, 0, "m2")), wire.OK) },
		"split":     func(c ingestTest) { c.mustSplit(lockedShard, SplitSide{ID: 99, Start: base.UserKey([]byte("m5"))}) },
		"written to": func(c ingestTest) {
			if err := c.ingest(&wire.Ingest{Version: c.cmd.Version}); err != nil {
				c.t.Fatal(err)
			}
			c.until("the abandoned sets go", func() bool { return c.dropAbandonedSets() == 0 })
		},
	} {
		t.Run(reason, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newIngestTest(t, 1, 2, 3)
				meanwhile(c)
				if err := c.ingest(c.cmd); !strings.Contains(fmt.Sprint(err), reason) {
					t.Fatal(err)
				}
				c.put(lockedShard, "b", "after")
				c.everywhere(lockedShard, "b", "after")
				c.each(func(n *testNode) {
					if _, ok := c.local(n, lockedShard, "m1"); ok {
						t.Errorf("%s has the rows", n.id)
					}
				})
			})
		})
	}
}

func TestAReplicaWithoutTheTablesGetsASnapshot(t *testing.T) {
	for _, restart := range []bool{false, true} {
		c := newIngestTest(t, 1, 2)
		if restart {
			c.crash(c.nodes[3], 0)
		}
		if err := c.ingest(c.cmd); err != nil {
			t.Fatal(err)
		}
		if restart {
			c.crash(c.nodes[1], 0)
			c.crash(c.nodes[2], 0)
			for _, id := range c.ids() {
				c.start(c.nodes[id])
			}
		}
		c.wantRestored()
	}
}

func TestAnIngestionCommitsOnlyOnceAQuorumHasTheTables(t *testing.T) {
	c := newIngestTest(t)
	if err := c.ingest(c.cmd); err == nil {
		t.Fatal("a leader without the tables has proposed")
	}
	c.stageOn(1)
	asked := 0
	c.nodes[2].store.ingestions.onMissing = func(engine.TableSet, base.StoreID) { asked++ }
	done := c.propose(c.cmd)
	c.until("n2 keeps asking", func() bool { return asked > 3 })
	if len(done) > 0 {
		t.Fatalf("decided: %v", <-done)
	}
	c.stageOn(2)
	c.wantRestored()
}

func TestAllReplicasMayCrashBeforeTheyApplyAnIngestion(t *testing.T) {
	c := newIngestTest(t, 1, 2, 3)
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp })
	})
	c.propose(c.cmd)
	c.settle() // all logs have the entry, and nobody knows
	for _, id := range c.ids() {
		c.crash(c.nodes[id], 0)
	}
	for _, id := range c.ids() {
		c.start(c.nodes[id])
		c.nodes[id].filter(nil)
	}
	if kept := c.dropAbandonedSets(); kept != 3 {
		t.Fatalf("%d sets are kept", kept)
	}
	c.wantRestored()
}

func TestAReplicaThatLosesItsTablesStopsAlone(t *testing.T) {
	c := newIngestTest(t, 1, 2, 3)
	c.each(func(n *testNode) {
		n.filter(func(m *raftwire.RaftMessage) bool { return m.Msg.Type != raftpb.MsgAppResp })
	})
	c.propose(c.cmd)
	c.settle()
	if err := c.nodes[3].store.engine.DropTables(func(engine.TableSet) bool { return true }); err != nil {
		t.Fatal(err)
	}
	c.each(func(n *testNode) { n.filter(nil) })
	c.until("n3 stops", func() bool { return c.nodes[3].store.Census().Faulted == 1 })
	c.mustGet(lockedShard, "m1", "restored")
}
