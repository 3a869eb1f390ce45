package simulator

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/memnet"
)

const (
	// busyKey is in the first shard of user keys, below those of all workloads.
	busyKey = "0-busy"
	// busyBytes, about the budget of a short log, are written to busyKey after each busyPause.
	busyBytes = 3 << 10
	busyPause = 100 * time.Millisecond
)

// snapshotOfBusyShard lets a follower fall behind a shard that is written to all the time. Then its links are so slow that more
// than the budget of the log is written during a snapshot. The follower must be able to go on from the log afterwards.
func (in *incident) snapshotOfBusyShard() bool {
	if in.scenario.settings.LogShardCapBytes == 0 || len(in.storm.nodes) < 3 || !in.storm.once("a busy shard") {
		return false
	}
	// A fault of any node could give the leader a good reason to cut its log.
	for began := time.Now(); len(in.victims) < len(in.all()); time.Sleep(time.Second) {
		if time.Since(began) > 30*time.Second {
			return false
		}
		in.victims = append(in.victims, in.claim(in.dice, len(in.all()), 0)...)
	}
	shard := in.storm.knownShards()[1]
	leader := in.leaderStatus(in.victims[0], shard.GetShardId())
	follower := pick(in.dice, shard.GetReplicas()...)
	for _, r := range shard.GetReplicas() {
		if follower.GetNodeId() == leader.GetNodeId() {
			follower = r
		}
	}
	late, lead := memberWithID(in.victims, follower.GetNodeId()), memberWithID(in.victims, leader.GetNodeId())
	if late == nil || lead == nil || late == lead || late.damaged {
		return false
	}

	in.timeline.Logf("%s is stopped while s%d is busy, and comes back with slow links", late, shard.GetShardId())
	defer in.keepBusy()()
	in.ended(late, late.Stop())
	time.Sleep(2 * time.Second)
	own := hostsOf([]*member{late})
	slow := memnet.Link{Latency: in.dice.between(150*time.Millisecond, 300*time.Millisecond)}
	defer in.network.injectBetween(own, without(hostsOf(in.all()), own), slow)()
	in.cluster.restart(late)

	// Each request waits for the slow node, so they overlap.
	samples := make([]*pb.ReplicaStatus, 120)
	var requests sync.WaitGroup
	for i := range samples {
		requests.Go(func() { samples[i] = in.leaderStatus(lead, shard.GetShardId()) })
		time.Sleep(busyPause)
	}
	requests.Wait()
	in.checkLogIsKept(slices.DeleteFunc(samples, func(s *pb.ReplicaStatus) bool {
		return s.GetTerm() != leader.GetTerm() || s.GetVersion() != leader.GetVersion()
	}), follower.GetReplicaId())
	in.timeline.Logf("the links of %s are fast again", late)
	return true
}

// checkLogIsKept looks at samples of one leader's status. The leader must keep the entries that it wrote during a snapshot until
// the follower has them. Counting snapshots would not show a breach: a small shard has all its entries in flight before the cut.
func (in *incident) checkLogIsKept(samples []*pb.ReplicaStatus, follower uint64) {
	var snapshot, written uint64 // the index of the last snapshot, and the end of the log while it travelled
	for _, s := range samples {
		for _, p := range s.GetProgress() {
			switch has := p.GetMatch(); {
			case p.GetReplicaId() != follower:
			case p.GetPendingSnapshot() != 0:
				snapshot, written = p.GetPendingSnapshot(), s.GetLastIndex()
			case snapshot <= has && has < written && s.GetFirstIndex() > has+1:
				in.timeline.Errorf("n%d has cut its log at %d, although a follower has only come to %d after its snapshot",
					s.GetNodeId(), s.GetFirstIndex()-1, has)
				return
			}
		}
	}
}

// keepBusy writes busyKey until stop is called.
func (in *incident) keepBusy() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ; ctx.Err() == nil; time.Sleep(busyPause) {
			_, _ = in.storm.registers.DBs[0].All().Put(ctx, []byte(busyKey), make([]byte, busyBytes)) // only the load matters
		}
	}()
	return func() {
		cancel()
		<-done
	}
}

func memberWithID(members []*member, id uint64) *member {
	if i := slices.IndexFunc(members, func(m *member) bool { return m.id.Load() == id }); i >= 0 && id != 0 {
		return members[i]
	}
	return nil
}

// leaderStatus asks a node for the status of a shard's leader. It returns nil if there is no response or no leader.
func (c *cluster) leaderStatus(at *member, shard uint64) *pb.ReplicaStatus {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	resp, _ := c.admin.At(at.Addr()).DescribeShard(ctx, shard)
	for _, r := range resp.GetReplicas() {
		if r.GetNodeId() == resp.GetShard().GetLeader() {
			return r
		}
	}
	return nil
}

// checkALostAppendIsRepeated lets a broken connection lose the last append of a shard. The follower must get that entry although
// nothing more is written. The workloads must have stopped, because the next write would reveal the gap to the leader.
func (s *simulation) checkALostAppendIsRepeated() {
	const repeatedWithin = 5 * time.Second
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	shards, err := s.shards(ctx)
	s.must("list the shards", err)
	shard := shards[1]
	var leader, follower *member
	for _, r := range shard.GetReplicas() {
		if m := memberWithID(s.all(), r.GetNodeId()); r.GetNodeId() == shard.GetLeader() {
			leader = m
		} else {
			follower = m
		}
	}
	if leader == nil || len(shard.GetReplicas()) < 3 {
		return
	}

	s.timeline.Logf("the last append of s%d is lost between %s and %s", shard.GetShardId(), leader, follower)
	receiver := hostsOf([]*member{follower})
	heal := s.network.inject(hostsOf([]*member{leader}), receiver, memnet.Link{Cut: true})
	err = s.db.All().Delete(ctx, []byte(busyKey))
	time.Sleep(300 * time.Millisecond) // the delayed commit notice is lost too, but store liveness holds
	receiver[0].CloseConns()
	heal()
	s.must("write beside a cut", err)
	written := s.leaderStatus(leader, shard.GetShardId()).GetLastIndex()

	time.Sleep(repeatedWithin)
	resp, err := s.admin.DescribeShard(ctx, shard.GetShardId())
	s.must("describe the shard", err)
	for _, r := range resp.GetReplicas() {
		if r.GetNodeId() == follower.id.Load() && r.GetLastIndex() < written {
			s.must("lost append", fmt.Errorf("%s still lacks entry %d after %s", follower, written, repeatedWithin))
		}
	}
}
