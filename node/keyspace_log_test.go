package node

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
)

// The shards of startSplitEtcd, in key order. The current rows of the keys below "m" stay in the first shard of the cluster.
const (
	shardOfM = 101 + iota // has the current rows of the keys that begin with m
	shardOfN              // has the later current rows, and the leases
	shardOfVersions
	shardOfHead
)

// startSplitEtcd is startEtcd with a keyspace of five shards, which has a log.
func startSplitEtcd(t *testing.T, nodes int, tune func(*Config)) []*etcdProc {
	ps := startEtcd(t, nodes, tune)
	prefix := string(ps[0].keyspaceInfo().Prefix)
	splitAt(t, procsOfPorts(ps), []uint64{shardOfM, shardOfN, shardOfVersions, shardOfHead}, prefix+"cm", prefix+"cn", prefix+"v", prefix+"y")
	settled(t, ps[0].proc, 5)
	ps[0].awaitLog(true)
	return ps
}

func (p *proc) locateKeyspace() catalog.Location {
	p.t.Helper()
	return testutil.Result(p.member().keyspaces.Catalog().Locate(testContext(p.t), testKeyspace))(p.t)
}

func (p *proc) awaitLog(want bool) {
	p.t.Helper()
	eventually(p.t, "the log is opened or closed", func(context.Context) error {
		if end := p.locateKeyspace().Head.LogEnd; (end != 0) != want {
			return fmt.Errorf("it ends at %d", end)
		}
		return nil
	})
}

func (p *proc) awaitIndex() {
	p.t.Helper()
	k := p.locateKeyspace()
	for ctx := testContext(p.t); k.Head.LogEnd != 0; time.Sleep(10 * time.Millisecond) {
		found, err := k.Rows.Get(ctx, rows.Nearby, k.Rows.CheckpointKey())
		if err != nil {
			p.t.Fatal(err)
		}
		checkpoint, err := rows.DecodeCheckpoint(found[0])
		if err != nil {
			p.t.Fatal(err)
		}
		if checkpoint.Start >= k.Head.LogEnd {
			return
		}
	}
}

func (p *etcdProc) takeLeadership(shard uint64) {
	p.t.Helper()
	eventually(p.t, "the transfer", func(ctx context.Context) error {
		_, err := p.admin().TransferLeader(ctx, &pb.TransferLeaderRequest{ShardId: shard, ToNode: p.id(p.t)})
		return err
	})
}

func (p *etcdProc) wantValue(key, want string) {
	p.t.Helper()
	resp, err := p.Range(testContext(p.t), &etcdpb.RangeRequest{Key: []byte(key)})
	if err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != want {
		p.t.Errorf("%s reads %s as %v, %v, want %s", p.name, key, resp, err, want)
	}
}

func (p *proc) wantSoundKeyspace(name string, keys int64) {
	p.t.Helper()
	if got := p.checkKeyspace(name); got.ProblemCount > 0 || got.Keys != keys {
		p.t.Errorf("the check of %s finds %v, want %d keys", name, got, keys)
	}
}

// cutTo holds back what a node sends to another.
func (p *etcdProc) cutTo(other *etcdProc) {
	clusterOf(p.t).Net.ChangeLink(p.Host, other.Host, func(l *memnet.Link) { l.Cut = true })
}

func (p *proc) putInKeyspace(key string) {
	p.t.Helper()
	if _, err := p.member().keyspaces.Put(testContext(p.t), testKeyspace, &etcdpb.PutRequest{Key: []byte(key)}); err != nil {
		p.t.Fatal(err)
	}
}

func TestASplitKeyspaceWritesInOneRoundTripAndReadsInNone(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const rtt = 40 * time.Millisecond
		p, others := sequencerOf(startSplitEtcd(t, 3, nil))
		others[0].takeLeadership(shardOfM)
		others[1].takeLeadership(shardOfVersions)
		p.mustPut("mold", "old", 0)
		p.awaitIndex()
		p.slowCommits(others, rtt)
		for range 3 { // the sequencer learns that commits are slow
			p.mustPut("a", "", 0)
		}
		var writers sync.WaitGroup
		for i := range 3 { // each begins while the earlier ones are in flight
			writers.Go(func() {
				began := time.Now()
				resp, err := p.Put(testContext(t), &etcdpb.PutRequest{Key: []byte("m"), PrevKv: true})
				if took := time.Since(began); err != nil || took > rtt*5/4 || resp.PrevKv.GetVersion() != int64(i) {
					t.Errorf("put %d took %s, and returned %v, %v", i, took, resp, err)
				}
			})
			time.Sleep(rtt / 4)
		}
		writers.Wait()
		began := time.Now()
		p.wantValue("mold", "old")
		if got := p.contents(testKeyspace); len(got) != 3 || time.Since(began) >= rtt {
			t.Errorf("a get and the list %v took %s", got, time.Since(began))
		}
	})
}

