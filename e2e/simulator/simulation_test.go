package simulator

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/workload"
)

const (
	rounds  = 4
	clients = 3
	// fillBytes of large values go under each prefix of the registers, so that there are tables, flushes and larger snapshots.
	fillBytes = 128 << 10
	// liveBytes bounds the size of all rows.
	liveBytes = (registerPrefixes-1)*fillBytes + missedBytes + 256<<10
)

// result is what one simulation has covered.
type result struct {
	ClusterTime time.Duration
	StormTime   time.Duration  // the part of ClusterTime with faults
	Faults      map[string]int // that have taken place
	Operations  map[string]int // that have succeeded
	Commits     map[string]int // by path
}

// simulation is one cluster from its first start to its last stop.
type simulation struct {
	*cluster
	dice         dice
	rhythm       *rhythm
	db, bare     *client.DB // with and without sessions
	registers    *workload.Registers
	transactions *workload.Transactions
	transfers    *workload.TransferLedger
	requestIDs   *workload.RequestIDs
	keyspace     *keyspace // nil if the seed has none
	archive      *archive  // nil if the seed has none
	result       result
}

// simulate runs a seed. It must be called in virtual time.
func simulate(t *testing.T, seed int64, nodeLog *slog.Logger) result {
	if seed < 0 {
		return simulateMishaps(t, seed, nodeLog)
	}
	if isFleet(seed) {
		return simulateFleet(t, seed, nodeLog)
	}
	if isCopies(seed) {
		return simulateCopies(t, seed, nodeLog)
	}
	if isClocks(seed) {
		return simulateClocks(t, seed, nodeLog)
	}
	if isSkews(seed) {
		return simulateSkews(t, seed, nodeLog)
	}
	began, d, tl := time.Now(), newDice(uint64(seed)), &timeline{T: t}
	scenario := newScenario(d)
	scenario.chooseReaders(seed)
	if isLarge(seed) {
		scenario.enlarge(d)
	}
	if encryptsStores(seed) {
		scenario.keySeed = uint64(seed)
	}
	if hasKeyspace(seed) {
		scenario.addKeyspaces()
	}
	tl.Logf("seed %d\n%s", seed, scenario)
	s, backups := &simulation{dice: d}, newBackupStorage(t, seed)
	if hasArchive(seed) {
		s.archive = newArchive(seed, scenario, backups.s3)
		backups.access, nodeLog = backup.WithS3Transport(backups.access, s.archive), slog.New(imageWatcher{nodeLog.Handler(), s.archive})
	}
	s.cluster, s.rhythm = startCluster(t, seed, scenario, tl, nodeLog, backups), newRhythm(d.fork(), scenario.workloads)
	s.result.Faults = map[string]int{}
	s.repair()

	stopTransfers := s.startWorkloads()
	s.requestIDs = &workload.RequestIDs{Ports: s.ports(), Pace: s.rhythm.wait, Seed: uint64(seed)}
	if scenario.keyspace {
		s.keyspace = s.startKeyspace(seed)
	}
	finishArchive := s.startArchive()
	for round := 1; round <= rounds; round++ {
		s.runRound(round)
	}
	finishArchive()
	stopTransfers()
	s.transfers.Check(tl, s.db, "", s.transfers.Counts(), s.transfers.Counts())
	s.transactions.Report()
	s.transactions.CloseSnapshots()
	if scenario.keyspace {
		s.finishKeyspace()
	}
	s.checkNoEventAppearsTwice()
	s.checkExpiredRowsAreSwept()
	s.checkBaseline(liveBytes)
	tl.Logf("the nodes are back at their baseline")
	s.checkALostAppendIsRepeated()
	s.checkALatePrepareIsRejected()
	s.checkSpaceReturns()
	s.checkADamagedValueIsRepaired(s.dice.oneIn(2))
	s.checkStores()

	s.result.ClusterTime, s.result.Operations = time.Since(began), s.transactions.Succeeded()
	s.result.Commits = s.commits.counts()
	s.result.Operations["registers: write"] = s.registers.Counts().Acked
	maps.Copy(s.result.Operations, s.requestIDs.Succeeded())
	for _, n := range s.transfers.Counts() {
		s.result.Operations["transfers: batch"] += int(n)
	}
	if scenario.keyspace {
		maps.Copy(s.result.Operations, s.keyspace.Succeeded())
		maps.Copy(s.result.Operations, s.keyspace.limited.Succeeded())
		maps.Copy(s.result.Operations, s.keyspace.locks.Succeeded())
		maps.Copy(s.result.Operations, s.keyspace.tenants.Succeeded())
		maps.Copy(s.result.Operations, s.keyspace.wide.Succeeded())
		if scenario.nodes > 1 {
			s.result.Operations["keyspace: takeover between two sequencers"] = int(s.keyspace.takeovers.Load())
		}
	}
	if s.archive != nil {
		maps.Copy(s.result.Operations, s.archive.counts())
	}
	return s.result
}

func (s *simulation) startWorkloads() (stopTransfers func()) {
	s.db = s.openClient("client1")
	second := s.openClient("client2")
	s.bare = s.openClient("client3", client.WithoutSessions())

	s.registers = workload.NewRegisters(s.timeline, s.db, registerPrefixes, 2)
	s.registers.DBs, s.registers.Pace = []*client.DB{s.db, second, s.bare}, s.rhythm.wait
	s.registers.Keys, s.registers.Seed, s.registers.LowPriority = 2, s.dice.Uint64(), true

	s.transactions = workload.NewTransactions(s.timeline, second, s.bare, s.dice.Uint64())
	s.transactions.Pace, s.transactions.ClockError = s.rhythm.wait, s.scenario.clockError
	s.transactions.Versioned, s.transactions.Stamped, s.lastLogKey = true, true, s.transactions.LastLogKey
	s.transactions.Locking = true
	s.transactions.Ports = new(s.ports())
	s.transactions.NoWatches, s.transactions.NoFollowerReads = !s.scenario.watches, !s.scenario.followerReads
	s.registers.NoFollowerReads = !s.scenario.followerReads

	for prefix := range registerPrefixes {
		workload.Fill(s.timeline, s.db, prefix, fillBytes)
	}
	s.transfers = &workload.TransferLedger{Shards: transferShards(), Pace: s.rhythm.wait}
	defer every(s.dice.fork(), time.Second, s.rhythm.pulseAll)()
	return s.transfers.Start(s.timeline, s.db, 0)
}

