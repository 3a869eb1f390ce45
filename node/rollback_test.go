package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

// refused starts a node that must end by itself, as a copy, with nothing changed: what it has on disk is returned.
func refused(t *testing.T, p *proc, says string) engine.Ident {
	t.Helper()
	awaitRefusal(t, p.start(), says)
	id, _ := p.n.eng.Ident()
	return id
}

// awaitRefusal waits until a node exits as a copy.
func awaitRefusal(t *testing.T, p *proc, says string) {
	t.Helper()
	select {
	case <-p.Done():
	case <-testContext(t).Done():
		t.Fatalf("%s goes on", p.name)
	}
	p.conn.Close()
	if engine.ExitCode(p.Wait()) != engine.ExitOtherStore || !strings.Contains(p.Wait().Error(), says) {
		t.Fatalf("%s ended with %v (exit code %d), want 12 and %q", p.name, p.Wait(), engine.ExitCode(p.Wait()), says)
	}
}

func awaitServing(t *testing.T, p *proc) {
	t.Helper()
	eventually(t, p.name+" serves", func(context.Context) error { return p.n.checkServing() })
}

func termAll(t *testing.T, ps ...*proc) {
	t.Helper()
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
	}
}

// tallied waits until a node remembers that another one has promised something since it had a tally.
func tallied(t *testing.T, at, of *proc, since uint64) {
	t.Helper()
	eventually(t, "tally", func(context.Context) error {
		id, _ := at.n.eng.Ident()
		if got := id.TallyOf(of.store()).Count; got <= since {
			return fmt.Errorf("%s remembers tally %d of %s", at.name, got, of.name)
		}
		return nil
	})
}

func tallyOf(p *proc) uint64 {
	id, _ := p.n.eng.Ident()
	return id.TallyOf(id.Store).Count
}

func TestCopiedDataDirectoryIsFenced(t *testing.T) { eachBirth(t, copiedDirectory) }

// copiedDirectory starts a copy beside its original, which must not notice, and again when the original has gone on and is
// down.
func copiedDirectory(t *testing.T, ps []*proc) {
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 10, 2)
	tallied(t, ps[0], ps[2], 0)
	copied := newProc(t, "copy")
	copied.SetDisk(ps[2].Disk().CrashClone(100, 1))
	before := refused(t, copied, "")
	if !ps[2].Running() {
		t.Fatalf("the original ended: %v", ps[2].Wait())
	}
	l.put(t, ps[2], 10, 2)
	for _, p := range ps[:2] {
		tallied(t, p, ps[2], before.TallyOf(before.Store).Count)
	}
	if err := ps[2].term(); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if after := refused(t, copied, "old copy"); after.Incarnation != before.Incarnation {
			t.Fatalf("a refused start raised the incarnation from %d to %d", before.Incarnation, after.Incarnation)
		}
	}
	ps[2].start()
	settled(t, ps[2], 2)
	l.check(t, ps[2])
}

func TestOldCopyOfADataDirectoryIsFenced(t *testing.T) { eachBirth(t, oldDirectory) }

func oldDirectory(t *testing.T, ps []*proc) {
	if err := ps[2].term(); err != nil {
		t.Fatal(err)
	}
	old, had := ps[2].Disk().CrashClone(100, 1), tallyOf(ps[2])
	ps[2].start()
	settled(t, ps[2], 2)
	tallied(t, ps[0], ps[2], had) // an incarnation of less than a second may pass without this one node hearing of it
	if err := ps[2].term(); err != nil {
		t.Fatal(err)
	}
	latest := ps[2].Disk()
	ps[2].SetDisk(old)
	for range 3 {
		refused(t, ps[2], "old copy")
	}
	// Alone it starts, as a cluster may that starts as a whole, and as often as it likes. It is refused when others come.
	for _, p := range ps[:2] {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
	}
	for range 3 {
		awaitServing(t, ps[2].start())
		if err := ps[2].term(); err != nil {
			t.Fatal(err)
		}
	}
	ps[2].start()
	ps[0].start()
	awaitRefusal(t, ps[2], "old copy")
	ps[1].start()
	newLedger(startSeed(t)).put(t, ps[0], 10, 2)
	ps[2].SetDisk(latest)
	ps[2].start()
	settled(t, ps[2], 2)
}

// Two of three nodes come back from old copies and go on together. The third one has acknowledged writes that they lack.
func TestAMajorityOfOldCopiesDrivesOutNobody(t *testing.T) {
	inVirtualTime(t, testAMajorityOfOldCopiesDrivesOutNobody)
}