func TestGroupsBehindARefusedOneAreEvaluatedAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSplitEtcd(t, 3, smallDiskLimits)
		p, _ := sequencerOf(ps)
		p.mustPut("k", "stored", 0)
		setFreeSpace(ps, 40<<20, engine.SpaceLow)
		var clients sync.WaitGroup
		clients.Go(func() {
			wantEtcdError(t, "the put", p.tryPut("k", strings.Repeat("refused", 50_000)), etcdpb.ErrNoSpace)
		})
		synctest.Wait()
		// The comparison makes the request so large that it follows at once.
		large := &etcdpb.Compare{Key: []byte("k"), Target: etcdpb.Compare_VALUE, TargetUnion: &etcdpb.Compare_Value{Value: make([]byte, 512<<10)}}
		deletion := &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: []byte("k"), PrevKv: true}}
		resp := testutil.Result(p.Txn(testContext(t), &etcdpb.TxnRequest{Compare: []*etcdpb.Compare{large}, Failure: []*etcdpb.RequestOp{{Request: deletion}}}))(t)
		if old := resp.Responses[0].GetResponseDeleteRange().PrevKvs; string(old[0].Value) != "stored" || resp.Header.Revision != 3 {
			t.Errorf("the deletion returns %v", resp)
		}
		clients.Wait()
		setFreeSpace(ps, 1<<30, engine.SpaceOK)
		p.wantSoundKeyspace(testKeyspace, 0)
	})
}

func TestAShardWithoutAQuorumStopsOnlyItsKeysUntilTheTailIsFull(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, others := sequencerOf(startSplitEtcd(t, 3, func(c *Config) { c.Settings.MemoryBytes = 512 << 20 }))
		lost := []*proc{joinProc(t, "node4", p.proc), joinProc(t, "node5", p.proc)}
		for i, from := range []*etcdProc{p, others[0]} {
			p.job(&pb.JobSpec{Kind: "move", ShardId: shardOfM, FromNode: from.id(t), ToNode: lost[i].id(t)})
		}
		wantRelief := p.prepareRelief()
		p.awaitIndex()
		time.Sleep(2 * time.Second) // for the round that follows the moves
		p.mustPut("m", "unindexed", 0)
		for _, node := range lost {
			node.halt()
		}
		var stalled sync.WaitGroup
		stalled.Go(func() {
			time.Sleep(5 * time.Second) // until no leader of the shard has a lease
			wantEtcdError(t, "a key of the lost shard", p.tryPut("m2", ""), etcdpb.ErrNoLeader)
		})
		for i := range 40 {
			began := time.Now()
			others[i%2].mustPut(fmt.Sprint("a", i), "v", 0)
			if took := time.Since(began); took > 300*time.Millisecond {
				t.Errorf("put %d took %s", i, took)
			}
			time.Sleep(500 * time.Millisecond)
		}
		stalled.Wait()
		others[0].wantValue("m", "unindexed")
		others[0].wantValue("a39", "v")

		var err error
		for i := 0; i < 10 && err == nil; i++ { // the tail has room for 4 MiB
			err = p.tryPut("large", strings.Repeat("v", 512<<10))
		}
		wantEtcdError(t, "with a full tail", err, etcdpb.ErrNoLeader)
		wantRelief()
		if f := p.backlog(); f["bytes"] < 4<<20 || f["wait_seconds"] < 20 {
			t.Errorf("the backlog is %v", f)
		}
		for _, node := range lost {
			node.start()
		}
		p.awaitIndex()
		if f := p.backlog(); len(f) != 2 || f["bytes"] > 1<<20 || f["wait_seconds"] > 1 {
			t.Errorf("the backlog is still %v", f)
		}
		p.mustPut("m2", "", 0)
		p.wantSoundKeyspace(testKeyspace, 43)
	})
}

