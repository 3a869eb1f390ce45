package simulator

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// fleetFault is a fault of a fleet, or a mistake of its operator. When run returns, a node runs on every machine.
type fleetFault struct {
	name  string
	run   func(*fleet)
	alone bool // it comes during no chore
}

func fleetFaults() []fleetFault {
	return []fleetFault{
		{name: "low disks", run: (*fleet).lowDisks},
		{name: "all disks low", run: (*fleet).allDisksLow, alone: true},
		{name: "suspended machine", run: (*fleet).suspendMachine},
		{name: "loss of a zone", run: (*fleet).loseZone},
		{name: "loss of a machine", run: (*fleet).loseMachine},
		{name: "loss of a quorum", run: (*fleet).loseQuorum, alone: true},
		{name: "stop of the meta leader", run: (*fleet).stopMetaLeader, alone: true},
		{name: "late mount", run: (*fleet).mountLate},
		{name: "swapped volumes", run: (*fleet).swapVolumes},
		{name: "replaced volume", run: (*fleet).replaceVolume},
	}
}

// victims returns the nodes that no chore needs, in random order.
func (f *fleet) victims() []*member { return shuffled(f.dice, without(f.all(), []*member{f.inChore})) }

func (f *fleet) fillDisks(members []*member) (free func()) {
	f.timeline.Logf("the disks of %s are low", members)
	for _, m := range members {
		f.truth.begin(m.id.Load(), isLow)
		m.Disk().SetFree(lowBytes)
	}
	return func() {
		for _, m := range members {
			m.Disk().SetFree(freeBytes)
			f.truth.end(m.id.Load(), isLow)
		}
	}
}

// lowDisks strikes a whole zone, so that its replicas have no equally good place, and some nodes of another. A node with space may
// be slow meanwhile, and must lead all the same where it is the only one.
func (f *fleet) lowDisks() {
	zones := shuffled(f.dice, f.scenario.zones)
	second := f.inZone(zones[1])
	defer f.fillDisks(append(f.inZone(zones[0]), second[:f.dice.IntN(len(second)+1)]...))()
	if f.dice.oneIn(3) {
		m := pick(f.dice, f.inZone(zones[2])...)
		f.timeline.Logf("the disk of %s is slow", m)
		f.truth.begin(m.id.Load(), isSlow)
		m.Disk().DelayLogSyncs(80 * time.Millisecond)
		defer f.truth.end(m.id.Load(), isSlow)
		defer m.Disk().DelayLogSyncs(f.scenario.syncTime)
	}
	f.endure(30*time.Second, time.Minute)
	f.checkHealthFails()
}

// allDisksLow expects one new node to make all shards take puts again.
func (f *fleet) allDisksLow() {
	defer f.fillDisks(f.all())()
	time.Sleep(healthNotices)
	f.checkHealthFails()
	m := f.newMachine(pick(f.dice, f.scenario.zones...))
	f.boot(m)
	// A shard needs a moment to hand its leadership to a new voter, so the audit counts on the node only once all have one.
	f.truth.begin(m.id.Load(), isLow)
	f.await("the new node relieves all shards", placedWithin, func(context.Context) error { return putToAll(f.db, f.listShards(), putWithin) })
	f.truth.end(m.id.Load(), isLow)
	f.endure(noticedWithin, 2*noticedWithin)
}

func (f *fleet) suspendMachine() {
	m := f.victims()[0]
	pause := f.dice.between(2*time.Second, time.Minute)
	f.timeline.Logf("the clocks of %s leap by %s, as after a suspension", m, pause)
	m.Clock.Suspend(pause)
	m.Clock.SetOffset(0)
	f.endure(20*time.Second, 30*time.Second)
	f.await("no node counts as slow", servedWithin, f.health)
}

func (f *fleet) loseZone() {
	shards := f.listShards()
	lost := f.inZone(pick(f.dice, f.scenario.zones...))
	f.halt(lost...)
	time.Sleep(noticedWithin)
	f.must("the loss of one zone stops shards", putToAll(f.db, shards, failoverWithin))
	f.checkHealthFails()
	f.endure(10*time.Second, time.Minute)
	f.boot(lost...)
}