func testAMajorityOfOldCopiesDrivesOutNobody(t *testing.T) {
	ps := startSettled(t, 3, 1)
	copies, third := ps[:2], ps[2]
	for _, p := range copies {
		tallied(t, third, p, 0)
	}
	var old []*engine.FS
	var had []uint64
	for _, p := range copies {
		old, had = append(old, p.Disk().CrashClone(100, 1)), append(had, tallyOf(p))
	}
	newLedger(startSeed(t)).put(t, ps[0], 10, 1)
	for i, p := range copies {
		tallied(t, third, p, had[i])
	}
	thirdID := third.store()
	termAll(t, ps...)
	for i, p := range copies {
		p.SetDisk(old[i])
		p.start()
	}
	ofCopies := newLedger(startSeed(t))
	ofCopies.put(t, ps[0], 5, 1)
	awaitServing(t, third.start())
	for _, p := range copies {
		awaitRefusal(t, p, "old copy")
		refused(t, p, "old copy")
	}
	if !third.Running() {
		t.Fatalf("the node with the newer data has ended: %v", third.Wait())
	}

	// The operator chooses the copies, as the runbook says.
	termAll(t, third)
	for _, p := range copies {
		p.start()
	}
	eventually(t, "removal", func(ctx context.Context) error {
		_, err := ps[0].admin().RemoveNode(ctx, &pb.RemoveNodeRequest{NodeId: uint64(thirdID), Dead: true})
		return err
	})
	eventually(t, "fences", func(context.Context) error {
		if slices.ContainsFunc(copies, func(p *proc) bool { return !p.member().addresses.IsFenced(thirdID) }) {
			return errors.New("a node has not heard of the removal")
		}
		return nil
	})
	refused(t, third, "removed")
	ofCopies.check(t, ps[0])
}

// A cluster is cloned for a drill. One of the clones then finds the original nodes, and each side has lost what the other remembers.
func TestANodeOfAClonedClusterDrivesOutNobody(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 1)
		termAll(t, ps...)
		var original []*engine.FS
		var had []uint64
		for _, p := range ps {
			original, had = append(original, p.Disk().CrashClone(100, 1)), append(had, tallyOf(p))
		}
		run := func() {
			for _, p := range ps {
				p.start()
			}
			settled(t, ps[0], 1)
			for i, p := range ps {
				for _, witness := range ps {
					tallied(t, witness, p, had[i])
				}
			}
		}
		run()
		termAll(t, ps...)
		clone := newProc(t, "clone")
		clone.SetDisk(ps[0].Disk())
		for i, p := range ps {
			p.SetDisk(original[i])
		}
		run()
		refused(t, clone, "another history")
		for _, p := range ps {
			newLedger(startSeed(t)).put(t, p, 1, 1)
		}
	})
}

// The node shares no shard with the other any more, so no Raft message leads to a comparison.
func TestAnOldCopyOfAnEmptiedFirstNodeExits(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		first, second := startSettled(t, 1, 1)[0], newProc(t, "second")
		old, had := first.Disk().CrashClone(100, 1), tallyOf(first)
		second.join = []string{first.Addr()}
		second.start().ready()
		for _, id := range allShards(1) {
			first.add(id, second.store())
		}
		tallied(t, second, first, had)
		for _, id := range allShards(1) {
			first.change(id, hasRole(first.store(), base.RoleLearner), shard.ReplicaChange{Op: shard.Demote, Store: first.store()})
			second.change(id, gone(first.store()), shard.ReplicaChange{Op: shard.Remove, Store: first.store()})
		}
		termAll(t, first)
		time.Sleep(3 * cluster.IdleTimeout) // until the second node has closed its Raft streams
		first.SetDisk(old)
		awaitRefusal(t, first.start(), "old copy")
	})
}

func TestACloneOfALoneNodeExits(t *testing.T) {
	t.Parallel()
	for _, atRest := range []bool{false, true} {
		runInVirtualTime(t, fmt.Sprint("at rest ", atRest), func(t *testing.T) {
			original, l := startSettled(t, 1, 1)[0], newLedger(startSeed(t))
			l.put(t, original, 5, 1)
			if atRest {
				termAll(t, original)
			}
			clone := newProc(t, "clone")
			clone.SetDisk(original.Disk().CrashClone(100, 1))
			clone.join = []string{original.Addr()}
			if atRest {
				awaitServing(t, original.start())
			}
			refused(t, clone, "Nothing here was changed")

			// While the original is down, nothing tells the clone what it is.
			termAll(t, original)
			awaitServing(t, clone.start())
			original.start()
			awaitRefusal(t, clone, "has already served")
			l.check(t, original)
		})
	}
}