func TestNeitherASurveyNorALargeDeletionSpreadsTheOutageOfAShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, others := sequencerOf(startSplitEtcd(t, 3, func(c *Config) { c.Settings.MemoryBytes = 512 << 20 }))
		lost := []*proc{joinProc(t, "node4", p.proc), joinProc(t, "node5", p.proc)}
		for i, from := range others {
			p.job(&pb.JobSpec{Kind: "move", ShardId: shardOfM, FromNode: from.id(t), ToNode: lost[i].id(t)})
		}
		for i := range 200 {
			p.mustPut(fmt.Sprint("m", i, strings.Repeat("k", 3900)), "", 0)
		}
		p.awaitIndex()
		for _, node := range lost {
			node.halt()
		}
		time.Sleep(5 * time.Second) // until no leader of the shard has a lease
		others[0].takeLeadership(shardOfHead)
		p.takeLeadership(shardOfHead) // a new term begins with a survey
		p.mustPut("a", "", 0)
		var deletion sync.WaitGroup
		deletion.Go(func() {
			_, err := p.DeleteRange(testContext(t), &etcdpb.DeleteRangeRequest{Key: []byte("m"), RangeEnd: []byte("m~")})
			wantSmallerParts(t, err)
		})
		for i := range 24 { // more than the tail holds
			began := time.Now()
			p.mustPut("a", strings.Repeat("v", 256<<10), 0)
			if took := time.Since(began); took > time.Second {
				t.Errorf("put %d took %s", i, took)
			}
		}
		deletion.Wait()
		p.mustPut("a", "", 0)
	})
}

func TestK11ALateBatchOfAnIndexerTakesNoRowBack(t *testing.T) {
	for _, deletes := range []bool{false, true} {
		runInVirtualTime(t, fmt.Sprint("the keyspace is deleted: ", deletes), func(t *testing.T) {
			old, others := sequencerOf(startSplitEtcd(t, 3, nil))
			target, next := others[0], others[1]
			target.takeLeadership(shardOfM)
			old.mustPut("m", "first", 0)
			old.awaitIndex()
			old.mustPut("m", "late", 0)
			time.Sleep(900 * time.Millisecond)
			old.cutTo(target)
			time.Sleep(200 * time.Millisecond) // the batch is on its way
			if deletes {
				next.dropKeyspace(testKeyspace)
			} else {
				next.takeLeadership(shardOfHead)
				next.mustPut("m", "new", 0)
				next.awaitIndex()
			}
			clusterOf(t).Net.Heal()
			time.Sleep(5 * time.Second)
			if !deletes {
				target.wantValue("m", "new")
			} else if left := next.rowsBelow(base.KeyspacePrefix(testKeyspace)); len(left) > 0 {
				t.Errorf("the row %q is back", left[0].Key)
			}
		})
	}
}

func TestK12AReplicaThatLacksIndexedWritesServesNoRead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, others := sequencerOf(startSplitEtcd(t, 3, nil))
		leader, behind := others[0], others[1]
		leader.takeLeadership(shardOfM)
		p.mustPut("m", "old", 0)
		p.awaitIndex()
		leader.cutTo(behind)
		p.mustPut("m", "new", 0)
		p.awaitIndex()
		time.Sleep(500 * time.Millisecond) // all replicas of the head have the checkpoint
		time.AfterFunc(100*time.Millisecond, clusterOf(t).Net.Heal)
		behind.wantValue("m", "new")
	})
}

func TestK9ASerializableReadUsesNoReplicaThatIsPurgedBeyondItsHead(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, others := sequencerOf(startSplitEtcd(t, 3, nil))
		leader, reader := others[0], others[1]
		leader.takeLeadership(shardOfM)
		revision := reader.mustPut("m", "v", 0)
		p.awaitIndex()
		caughtUp(t, procsOfPorts(append(others, p)))
		p.cutTo(reader)
		p.deleteKeys("m", "")
		testutil.Result(p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: p.mustPut("a", "", 0), Physical: true}))(t)
		time.AfterFunc(100*time.Millisecond, clusterOf(t).Net.Heal)
		resp := testutil.Result(reader.Range(testContext(t), serializableGet("m")))(t)
		if exists := len(resp.Kvs) == 1; exists != (resp.Header.Revision == revision) {
			t.Errorf("only revision %d has the key, but the read returns %v", revision, resp)
		}
	})
}

func TestABackupHasTheWritesThatAreOnlyInTheLog(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		dir := t.TempDir()
		p := startSplitEtcd(t, 1, func(c *Config) { c.Settings.Backup.Dir = dir })[0]
		p.mustPut("deleted", "", 0)
		p.awaitIndex()
		p.deleteKeys("deleted", "")
		p.mustPut("m", strings.Repeat("large", 250_000), p.mustGrant(1000))
		p.backUpAll("b")
		if stored := p.rowsByTable(); stored["v"] != 1 {
			t.Fatalf("the writes are indexed already: %v", stored)
		}
		p.wantSoundKeyspace(testKeyspace, 1)
		p.mustPut("later", "", 0)
		p.mustRestore(&pb.RestoreRequest{Url: "b", Prefix: base.KeyspacePrefix(testKeyspace), ToPrefix: base.KeyspacePrefix("copy"), OnlyKeyspaces: true})
		p.mustRestore(ofKeyspace("b"))
		for _, name := range []string{"copy", testKeyspace} {
			p.wantSoundKeyspace(name, 1)
			if got := p.contents(name); got["m"] != "largelar" {
				t.Errorf("%s has %v", name, got)
			}
		}
	})
}