// loseMachine has all replicas of a node repaired at once, which keeps the best targets busy. A new machine comes before or after that.
func (f *fleet) loseMachine() {
	m := f.victims()[0]
	f.halt(m)
	f.forget(m)
	f.endure(10*time.Second, 20*time.Second)
	f.checkHealthFails()
	f.removeNode(m.id.Load(), true)
	if f.dice.oneIn(2) {
		f.awaitRepairOf(m.id.Load())
	}
	f.boot(f.newMachine(m.zone))
	f.awaitRepairOf(m.id.Load())
}

func (f *fleet) awaitRepairOf(id uint64) {
	f.awaitShards(fmt.Sprintf("the replicas of n%d are replaced", id), func(s *pb.ShardInfo) error {
		if hasReplicaOn(s, id) {
			return errors.New("it still has one there")
		}
		return nil
	})
}

// loseQuorum stops two voters of a shard. The other shards must serve, and a node that shares no shard with the two must become
// ready on a new volume.
func (f *fleet) loseQuorum() {
	f.setBalance(&pb.SetBalanceRequest{Pause: []string{"replicas"}})
	defer f.setBalance(&pb.SetBalanceRequest{Resume: []string{"replicas"}})
	f.awaitRest()
	shards := f.listShards()
	var pair []uint64
	for _, s := range shuffled(f.dice, shards[1:]) {
		pair = shuffled(f.dice, voterSets(s.GetReplicas())[0])[:2]
		if !hasReplicaOn(shards[0], pair[0]) || !hasReplicaOn(shards[0], pair[1]) {
			break // the meta shard keeps its quorum
		}
	}
	lost := f.where(func(m *member) bool { return slices.Contains(pair, m.id.Load()) })
	f.halt(lost...)
	f.endure(10*time.Second, 20*time.Second)
	f.checkHealthFails()
	strangers := f.where(func(m *member) bool {
		return !slices.ContainsFunc(shards, func(s *pb.ShardInfo) bool {
			return hasReplicaOn(s, m.id.Load()) && (hasReplicaOn(s, pair[0]) || hasReplicaOn(s, pair[1]))
		})
	})
	if len(strangers) > 0 {
		m := pick(f.dice, strangers...)
		f.mount(m, engine.NewMemFS())
		f.awaitReady(m)
		f.result.Faults["fleet: new volume beside a lost quorum"]++
	}
	f.boot(lost...)
}

// stopMetaLeader writes ascending keys, which stop at twice the split size unless the new meta leader splits the last shard.
func (f *fleet) stopMetaLeader() {
	const (
		prefix     = "z"
		perSecond  = fleetSplitBytes / 12
		stallLimit = 15 * time.Second
	)
	write := func(seconds int) {
		for range seconds {
			f.await("ascending writes go on", stallLimit, func(context.Context) error { return f.rows.put(f.db, prefix, perSecond, putWithin) })
			time.Sleep(time.Second)
		}
	}
	write(8)
	var leader []*member
	f.await("the meta shard has a leader", servedWithin, func(ctx context.Context) error {
		st, err := f.admin.ClusterStatus(ctx)
		leader = f.where(func(m *member) bool { return m.id.Load() == st.GetMetaLeader() })
		return err
	})
	f.halt(leader...)
	write(35)
	f.boot(leader...)
	f.checkRows()
	f.rows.forget(prefix)
	f.await("the ascending keys are deleted", servedWithin, func(ctx context.Context) error { return f.db.Prefix([]byte(prefix)).DeleteAll(ctx) })
}

// mount restarts a machine with another volume, and returns the one that it had.
func (f *fleet) mount(m *member, volume *engine.FS) (former *engine.FS) {
	f.halt(m)
	former = m.Disk()
	f.timeline.Logf("%s gets another volume", m.Machine)
	m.SetDisk(volume)
	f.boot(m)
	return former
}

func (f *fleet) checkID(m *member, want uint64) {
	if m.id.Load() != want {
		f.must("identity", fmt.Errorf("the volume of n%d runs as %s", want, m))
	}
}

// mountLate boots a machine on its empty mount point. The volume comes during the repair, or after it.
func (f *fleet) mountLate() {
	m := f.victims()[0]
	id := m.id.Load()
	volume := f.mount(m, engine.NewMemFS())
	if f.dice.oneIn(3) {
		time.Sleep(f.dice.between(time.Second, 10*time.Second))
	} else {
		f.awaitRepairOf(id)
		f.endure(10*time.Second, 30*time.Second)
	}
	f.mount(m, volume)
	f.checkID(m, id)
}