// One list of --join serves all machines, so the original also asks the clone.
func TestAnOlderCloneThatServesYieldsToItsOriginal(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		original, clone, l := startSettled(t, 1, 1)[0], newProc(t, "clone"), newLedger(startSeed(t))
		tallied(t, original, original, 0)
		clone.SetDisk(original.Disk().CrashClone(100, 1))
		had := tallyOf(original)
		l.put(t, original, 5, 1)
		tallied(t, original, original, had)
		termAll(t, original)
		awaitServing(t, clone.start())
		original.join = []string{clone.Addr()}
		original.start()
		awaitRefusal(t, clone, "another process runs as n1")
		l.check(t, original)
	})
}

func TestANodeIsNoCloneOfItself(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, l := startSettled(t, 1, 1)[0], newLedger(startSeed(t))
		termAll(t, p)
		p.join, p.tune = []string{p.Addr()}, func(c *Config) { c.Advertise = "other-name:7400" }
		l.put(t, p.start(), 5, 1)
		l.check(t, p)
	})
}

// No pings show that the original runs, because it has no replicas.
func TestACloneOfANodeThatSharesNoShardExits(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := growProcs(t, 2, 1)
		clone := newProc(t, "clone")
		clone.SetDisk(ps[1].Disk().CrashClone(100, 1))
		refused(t, clone, "another process runs as n2")
	})
}

// The copy is from the time when the cluster had one node, so it knows no witness, and is a quorum by itself.
func TestACopyFromBeforeTheClusterGrewExits(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		first, second, l := startSettled(t, 1, 1)[0], newProc(t, "second"), newLedger(startSeed(t))
		old, had := first.Disk().CrashClone(100, 1), tallyOf(first)
		second.join = []string{first.Addr()}
		second.start().ready()
		first.add(2, second.store())
		l.put(t, first, 5, 1)
		tallied(t, second, first, had)
		termAll(t, first, second)
		latest := first.Disk()

		// The second node returns to a copy that serves. The copy then remembers whom to ask.
		first.SetDisk(old.CrashClone(100, 1))
		awaitServing(t, first.start())
		awaitServing(t, second.start())
		awaitRefusal(t, first, "old copy")
		refused(t, first, "old copy")

		first.SetDisk(old.CrashClone(100, 1))
		first.join = []string{second.Addr()}
		before := refused(t, first, "old copy")
		if len(before.Peers) > 0 {
			t.Errorf("the refused copy has recorded %v", before.Peers)
		}

		first.SetDisk(latest)
		l.check(t, first.start())
		l.check(t, second)
	})
}

// A replica that has more than its leader stops, and waits for a person: health says so, the node serves on.
func TestAReplicaKeptAsideWaitsForAPerson(t *testing.T) {
	inVirtualTime(t, testAReplicaKeptAsideWaitsForAPerson)
}

func testAReplicaKeptAsideWaitsForAPerson(t *testing.T) {
	ps := startSettled(t, 3, 1)
	newLedger(startSeed(t)).put(t, ps[0], 5, 1)
	const id = base.ShardID(2)
	m := ps[2].member()
	var lacking *engine.SnapshotMeta
	eventually(t, "the writes are applied", func(context.Context) error {
		st, ok := m.store.Status(id)
		if !ok || st.Stats.PutOps == 0 {
			return fmt.Errorf("status %+v", st)
		}
		lacking = &engine.SnapshotMeta{
			Shard: id, To: st.Replica, ToStore: m.self, FromStore: ps[0].store(), RaftTerm: st.Term + 1, Desc: st.Desc,
			Applied: engine.AppliedState{Index: st.Applied + 1000, Term: st.Term + 1, Conf: st.Conf},
		}
		return nil
	})
	if err := m.store.AcceptSnapshot(lacking); err == nil {
		t.Fatal("a snapshot that lacks applied writes was accepted")
	}
	h, err := ps[2].admin().Health(testContext(t), &pb.HealthRequest{})
	if err != nil || h.Ok || !strings.Contains(fmt.Sprint(h.Checks), base.KeptAside) {
		t.Errorf("health: %v %v", h, err)
	}
	d, err := ps[0].admin().DescribeShard(testContext(t), &pb.DescribeShardRequest{ShardId: uint64(id)})
	if err != nil || !slices.ContainsFunc(d.Replicas, (*pb.ReplicaStatus).GetKeptAside) {
		t.Errorf("no replica has the flag: %v %v", d, err)
	}
	eventually(t, "readiness", func(context.Context) error { return m.n.checks.Ready() })
	ps[0].change(id, hasRole(m.self, base.RoleLearner), shard.ReplicaChange{Op: shard.Demote, Store: m.self})
	ps[0].change(id, gone(m.self), shard.ReplicaChange{Op: shard.Remove, Store: m.self})
	ps[2].ready() // the replica is gone, with its data
}
