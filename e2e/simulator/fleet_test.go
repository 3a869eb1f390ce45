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
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node"
)

const (
	// smallFleetSeed is the first seed of a fleet. Its fleet is small and meets only some episodes, because every go test runs it.
	smallFleetSeed = 1003
	fleetSeedStep  = 10

	minFleet, maxFleet = 6, 12

	// Shards are tiny, so that a copy takes little CPU time.
	fleetShardBytes = 16 << 10
	fleetSplitBytes = 512 << 10

	// placedWithin is how long the cluster may take to move all replicas that have to move.
	placedWithin = 8 * time.Minute
)

func isFleet(seed int64) bool {
	return seed >= smallFleetSeed && (seed-smallFleetSeed)%fleetSeedStep == 0
}

// fleet is a simulation of placement: six to twelve nodes in zones, under a light load.
//
// In a storm, some fault excuses almost any failed put or failed check. A fleet therefore goes through episodes, one after the other.
// An episode is a chore of the operator, a fault, or a fault in the middle of a chore. Episodes run on the goroutine of the test, and
// record in the truth what they do to the nodes. The audits run all the time, and compare the cluster's behaviour with that record.
type fleet struct {
	*cluster
	dice   dice
	truth  *truth
	spread *spreadAudit
	rows   ackedRows
	db     *client.DB
	result result

	leaderRule string  // the part of the placement rules that is always in force
	inChore    *member // the node that the running chore is about, or nil; its volume stays where it is
}

// episode names a row of fleetChores, a row of fleetFaults, or one of each.
type episode struct{ chore, fault string }

func newFleetScenario(d dice, small bool) *scenario {
	s := &scenario{
		nodes:      pick(d, 6, 6, 6, 6, 7, 7, 8, 9, 11), // the cost grows faster than the size
		zones:      []string{"a", "b", "c", "d"}[:pick(d, 3, 3, 4)],
		zoneLabel:  pick(d, "zone", "zone", "region"),
		capacities: shuffled(d, []uint64{2 * freeBytes, 2 * freeBytes, 2 * freeBytes, 3 * freeBytes, pick[uint64](d, 2, 4, 8) * freeBytes}),
		latency:    pick(d, 0, time.Millisecond),
		syncTime:   time.Millisecond,
		copyTime:   pick[time.Duration](d, 2, 3, 5) * time.Second,
		settings: node.Settings{
			Workers: 1, ApplyWorkers: 1,
			MemTableBytes: 256 << 10, CacheBytes: 4 << 20, EntryCacheBytes: 1 << 20, RowCacheBytes: -1, ReserveBytes: -1,
			SplitBytes: fleetSplitBytes, MergeBytes: fleetSplitBytes / 4, MergeAge: time.Minute,
			DownAfter: pick(d, 0, 30*time.Second),
		},
	}
	if small {
		s.nodes = minFleet
		s.zones = s.zones[:3]
		s.zoneLabel = "zone"
	}
	for i := range 3 * s.nodes {
		s.splits = append(s.splits, fmt.Appendf(nil, "k%02d", i))
	}
	return s
}

// drawEpisodes returns each chore alone, and each fault either alone or during a chore.
func drawEpisodes(d dice) (episodes []episode) {
	chores := fleetChores()
	for _, c := range chores {
		episodes = append(episodes, episode{chore: c.name})
	}
	chores = slices.DeleteFunc(chores, func(c chore) bool { return c.alone })
	for _, f := range fleetFaults() {
		e := episode{fault: f.name}
		if !f.alone && d.oneIn(2) {
			e.chore = pick(d, chores...).name
		}
		episodes = append(episodes, e)
	}
	return shuffled(d, episodes)
}

func smallFleetEpisodes() []episode {
	return []episode{
		{fault: "low disks"},
		{fault: "stop of the meta leader"},
		{chore: "merges by hand", fault: "loss of a zone"},
		{fault: "late mount"},
		{fault: "loss of a machine"},
		{chore: "scale-out"},
		{chore: "scale-in"},
	}
}

