package simulator

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/base"
)

// chore is routine work on a fleet. It is no fault, so health must pass throughout. A fault may come between begin and finish.
type chore struct {
	name  string
	begin func(*fleet) (finish func())
	alone bool // no fault comes
}

func fleetChores() []chore {
	return []chore{
		{name: "scale-out", begin: (*fleet).scaleOut},
		{name: "scale-in", begin: (*fleet).scaleIn},
		{name: "drain", begin: (*fleet).drainLeaders},
		{name: "merges by hand", begin: (*fleet).mergeByHand},
		{name: "merges of idle shards", begin: (*fleet).mergeIdleShards, alone: true},
		{name: "rule with a learner", begin: (*fleet).askForLearners, alone: true},
		{name: "step of a clock", begin: (*fleet).stepClock},
	}
}

func hasReplicaOn(s *pb.ShardInfo, id uint64) bool {
	return slices.ContainsFunc(s.GetReplicas(), func(r *pb.ReplicaInfo) bool { return r.GetNodeId() == id })
}

// dispensable returns a node whose zone has another one.
func (f *fleet) dispensable() *member {
	return pick(f.dice, f.where(func(m *member) bool { return len(f.inZone(m.zone)) > 1 })...)
}

func (f *fleet) scaleOut() (finish func()) {
	var added []*member
	for range min(pick(f.dice, 1, 1, 2), maxFleet-len(f.all())) {
		m := f.newMachine(pick(f.dice, f.scenario.zones...))
		f.timeline.Logf("%s joins in zone %s", m, m.zone)
		added = append(added, m)
	}
	f.boot(added...)
	f.inChore = added[0]
	return func() {
		f.await("a new node gets a voter", placedWithin, func(context.Context) error {
			for _, s := range f.listShards() {
				if slices.ContainsFunc(added, func(m *member) bool { return slices.Contains(voterSets(s.GetReplicas())[0], m.id.Load()) }) {
					return nil
				}
			}
			return errors.New("it has none")
		})
		f.awaitRest()
	}
}

var obstaclePattern = regexp.MustCompile(`blocked|cannot be moved|no node can take`)

func (f *fleet) scaleIn() (finish func()) {
	if len(f.all()) == minFleet {
		f.scaleOut()()
	}
	m := f.dispensable()
	f.inChore = m
	f.timeline.Logf("the operator decommissions %s in zone %s", m, m.zone)
	f.truth.begin(m.id.Load(), isLeaving)
	var id uint64
	f.await("the decommission begins", servedWithin, func(ctx context.Context) error {
		resp, err := f.admin.Decommission(ctx, m.id.Load(), false)
		id = resp.GetJob().GetJobId()
		return err
	})
	return func() {
		job := f.awaitJob(id, func(steps string) {
			if obstaclePattern.MatchString(steps) && f.truth.faultlessSince(time.Now().Add(-noticedWithin)) {
				f.timeline.Errorf("false alarm: every replica of %s has a node to go to, but the job says: %s", m, steps)
			}
		})
		if job.GetState() != admin.JobDone {
			f.must("decommission", errors.New(harness.Steps(job)))
		}
		f.suffer(func(f *fleet) { // health reminds the operator of a stopped node until it is removed
			f.ended(m, m.Stop())
			f.forget(m)
			f.removeNode(m.id.Load(), false)
		})
	}
}

// awaitJob shows the progress of a job to see, and returns the job when it has ended.
func (f *fleet) awaitJob(id uint64, see func(steps string)) (job *pb.Job) {
	f.await(fmt.Sprintf("j%d ends", id), placedWithin, func(ctx context.Context) (err error) {
		job, err = f.admin.GetJob(ctx, id)
		if err != nil || admin.Ended(job) {
			return err
		}
		see(harness.Steps(job))
		return errors.New(harness.Steps(job))
	})
	return job
}

// tryJobs starts jobs that the cluster may refuse or fail, because the placement driver works on the same shards. Each must end.
func (f *fleet) tryJobs(specs ...*pb.JobSpec) (wait func()) {
	var ids []uint64
	for _, spec := range specs {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		job, err := f.admin.StartJob(ctx, spec, false)
		cancel()
		if err != nil {
			f.timeline.Logf("the job %v is refused: %v", spec, err)
			continue
		}
		ids = append(ids, job.GetJobId())
	}
	return func() {
		for _, id := range ids {
			job := f.awaitJob(id, func(string) {})
			f.timeline.Logf("j%d, a %s: %s %s", id, job.GetSpec().GetKind(), job.GetState(), job.GetError())
			if job.GetState() == admin.JobDone {
				f.result.Operations["fleet: "+job.GetSpec().GetKind()]++
			}
		}
	}
}