// ports returns the nodes' ports as the host of a client reaches them, so the faults of the network strike those calls too.
func (c *cluster) ports() workload.Ports {
	return workload.Ports{GRPC: c.addrs, HTTP: c.httpAddrs, Dial: c.network.hostsExcept(hostsOf(c.all()))[0].Dial}
}

// runRound runs a storm under load, and then checks progress and safety.
func (s *simulation) runRound(round int) {
	s.timeline.Logf("---- round %d", round)
	stopRegisters, finishTransactions := s.registers.Run(round), s.transactions.Run(round)
	finishKeyspace, finishRequestIDs := s.keyspace.run(round), s.requestIDs.Run(s.timeline, round)
	finishStandby := s.runStandby(round)
	storm := &storm{
		cluster: s.cluster, round: round, rhythm: s.rhythm, registers: s.registers, transfers: s.transfers, keyspace: s.keyspace, archive: s.archive,
	}
	began := time.Now()
	storm.begin()
	stopAudit := s.auditHealth(storm)
	storm.run(s.dice.fork())
	stopAudit()
	ended := time.Now()
	s.result.StormTime += ended.Sub(began)
	for name, n := range storm.happened {
		s.result.Faults[name] += n
	}
	s.must("storm", nil)
	s.timeline.Logf("all faults have ended")

	s.openAdmin()
	if !slices.ContainsFunc(s.all(), func(m *member) bool { return m.damaged }) {
		s.checkEveryKeyIsServed(s.db)
		s.checkAPointIsMade()
	} else {
		time.Sleep(scrubbedWithin) // or damage may come to light after the operator has left
	}
	s.repair()
	s.checkReplicasAreEqual()
	s.repair()
	s.checkEveryKeyIsServed(s.db)
	s.timeline.Logf("the cluster is healthy, and its replicas are equal")
	s.destroyOldKeys()
	if s.keyspace != nil {
		s.runTrialOf(round)
	}

	s.tryVerdicts(round)

	stopPulses := every(s.dice.fork(), 2*time.Second, s.rhythm.pulseAll)
	defer stopPulses()
	transferred := s.transfers.Counts()
	s.transactions.AfterFault("the storm", ended)
	s.await("every teller goes on", time.Minute, func(context.Context) error {
		for teller, n := range s.transfers.Counts() {
			if n == transferred[teller] {
				return fmt.Errorf("teller %d stays at transfer %d", teller, n)
			}
		}
		return nil
	})
	stopPulses()
	stopRegisters()
	finishTransactions()
	finishKeyspace()
	finishRequestIDs()
	s.timeline.Logf("%d operations on registers were checked", s.registers.Judge(round))
	workload.CheckFill(s.timeline, s.db, round%registerPrefixes, fillBytes)
	workload.Fill(s.timeline, s.db, round%registerPrefixes, fillBytes)
	if restored := storm.restored; restored != nil {
		s.transfers.Check(s.timeline, s.db, restored.prefix, restored.before, restored.after)
		s.await("the restored copy is deleted", servedWithin, func(ctx context.Context) error {
			return s.db.Prefix([]byte(restored.prefix)).DeleteAll(ctx)
		})
	}
	s.checkArchiveAtRest()
	finishStandby()
	s.must("round", nil)
}

// checkNoEventAppearsTwice counts events instead of following them, because wrong clocks may have changed their order.
func (s *simulation) checkNoEventAppearsTwice() {
	const limit = 1000
	var events []*pb.ClusterEvent
	s.await("the events are listed", servedWithin, func(ctx context.Context) error {
		events = nil
		for _, topic := range []string{"nodes", "cluster"} {
			list, err := admin.Read(ctx, s.admin, "list events", pb.AdminServiceClient.ListEvents, &pb.ListEventsRequest{Topic: topic, Limit: limit})
			if err != nil {
				return err
			}
			events = append(events, list.Events...)
		}
		return nil
	})
	if len(events) > limit/2 {
		return // the oldest events may be gone
	}
	s.timeline.Logf("%d events of nodes and of the cluster are checked", len(events))
	counts := map[string]int{}
	for _, e := range events {
		if node, _, ok := strings.Cut(e.Summary, " is up again"); ok {
			counts[node+" is down"]--
		} else if strings.HasSuffix(e.Summary, " is down") || strings.Contains(e.Summary, "meta leader") || strings.Contains(e.Summary, "joined") {
			counts[e.Summary]++
		}
	}
	for summary, n := range counts {
		if n < 0 || n > 1 {
			s.must("events", fmt.Errorf("the balance of %q is %d, but must be 0 or 1: %v", summary, n, events))
		}
	}
}

// checkExpiredRowsAreSwept moves all clocks past the TTLs that a wrong clock has set, and waits for the sweepers.
func (s *simulation) checkExpiredRowsAreSwept() {
	for _, m := range s.all() {
		m.Clock.SetOffset(s.scenario.clockError)
	}
	s.transactions.WaitSwept()
}
