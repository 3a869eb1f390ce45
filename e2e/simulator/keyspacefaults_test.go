package simulator

import (
	"bytes"
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/memnet"
)

// maxKeyspaceShards leaves most of maxShards to the other workloads.
const maxKeyspaceShards = 6

// keyspaceFaults returns the faults that aim at the keyspace. They come on top of those of allFaults, which strike it too.
func keyspaceFaults() []fault {
	return []fault{
		{"keyspace: split", 3, (*incident).splitKeyspace},
		{"keyspace: merge", 1, (*incident).mergeKeyspace},
		{"keyspace: leader transfer of the head", 2, (*incident).transferHead},
		{"keyspace: fault of the sequencer's node", 2, (*incident).strikeSequencer},
		{"keyspace: two sequencers", 2, (*incident).twoSequencers},
		{"keyspace: compaction overtakes a read", 2, (*incident).overtakeRead},
		{"keyspace: late indexing", 2, (*incident).delayIndexing},
		{"keyspace: large value", 1, (*incident).largeValue},
		{"keyspace: large change", 1, (*incident).largeChange},
	}
}

// nextFault draws a fault without putting it back, so that every simulation with a keyspace meets all of them.
func (k *keyspace) nextFault() fault {
	if len(k.deck) == 0 {
		for _, f := range keyspaceFaults() {
			k.deck = append(k.deck, slices.Repeat([]fault{f}, f.weight)...)
		}
		k.deck = shuffled(k.dice, k.deck)
	}
	f := k.deck[0]
	k.deck = k.deck[1:]
	return f
}

// row returns a key in one of the keyspace's tables, which keyspace/rows describes.
func (k *keyspace) row(table byte, suffix []byte) []byte {
	return slices.Concat(k.prefix, []byte{table}, suffix)
}

// changeRow returns a key among the change rows of a revision.
func (k *keyspace) changeRow(rev int64, step int) []byte {
	return k.row('x', binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(nil, uint64(rev)), uint32(step)))
}

// keyspaceShards returns the shards that hold rows of the keyspace, as last listed. The last one holds the head.
func (in *incident) keyspaceShards() []*pb.ShardInfo {
	k := in.storm.keyspace
	first, last := base.UserKey(k.prefix), base.UserKey(k.row('z', nil))
	all := in.storm.knownShards()
	shards := slices.DeleteFunc(slices.Clone(all), func(s *pb.ShardInfo) bool {
		return bytes.Compare(s.GetStart(), last) > 0 || bytes.Compare(s.GetEnd(), first) <= 0
	})
	if len(shards) == 0 { // the list was taken in the middle of a split or a merge
		return all[len(all)-1:]
	}
	return shards
}

func (in *incident) headShard() *pb.ShardInfo {
	shards := in.keyspaceShards()
	return shards[len(shards)-1]
}

func (in *incident) maySplitKeyspace() bool {
	return len(in.storm.knownShards()) < maxShards && len(in.keyspaceShards()) < maxKeyspaceShards
}

func (in *incident) splitKeyspace() bool {
	k, d := in.storm.keyspace, in.dice
	key := pick(d, pick(d, workload.KeyspaceKeys()...), workload.LargeKeyspaceKey(d.IntN(workload.LargeChangeKeys)))
	at := pick(d, k.row('c', key), k.row('v', key), k.row('c', nil), k.row('v', nil), k.row('w', nil),
		k.changeRow(k.Revision()+d.Int64N(8), d.IntN(2)), k.row('y', nil), k.row('z', nil))
	return in.maySplitKeyspace() && in.job(harness.Split(0, at), "split the keyspace at %q", at)
}

func (in *incident) mergeKeyspace() bool {
	shards := in.keyspaceShards()
	if len(shards) < 2 {
		return false
	}
	i := in.dice.IntN(len(shards) - 1)
	left, right := shards[i].GetShardId(), shards[i+1].GetShardId()
	return in.job(harness.Merge(left, right), "merge s%d of the keyspace into s%d", right, left)
}

func (in *incident) transferHead() bool { return in.transferLeaderOf(in.headShard()) }

func (in *incident) strikeSequencer() bool {
	in.target, in.lasts = in.headShard().GetLeader(), min(in.lasts, 15*time.Second)
	return pick(in.dice, in.powerLoss, in.kill, in.partition, in.partition, in.oneWayCut, in.lowSpace)()
}

// besideHead returns a node that does not lead the shard of the head, and another node. Both are nil in a cluster of one node.
func (in *incident) besideHead() (follower, other *member) {
	members, leader := shuffled(in.dice, in.all()), in.headShard().GetLeader()
	switch {
	case len(members) < 2:
		return nil, nil
	case members[0].id.Load() == leader:
		return members[1], members[0]
	}
	return members[0], members[1]
}

// claimLeadership makes a node believe that it leads the shard of the head, as a node does that has been paused or cut off.
func (in *incident) claimLeadership(m *member) (end func()) {
	in.timeline.Logf("%s believes that it leads the head of the keyspace", m)
	m.leadershipClaims.Add(1)
	return func() {
		in.timeline.Logf("%s no longer believes that it leads the head of the keyspace", m)
		m.leadershipClaims.Add(-1)
	}
}