func TestAnArchiveAndAStandbyHaveTheWritesThatAreOnlyInTheLog(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		p := startSplitEtcd(t, 1, func(c *Config) {
			c.Settings.Backup = storage.access
			c.Settings.ArchiveInterval = time.Second
		})[0]
		source, standby := storage.connect(t, []*proc{p.proc}), storage.startCluster(t, "s", 1, 1, nil)
		p.mustPut("deleted", "", 0)
		schedule := continuousSchedule()
		schedule.Spec.StartKey, schedule.Spec.EndKey = nil, nil
		source.startArchive(schedule)
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)
		p.deleteKeys("deleted", "")

		// Steady writes leave a tail at nearly any restore point. Each adds a key, so a lost one leaves a gap or damage.
		writing, stop := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer writer.Wait()
		defer stop()
		var written atomic.Int64
		writer.Go(func() {
			for ctxutil.Sleep(writing, 13*time.Millisecond) {
				if err := p.tryPut(fmt.Sprint("m", written.Load()), "v"); err != nil {
					t.Error(err)
				}
				written.Add(1)
			}
		})
		source.awaitPoint()
		least := written.Load()
		at := timeOfPoint(source.awaitPoint())
		eventually(t, "the standby has records of the log", func(context.Context) error {
			if stored := inTables(standby.procs[0].rowsBelow(base.KeyspacePrefix(testKeyspace)), "y"); len(stored) <= 2 {
				return fmt.Errorf("it has only %v", stored)
			}
			return nil
		})
		testutil.Result(standby.admin.Promote(testContext(t), false))(t)
		stop()
		fresh := storage.startCluster(t, "f", 1, 1, nil).procs[0]
		fresh.mustRestore(&pb.RestoreRequest{Url: s3URL, At: at})
		for _, copied := range []*proc{standby.procs[0], fresh} {
			got := copied.contents(testKeyspace)
			for i := range max(len(got), int(least)) {
				if got[fmt.Sprint("m", i)] != "v" {
					t.Fatalf("%s lacks key %d: %v", copied.name, i, got)
				}
			}
			copied.putInKeyspace("later")
			copied.wantSoundKeyspace(testKeyspace, int64(len(got)+1))
		}
	})
}

func TestThePurgeMakesRoomOnADiskThatIsTooFullForTheTail(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSplitEtcd(t, 1, smallDiskLimits)
		p := ps[0]
		for range 10 {
			p.mustPut("m", "indexed", 0)
		}
		p.awaitIndex()
		p.Disk().SetFree(7 << 20)
		for p.tryPut("m", "logged") == nil { // until the store has measured its disk
			time.Sleep(70 * time.Millisecond)
		}
		_, revision := p.countKeys()
		testutil.Result(p.Compact(testContext(t), &etcdpb.CompactionRequest{Revision: revision}))(t)
		awaitRows := func(changes int, hasRecords bool) {
			eventually(t, "the sweep", func(context.Context) error {
				if stored := p.rowsByTable(); stored["v"] != 1 || stored["x"] != changes || (stored["y"] > 2) != hasRecords {
					return fmt.Errorf("the rows are %v", stored)
				}
				return nil
			})
		}
		awaitRows(0, true)
		p.wantValue("m", "logged")
		setFreeSpace(ps, 1<<30, engine.SpaceOK)
		awaitRows(1, false)
		p.wantSoundKeyspace(testKeyspace, 1)
	})
}

func TestARepairKeepsTheLogOfAKeyspaceThatHasLostItsHeadAndItsCheckpoint(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := startSplitEtcd(t, 1, nil)[0]
		p.mustPut("a", "indexed", 0)
		p.awaitIndex()
		p.mustPut("m", "logged", 0)
		b := &rows.Batch{Rows: p.locateKeyspace().Rows}
		b.Delete(b.Rows.HeadKey())
		b.Delete(b.Rows.CheckpointKey())
		testutil.Result(b.Run(testContext(t)))(t)
		testutil.Result(p.activateKeyspace(testKeyspace, true))(t)
		p.wantValue("m", "logged")
		p.wantSoundKeyspace(testKeyspace, 2)
	})
}
