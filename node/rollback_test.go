package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/shard"
)

// refused starts a node that must end by itself, as a copy, with nothing changed: what it has on disk is returned.
func refused(t *testing.T, p *proc, says string) engine.Ident {
	t.Helper()
	p.start()
	select {
	case <-p.Done():
	case <-testContext(t).Done():
		t.Fatalf("%s goes on", p.name)
	}
	p.conn.Close()
	if engine.ExitCode(p.Wait()) != engine.ExitOtherStore || !strings.Contains(p.Wait().Error(), says) {
		t.Fatalf("%s ended with %v (exit code %d), want 12 and %q", p.name, p.Wait(), engine.ExitCode(p.Wait()), says)
	}
	id, _ := p.n.eng.Ident()
	return id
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
	tallied(t, ps[0], ps[2], had) // a life of less than a second may pass without this one node hearing of it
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
		ps[2].start()
		eventually(t, "start", func(context.Context) error {
			if ps[2].n.member.Load() == nil {
				return errors.New("starting")
			}
			return nil
		})
		if err := ps[2].term(); err != nil {
			t.Fatal(err)
		}
	}
	ps[2].start()
	ps[0].start()
	select {
	case <-ps[2].Done():
	case <-testContext(t).Done():
		t.Fatal("it goes on beside a node that remembers more")
	}
	if engine.ExitCode(ps[2].Wait()) != engine.ExitOtherStore {
		t.Errorf("ended with %v", ps[2].Wait())
	}
	ps[1].start()
	newLedger(startSeed(t)).put(t, ps[0], 10, 2)
	ps[2].SetDisk(latest)
	ps[2].start()
	settled(t, ps[2], 2)
}

// Two of three nodes come back from old copies and go on together. The third one has acknowledged writes that they lack.
func TestANodeKeepsAwayFromAnOldCopy(t *testing.T) { inVirtualTime(t, testANodeKeepsAwayFromAnOldCopy) }

func testANodeKeepsAwayFromAnOldCopy(t *testing.T) {
	ps := startSettled(t, 3, 1)
	l := newLedger(startSeed(t))
	l.put(t, ps[0], 10, 1)
	for _, p := range ps[:2] {
		tallied(t, ps[2], p, 0)
	}
	var old []*engine.FS
	var had []uint64
	for _, p := range ps[:2] {
		old, had = append(old, p.Disk().CrashClone(100, 1)), append(had, tallyOf(p))
	}
	l.put(t, ps[0], 10, 1)
	for i, p := range ps[:2] {
		tallied(t, ps[2], p, had[i])
	}
	for _, p := range ps {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
	}
	for i, p := range ps[:2] {
		p.SetDisk(old[i])
		p.start()
	}
	newLedger(startSeed(t)).put(t, ps[0], 5, 1)
	for range 2 {
		refused(t, ps[2], "older copy")
	}
	eventually(t, "health says so, where the node has asked before it ended", func(ctx context.Context) error {
		var said []string
		for _, p := range ps[:2] {
			h, err := p.admin().Health(ctx, &pb.HealthRequest{})
			if err == nil && !h.Ok && strings.Contains(fmt.Sprint(h.Checks), "has seen newer state") {
				return nil
			}
			said = append(said, fmt.Sprint(h, err))
		}
		return errors.New(strings.Join(said, "; "))
	})
	for _, p := range ps[:2] {
		eventually(t, "readiness", func(context.Context) error { return p.n.checks.Ready() })
	}
	// The first way out that the message names: its writes are whole, and the copies are refused.
	for _, p := range ps[:2] {
		if err := p.term(); err != nil {
			t.Fatal(err)
		}
	}
	ps[2].start()
	eventually(t, "start", func(context.Context) error {
		if ps[2].n.member.Load() == nil {
			return errors.New("starting")
		}
		return nil
	})
	for _, p := range ps[:2] {
		refused(t, p, "old copy")
	}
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