// twoSequencers lets a second node run a sequencer for up to a minute, while clients write through both. It has taken place if each
// of the two has deposed the other.
func (in *incident) twoSequencers() bool {
	k := in.storm.keyspace
	usurper, other := in.besideHead()
	if usurper == nil {
		return false
	}
	defer in.claimLeadership(usurper)()
	var last uint64
	takeovers := 0
	for end := time.Now().Add(max(in.lasts, 15*time.Second)); time.Now().Before(end); {
		for _, m := range []*member{usurper, other} {
			if now := k.WriteAt(k.connect(in.dice, m)); now != 0 {
				if id := usurper.id.Load(); last != 0 && (last == id) != (now == id) {
					takeovers++
				}
				last = now
			}
			if in.dice.oneIn(2) {
				in.storm.rhythm.pulseOne(workload.KeyspaceName)
			}
			time.Sleep(in.dice.between(10*time.Millisecond, 8*time.Second))
		}
		k.UseRevokedLease(k.connect(in.dice, usurper), k.connect(in.dice, other))
	}
	k.takeovers.Add(int64(takeovers))
	return takeovers >= 2
}

// overtakeRead slows the links between one node and the others, so that a compaction and its purge fit into one read at that node.
func (in *incident) overtakeRead() bool {
	k := in.storm.keyspace
	slow, fast := in.besideHead()
	if slow == nil {
		return false
	}
	heal := func() {}
	defer func() { heal() }()
	return k.OvertakeRead(k.connect(in.dice, slow), k.connect(in.dice, fast), func() time.Duration {
		const latency = 150 * time.Millisecond
		own := hostsOf([]*member{slow})
		in.timeline.Logf("the links of %s have %s of latency during a read of the keyspace", slow, latency)
		heal = in.network.injectBetween(own, without(hostsOf(in.all()), own), memnet.Link{Latency: latency})
		return latency
	})
}

// delayIndexing holds back either a batch of the indexer on its way to a shard's leader, or that leader's entries for one follower. A key
// of the shard is written meanwhile, and is read once that write has left the log.
func (in *incident) delayIndexing() bool {
	const indexed = 1300 * time.Millisecond
	k, key := in.storm.keyspace, pick(in.dice, workload.KeyspaceKeys()...)
	shards, head := in.keyspaceShards(), in.headShard()
	i := slices.IndexFunc(shards, func(s *pb.ShardInfo) bool { return bytes.Compare(s.GetEnd(), base.UserKey(k.row('c', key))) > 0 })
	members := shuffled(in.dice, in.all())
	at := slices.IndexFunc(members, func(m *member) bool { return m.id.Load() == head.GetLeader() })
	if i < 0 || shards[i].GetShardId() == head.GetShardId() || at < 0 || len(members) < 3 {
		return false
	}
	sequencer, leader, third := members[at], members[(at+1)%len(members)], members[(at+2)%len(members)]
	transfer := func(ctx context.Context) error {
		_, err := in.admin.TransferLeader(ctx, shards[i].GetShardId(), leader.id.Load())
		return err
	}
	put := func(at *member) {
		k.PutAt(k.connect(in.dice, at), key)
		time.Sleep(indexed)
	}
	cut := func(from, to *member) (heal func()) {
		in.timeline.Logf("%s cannot send to %s while %q is indexed", from, to, key)
		return in.network.inject(hostsOf([]*member{from}), hostsOf([]*member{to}), memnet.Link{Cut: true})
	}
	if !in.request(transfer, "make %s the leader of s%d", leader, shards[i].GetShardId()) {
		return false
	}
	put(sequencer) // it learns the new leader
	if in.dice.oneIn(2) {
		defer cut(leader, third)()
		put(sequencer)
	} else {
		heal := cut(sequencer, leader)
		put(sequencer)
		defer in.claimLeadership(third)()
		put(third)
		heal()
		time.Sleep(indexed)
	}
	k.GetAt(k.connect(in.dice, third), key)
	return true
}

func (in *incident) largeValue() bool {
	k := in.storm.keyspace
	if k.hadLargeValue.Swap(true) {
		return false
	}
	in.timeline.Logf("a large value comes and goes in the keyspace")
	happened := k.UseLargeValue()
	k.hadLargeValue.Store(happened)
	return happened
}

// largeChange deletes so many keys that the revision takes several batches. Its change rows may lie in two shards, and its sequencer
// may be killed or deposed between two batches.
func (in *incident) largeChange() bool {
	k := in.storm.keyspace
	if k.hadLargeChange.Swap(true) {
		return false
	}
	in.timeline.Logf("the keyspace gets long keys")
	deleteAll := k.FillLarge()
	if deleteAll == nil {
		k.hadLargeChange.Store(false)
		return false
	}
	if at := k.changeRow(k.Revision()+1, workload.LargeChangeKeys/4); in.dice.oneIn(2) && len(in.storm.knownShards()) < maxShards {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		_, err := in.admin.StartJob(ctx, harness.Split(0, at), false)
		cancel()
		in.timeline.Logf("split the keyspace at %q (error: %v)", at, err)
		time.Sleep(20 * in.scenario.writeTime())
	}
	in.timeline.Logf("the long keys are deleted")
	var deleting sync.WaitGroup
	defer deleting.Wait()
	deleting.Go(deleteAll)
	time.Sleep(in.dice.between(in.scenario.writeTime(), 6*in.scenario.writeTime()))
	switch usurper, _ := in.besideHead(); in.dice.IntN(3) {
	case 0:
		in.target = in.headShard().GetLeader()
		if m := in.victim(); m != nil {
			in.timeline.Logf("%s loses power, and starts again", m)
			in.crash(in.dice, m)
			in.cluster.restart(m)
		}
	case 1:
		if usurper != nil {
			defer in.claimLeadership(usurper)()
			k.WriteAt(k.connect(in.dice, usurper))
		}
	}
	return true
}