// swapVolumes gives two nodes each other's address, name and zone.
func (f *fleet) swapVolumes() {
	pair := f.victims()[:2]
	a, b := pair[0], pair[1]
	idOfA, idOfB := a.id.Load(), b.id.Load()
	f.halt(a, b)
	f.timeline.Logf("%s and %s swap their volumes", a.Machine, b.Machine)
	volume := a.Disk()
	a.SetDisk(b.Disk())
	b.SetDisk(volume)
	f.boot(a)
	f.endure(10*time.Second, 40*time.Second)
	f.boot(b)
	f.checkID(a, idOfB)
	f.checkID(b, idOfA)
}

// replaceVolume gives a machine an empty volume for good. The operator then removes the old node, or its volume turns up elsewhere.
func (f *fleet) replaceVolume() {
	m := f.victims()[0]
	id := m.id.Load()
	volume := f.mount(m, engine.NewMemFS())
	f.awaitReady(m)
	f.awaitRepairOf(id)
	f.endure(10*time.Second, time.Minute)
	if len(f.all()) == maxFleet || f.dice.oneIn(3) {
		f.removeNode(id, true)
		return
	}
	other := f.newMachine(pick(f.dice, f.scenario.zones...))
	f.timeline.Logf("the volume of n%d turns up in %s, in zone %s", id, other, other.zone)
	other.SetDisk(volume)
	f.boot(other)
	f.checkID(other, id)
}

// Hazard: the old address swallows each attempt to connect, and all that an open stream sends, so the client never uses the new one.
func TestAClientFindsAVolumeThatHasLeftADeadMachine(t *testing.T) {
	for name, ledBefore := range map[string]bool{"it followed": false, "it led": true} {
		t.Run(name, func(t *testing.T) { runReplayably(t, func(t *testing.T) { findMovedVolume(t, ledBefore) }) })
	}
}

func findMovedVolume(t *testing.T, ledBefore bool) {
	c := startPlainCluster(t, 3)
	db := c.openProbe()
	defer db.Close()
	shards, err := c.shards(t.Context())
	c.must("list the shards", err)
	dead := c.all()[2]
	lead := func() {
		c.await("the node leads a shard", servedWithin, func(ctx context.Context) error {
			_, err := c.admin.TransferLeader(ctx, shards[1].GetShardId(), dead.id.Load())
			return err
		})
	}
	if ledBefore {
		lead()
	}
	c.must("put", putToAll(db, shards, putWithin))
	dead.Host.Unplug()
	c.ended(dead, dead.Crash(0, 0))
	other := c.addMember()
	other.SetDisk(dead.Disk())
	c.restart(other)
	lead()
	c.must("put", putToAll(db, shards, failoverWithin))
}

// Hazard: a shard has one job at a time, so it fills up and rejects writes while a move for balance waits for its copy.
func TestAMoveGivesWayToTheSplitOfAGrowingShard(t *testing.T) {
	runReplayably(t, func(t *testing.T) {
		s := newFleetScenario(newDice(1), true)
		s.nodes = 3
		s.copyTime = 20 * time.Second
		c := startCluster(t, 1, s, &timeline{T: t}, slog.New(slog.DiscardHandler), backupStorage{})
		c.repair()
		db := c.openProbe()
		defer db.Close()
		var rows ackedRows
		shards, err := c.shards(t.Context())
		c.must("list the shards", err)
		prefixes := map[uint64]string{}
		for _, s := range shards[1:] {
			prefixes[s.GetShardId()] = string(s.GetStart()[len(base.UserStart()):])
			c.must("put", rows.put(db, prefixes[s.GetShardId()], fleetShardBytes, putWithin))
		}
		c.restart(c.addMember())
		var move *pb.Job
		c.await("a shard moves", servedWithin, func(ctx context.Context) error {
			jobs, err := c.admin.ListJobs(ctx, true, 0)
			if len(jobs) == 0 {
				return errors.Join(errors.New("no job runs"), err)
			}
			move = jobs[0]
			return nil
		})
		for range 20 {
			c.must("put", rows.put(db, prefixes[move.GetSpec().GetShardId()], fleetSplitBytes/8, putWithin))
			time.Sleep(time.Second)
		}
		if job, err := c.admin.GetJob(t.Context(), move.GetJobId()); job.GetState() != admin.JobCancelled {
			t.Errorf("the move is not cancelled: %v, %v", job, err)
		}
	})
}