func (f *fleet) drainLeaders() (finish func()) {
	m := pick(f.dice, f.all()...)
	f.inChore = m
	f.timeline.Logf("the operator drains %s", m)
	f.truth.begin(m.id.Load(), isExcluded)
	wait := f.tryJobs(&pb.JobSpec{Kind: admin.KindDrain, FromNode: m.id.Load()})
	return func() {
		wait()
		f.awaitShards("the drained node leads nothing", func(s *pb.ShardInfo) error {
			if s.GetLeader() == m.id.Load() {
				return fmt.Errorf("%s leads it", m)
			}
			return nil
		})
		f.await("the drain ends", servedWithin, func(ctx context.Context) error { return f.admin.Undrain(ctx, m.id.Load()) })
		f.truth.end(m.id.Load(), isExcluded)
	}
}

// mergeByHand merges some pairs of neighbours, whose replicas first have to move to the same nodes.
func (f *fleet) mergeByHand() (finish func()) {
	shards := f.listShards()[1:]
	var merges []*pb.JobSpec
	for i := 1; i < len(shards); i += 2 {
		merges = append(merges, harness.Merge(shards[i-1].GetShardId(), shards[i].GetShardId()))
	}
	wait := f.tryJobs(shuffled(f.dice, merges)[:min(6, len(merges))]...)
	return func() {
		wait()
		f.splitAgain()
	}
}

// mergeIdleShards lets the placement driver merge. At other times its merges are paused, or few shards would be left.
func (f *fleet) mergeIdleShards() (finish func()) {
	want := len(f.listShards()) * 3 / 4
	f.setBalance(&pb.SetBalanceRequest{Resume: []string{"merge"}})
	return func() {
		f.await("idle shards merge", 2*placedWithin, func(context.Context) error {
			if n := len(f.listShards()); n > want {
				return fmt.Errorf("%d shards are left, want %d", n, want)
			}
			return nil
		})
		f.setBalance(&pb.SetBalanceRequest{Pause: []string{"merge"}})
		f.awaitRest()
		f.splitAgain()
	}
}

// splitAgain restores the boundaries that merges have removed.
func (f *fleet) splitAgain() {
	shards := f.listShards()
	missing := slices.DeleteFunc(slices.Clone(f.scenario.splits), func(key []byte) bool {
		start := slices.Concat(base.UserStart(), key)
		return slices.ContainsFunc(shards, func(s *pb.ShardInfo) bool { return slices.Equal(s.GetStart(), start) })
	})
	if len(missing) > 0 {
		f.tryJobs(harness.Split(0, missing...))()
	}
}

// askForLearners reserves a node for learners, so its voters have to change their role.
func (f *fleet) askForLearners() (finish func()) {
	m := f.dispensable()
	f.truth.begin(m.id.Load(), isExcluded)
	f.applyRules(fmt.Sprintf(`groups: [{replicas: %d, required: ["host!=%s"]}, {role: learner, required: [host=%[2]s]}]`, fleetVoters, m.Machine))
	awaitLearners := func(want ...uint64) {
		f.awaitShards("the rule is met", func(s *pb.ShardInfo) error {
			var learners []uint64
			for _, r := range s.GetReplicas() {
				if r.GetRole() == "learner" {
					learners = append(learners, r.GetNodeId())
				}
			}
			if !slices.Equal(learners, want) {
				return fmt.Errorf("its learners are on the nodes %v, want %v", learners, want)
			}
			return nil
		})
	}
	return func() {
		awaitLearners(m.id.Load())
		f.applyRules("")
		f.truth.end(m.id.Load(), isExcluded)
		awaitLearners()
	}
}

func (f *fleet) stepClock() (finish func()) {
	m := pick(f.dice, f.all()...)
	f.inChore = m
	offset := pick[time.Duration](f.dice, -1, 1) * f.dice.between(time.Second, time.Minute)
	f.timeline.Logf("the wall clock of %s steps by %s", m, offset)
	m.Clock.SetOffset(offset)
	return func() {
		f.endure(20*time.Second, 30*time.Second)
		f.auditStatus(true)
		m.Clock.SetOffset(0)
	}
}