// simulateFleet runs a seed. It must be called in virtual time.
func simulateFleet(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	began := time.Now()
	f := startFleet(t, seed, nodeLog)
	episodes := drawEpisodes(f.dice)
	if seed == smallFleetSeed {
		episodes = smallFleetEpisodes()
	}
	stopAudits := f.startAudits()
	defer stopAudits()
	for _, e := range episodes {
		if len(f.all()) == maxFleet { // an episode may add a node
			f.run(episode{chore: "scale-in"})
		}
		f.run(e)
		if seed != smallFleetSeed && f.dice.oneIn(3) { // timers that the episode has started run out
			time.Sleep(f.dice.between(time.Minute, 3*time.Minute))
		}
	}
	f.awaitRest()
	stopAudits()
	f.checkRows()
	f.checkReplicasAreEqual()
	f.checkStores()
	f.result.Operations["fleet: change of voters"] = f.spread.count()
	if f.spread.count() == 0 {
		f.must("audit of the spread", errors.New("the nodes' log has shown no change of voters: adapt spreadAudit to its messages"))
	}
	f.result.ClusterTime = time.Since(began)
	return f.result
}

func startFleet(t *testing.T, seed int64, nodeLog *slog.Logger) *fleet {
	tl := &timeline{T: t}
	f := &fleet{dice: newDice(uint64(seed)), truth: newTruth(), result: result{Faults: map[string]int{}, Operations: map[string]int{}}}
	s := newFleetScenario(f.dice, seed == smallFleetSeed)
	tl.Logf("seed %d: a fleet of %d nodes in the %ss %s, latency %s, copies take %s, down-after %s (0s: default)",
		seed, s.nodes, s.zoneLabel, s.zones, s.latency, s.copyTime, s.settings.DownAfter)
	f.spread = newSpreadAudit(f.truth, tl.Errorf)
	f.cluster = startCluster(t, seed, s, tl, slog.New(changeWatcher{nodeLog.Handler(), f.spread}), backupStorage{})
	for _, m := range f.all() {
		f.truth.started(m.id.Load(), m.zone)
	}
	f.repair()
	f.setBalance(&pb.SetBalanceRequest{Pause: []string{"merge"}, Limits: &pb.BalanceLimits{NodeSnapshots: pick[uint32](f.dice, 2, 4)}})
	f.db = f.openProbe()
	t.Cleanup(func() { f.db.Close() })
	for _, key := range s.splits {
		f.must("fill a shard", f.rows.put(f.db, string(key), fleetShardBytes, callTimeout))
	}
	if f.dice.oneIn(3) {
		f.leaderRule = fmt.Sprintf("leaders: {prefer: [%s=a]}", s.zoneLabel)
		f.applyRules("")
	}
	return f
}

// run begins and ends with a healthy cluster whose shards are spread over the zones.
func (f *fleet) run(e episode) {
	f.timeline.Logf("---- chore %q, fault %q", e.chore, e.fault)
	finishChore := func() {}
	if e.chore != "" {
		chores := fleetChores()
		finishChore = chores[slices.IndexFunc(chores, func(c chore) bool { return c.name == e.chore })].begin(f)
		f.result.Faults["fleet: "+e.chore]++
	}
	if e.fault != "" {
		time.Sleep(f.dice.between(500*time.Millisecond, 10*time.Second))
		faults := fleetFaults()
		f.suffer(faults[slices.IndexFunc(faults, func(f fleetFault) bool { return f.name == e.fault })].run)
		f.result.Faults["fleet: "+e.fault]++
	}
	finishChore()
	f.inChore = nil
	f.awaitSpread()
	f.checkRows()
}

// suffer lets health fail from the beginning of a fault until the cluster has recovered from it.
func (f *fleet) suffer(fault func(*fleet)) {
	began := time.Now()
	f.truth.setFaultless(false)
	fault(f)
	f.timeline.Logf("the fault has ended")
	f.result.StormTime += time.Since(began)
	for _, m := range f.all() {
		f.awaitReady(m)
	}
	f.awaitSpread()
	f.await("the cluster becomes healthy", healthyWithin, f.health)
	f.timeline.Logf("the cluster is healthy")
	f.truth.setFaultless(true)
}

func (f *fleet) awaitReady(m *member) {
	f.await(m.String()+" becomes ready", placedWithin, func(ctx context.Context) error { return f.ready(ctx, m) })
}

