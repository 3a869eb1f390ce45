package simulator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// The faults in this file are the work of an operator. The cluster may refuse each request, and a job may fail, because other
// faults and the placement driver are at work too. But every job must end, which the checks after the storm verify.

const maxShards = 20

// request makes one call while clients work, and notes a refusal. It reports whether the call succeeded.
func (in *incident) request(call func(context.Context) error, format string, args ...any) bool {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	what := fmt.Sprintf(format, args...)
	in.strike("%s", what)
	err := call(ctx)
	if err != nil {
		in.timeline.Logf("%s: %v", what, err)
	}
	return err == nil
}

// job starts a job, and keeps clients working during its first steps.
func (in *incident) job(spec *pb.JobSpec, format string, args ...any) bool {
	return in.request(func(ctx context.Context) error {
		if _, err := in.admin.StartJob(ctx, spec, false); err != nil {
			return err
		}
		for range 3 {
			in.storm.rhythm.pulseAll()
			time.Sleep(in.dice.between(in.scenario.writeTime(), 4*in.scenario.writeTime()))
		}
		return nil
	}, format, args...)
}

// splitLog splits the log with stamped keys just before its end.
func (in *incident) splitLog() bool {
	if in.lastLogKey == nil || len(in.storm.knownShards()) >= maxShards {
		return false
	}
	key := in.lastLogKey()
	return key != nil && in.job(harness.Split(0, key), "split at %q", key)
}

func (in *incident) split() bool {
	if in.dice.oneIn(4) && in.splitLog() {
		return true
	}
	key := pick(in.dice, splitKeys()...)
	if in.dice.oneIn(2) { // a write that is sent again to the new shard shows if it happens twice
		key = pick(in.dice, workload.SingleKeys(in.storm.round)...)
	}
	return len(in.storm.knownShards()) < maxShards && in.job(harness.Split(0, key), "split at %q", key)
}

func (in *incident) merge() bool {
	shards := in.storm.knownShards()
	left := pick(in.dice, shards[1:]...)
	right := harness.RightOf(shards, left)
	return right != nil &&
		in.job(harness.Merge(left.GetShardId(), right.GetShardId()), "merge s%d into s%d", right.GetShardId(), left.GetShardId())
}

func (in *incident) move() bool {
	shard := pick(in.dice, in.storm.knownShards()...)
	from := pick(in.dice, shard.GetReplicas()...).GetNodeId()
	for _, to := range shuffled(in.dice, in.storm.nodes) {
		if !slices.ContainsFunc(shard.GetReplicas(), func(r *pb.ReplicaInfo) bool { return r.GetNodeId() == to }) {
			return in.job(harness.Move(shard.GetShardId(), from, to), "move s%d from n%d to n%d", shard.GetShardId(), from, to)
		}
	}
	return false
}

func (in *incident) transferLeader() bool {
	return in.transferLeaderOf(pick(in.dice, in.storm.knownShards()...))
}

func (in *incident) transferLeaderOf(shard *pb.ShardInfo) bool {
	to := pick(in.dice, shard.GetReplicas()...).GetNodeId()
	return to != shard.GetLeader() && in.request(func(ctx context.Context) error {
		_, err := in.admin.TransferLeader(ctx, shard.GetShardId(), to)
		in.storm.rhythm.pulse()
		return err
	}, "make n%d the leader of s%d", to, shard.GetShardId())
}

// drain moves the leaders off a node. The repair after the storm ends the drain.
func (in *incident) drain() bool {
	id := pick(in.dice, in.storm.nodes...)
	if len(in.storm.nodes) < 3 || !in.storm.once("a drain") {
		return false
	}
	return in.job(&pb.JobSpec{Kind: admin.KindDrain, FromNode: id}, "drain n%d", id)
}

func (in *incident) addNode() bool {
	if len(in.all()) >= in.scenario.maxNodes || in.scenario.settings.NoBalance || !in.storm.once("a change of members") {
		return false
	}
	// A second node would take part in every quorum, so a single node grows to three.
	for range max(1, 3-len(in.all())) {
		m := in.addMember()
		in.victims = append(in.victims, m)
		in.strike("%s joins", m)
		in.cluster.restart(m)
	}
	// Health does not know a node before it has joined, so no other fault may expect that.
	for _, m := range in.victims {
		if err := in.retry(10*time.Minute, func(ctx context.Context) error { return in.learnID(ctx, m) }); err != nil {
			in.timeline.Errorf("%s does not join: %v", m, err)
		}
	}
	return true
}

// decommission moves all replicas off a node. The repair after the storm removes the node.
func (in *incident) decommission() bool {
	if len(in.storm.nodes) <= 3 || !in.storm.once("a change of members") {
		return false
	}
	id := pick(in.dice, in.storm.nodes...)
	return in.request(func(ctx context.Context) error {
		_, err := in.admin.Decommission(ctx, id, false)
		return err
	}, "decommission n%d", id)
}

// transferPrefix begins all keys of the workload whose backups are restored and checked.
const transferPrefix = "transfer"

func transferShards() [][]byte {
	return bytes.Fields([]byte("transfer/a transfer/b transfer/c transfer/d"))
}

// restoredCopy is a backup of the transfers that was restored under a prefix.
type restoredCopy struct {
	prefix        string
	before, after []int64 // the transfers that were acknowledged before the backup began, and when it had ended
}

// backUpAndRestore backs the transfers up and restores them beside the original, while the storm goes on. A backup or a
// restore that has begun must succeed in the end. So must the bulk import that runs meanwhile.
func (in *incident) backUpAndRestore() bool {
	if !in.storm.once("a backup") {
		return false
	}
	var importing sync.WaitGroup
	defer importing.Wait()
	importing.Go(in.importInBulk)
	restored := &restoredCopy{prefix: fmt.Sprintf("x-copy/%d/", in.storm.round), before: in.storm.transfers.Counts()}
	spec := &pb.BackupSpec{Url: ".", Incremental: !in.dice.oneIn(3), Rate: pick[uint64](in.dice, 0, 64<<10)}
	var job *pb.BackupJob
	if !in.request(func(ctx context.Context) (err error) {
		job, err = in.admin.CreateBackup(ctx, spec)
		return err
	}, "back up, incremental: %t", spec.GetIncremental()) {
		return false
	}
	id := job.GetId()
	err := in.retry(10*time.Minute, func(ctx context.Context) (err error) {
		job, err = in.admin.WaitBackup(ctx, id, nil)
		return err
	})
	if err != nil || job.GetState() != pb.BackupState_BACKUP_STATE_DONE {
		in.timeline.Errorf("backup %s is not done: %v: %v", id, job, err)
		return true
	}
	restored.after = in.storm.transfers.Counts()

	in.strike("restore %s to %s", id, restored.prefix)
	req := &pb.RestoreRequest{Url: ".", BackupId: id, Prefix: []byte(transferPrefix), ToPrefix: []byte(restored.prefix + transferPrefix)}
	if err := in.retry(10*time.Minute, func(context.Context) error {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		_, err := in.admin.Restore(ctx, req, nil)
		if err != nil {
			in.timeline.Logf("restore: %v", err)
		}
		if errors.Is(err, admin.ErrConflict) { // the try before may have been done, without its response
			return nil
		}
		return err
	}); err != nil {
		in.timeline.Errorf("backup %s is not restored: %v", id, err)
	}
	in.timeline.Logf("the restore has ended")
	in.storm.restored = restored
	return true
}