// awaitShards waits until all shards pass a check.
func (f *fleet) awaitShards(what string, check func(*pb.ShardInfo) error) {
	f.await(what, placedWithin, func(ctx context.Context) error {
		shards, err := f.shards(ctx)
		for _, s := range shards {
			if err := check(s); err != nil {
				return fmt.Errorf("s%d: %w", s.GetShardId(), err)
			}
		}
		return err
	})
}

// awaitSpread relies on the episodes to leave a node in each zone.
func (f *fleet) awaitSpread() {
	f.awaitShards("every shard has its voters in at least three zones", func(s *pb.ShardInfo) error {
		for _, voters := range voterSets(s.GetReplicas()) {
			if !isComplete(base.ShardID(s.GetShardId()).String(), voters) || f.truth.zonesOf(voters) < fleetVoters {
				return fmt.Errorf("its voters are %s", f.truth.describe(voters))
			}
		}
		return nil
	})
}

// awaitRest waits until the placement driver has had nothing to do for some rounds.
func (f *fleet) awaitRest() {
	f.await("the placement driver comes to rest", placedWithin, func(ctx context.Context) error {
		st, err := f.admin.BalanceStatus(ctx)
		if err == nil && st.GetQuietMs() < 3000 {
			return fmt.Errorf("it is %s: %v", st.GetState(), st.GetRunning())
		}
		return errors.Join(err, f.jobsEnded(ctx))
	})
}

// listShards returns the shards in key order, the meta shard first.
func (f *fleet) listShards() (shards []*pb.ShardInfo) {
	f.await("the shards are listed", servedWithin, func(ctx context.Context) (err error) {
		shards, err = f.shards(ctx)
		return err
	})
	return shards
}

func (f *fleet) setBalance(req *pb.SetBalanceRequest) {
	f.await("the placement driver takes its settings", servedWithin, func(ctx context.Context) error {
		_, err := f.admin.SetBalance(ctx, req)
		return err
	})
}

// applyRules sets the default placement rule. setting is a line of YAML, or empty.
func (f *fleet) applyRules(setting string) {
	rules := fmt.Sprintf("defaults:\n  replicas: %d\n  %s\n  %s\n", fleetVoters, f.leaderRule, setting)
	f.timeline.Logf("the operator applies the rules\n%s", rules)
	f.await("the rules are accepted", servedWithin, func(ctx context.Context) error {
		_, err := f.admin.ApplyZones(ctx, rules, 0)
		return err
	})
}

func (f *fleet) where(matches func(*member) bool) []*member {
	return slices.DeleteFunc(f.all(), func(m *member) bool { return !matches(m) })
}

func (f *fleet) inZone(zone string) []*member {
	return f.where(func(m *member) bool { return m.zone == zone })
}

// newMachine adds a machine on which no node runs yet.
func (f *fleet) newMachine(zone string) *member {
	m := f.addMember()
	m.zone = zone
	return m
}

// boot starts nodes on whatever volumes their machines have, and waits until they serve.
func (f *fleet) boot(members ...*member) {
	for _, m := range members {
		m.Host.Plug()
		f.must("start "+m.Machine.String(), f.start(m))
	}
	for _, m := range members {
		f.await(m.Machine.String()+" serves", servedWithin, func(ctx context.Context) error { return f.learnID(ctx, m) })
		f.truth.started(m.id.Load(), m.zone)
	}
}

// halt ends nodes, all in the same way.
func (f *fleet) halt(members ...*member) {
	how := pick(f.dice, "is stopped", "is killed", "loses power")
	for _, m := range members {
		f.timeline.Logf("%s in zone %s %s", m, m.zone, how)
		f.truth.begin(m.id.Load(), isDown)
		switch how {
		case "is stopped":
			f.ended(m, m.Stop())
		case "is killed":
			f.ended(m, m.Crash(100, 0))
		default:
			m.Host.Unplug()
			f.crash(f.dice, m)
		}
	}
}

func (f *fleet) removeNode(id uint64, dead bool) {
	f.timeline.Logf("the operator removes n%d", id)
	f.truth.begin(id, isLeaving)
	f.await("the node can be removed", healthyWithin, func(ctx context.Context) error {
		_, err := f.admin.RemoveNode(ctx, id, dead)
		return err
	})
}
