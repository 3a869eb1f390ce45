package simulator

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/freespace"
)

// A trial is a fault that strikes a healthy cluster alone. In a storm, another fault could excuse whatever happens to a lease, an
// alarm or the history of a keyspace. A trial can demand one outcome, within a tight limit.

// runTrialOf runs the trial of a round, if it has one. The clients of all workloads go on.
func (s *simulation) runTrialOf(round int) {
	if trial := s.keyspace.trials[round-1]; trial != nil {
		defer every(s.keyspace.dice.fork(), pulsePeriod, s.rhythm.pulse)()
		trial()
		s.repair()
	}
}

// tryBacklog makes writes wait for longer than the TTL of a lock.
func (s *simulation) tryBacklog() {
	// A node whose syncs take a second would give up its leaderships, and a new sequencer would give the lock its TTL again.
	const batches, syncTime = 12, 500 * time.Millisecond
	delaySyncs := func(d time.Duration) {
		for _, m := range s.all() {
			m.Disk().DelayLogSyncs(d)
		}
	}
	s.keyspace.HoldLock("a backlog", func() {
		s.timeline.Logf("all syncs take %s, and the keyspace gets a backlog of %d batches", syncTime, batches)
		delaySyncs(syncTime)
		s.keyspace.SendBacklog(batches)
		delaySyncs(s.scenario.syncTime)
		s.timeline.Logf("the backlog has ended")
	})
}

// tryFullDisks leaves all disks so little space that the nodes refuse puts. The space is low or critical, but never so short that
// a node could not even record a deletion.
func (s *simulation) tryFullDisks() {
	defer s.archive.excuseImages()()
	s.keyspace.AbandonLockOnFullDisks(func() {
		percent := pick[uint64](s.keyspace.dice, 50, 20)
		if s.scenario.settings.NoLeases { // nothing commits then below disk-critical; see docs/howto/disk-space.md
			percent = 50
		}
		s.timeline.Logf("the free space of all disks is %d %% of the low threshold", percent)
		for _, m := range s.all() {
			m.Disk().SetFree(freespace.LeastLow * percent / 100)
		}
	})
	s.awaitAlarm(true)
	s.timeline.Logf("all disks have space again")
	for _, m := range s.all() {
		m.Disk().SetFree(freeBytes)
	}
	s.awaitAlarm(false)
}

// awaitAlarm waits until all etcd ports agree on whether the main keyspace is out of space.
func (s *simulation) awaitAlarm(want bool) {
	for _, m := range s.all() {
		s.await(fmt.Sprintf("the etcd port of %s reports a lack of space: %t", m, want), healthNotices, func(ctx context.Context) error {
			resp, err := etcdpb.NewMaintenanceClient(s.keyspace.connect(s.keyspace.dice, m)).Alarm(ctx, &etcdpb.AlarmRequest{})
			if err != nil {
				return err
			}
			if slices.ContainsFunc(resp.Alarms, func(a *etcdpb.AlarmMember) bool { return a.Alarm == etcdpb.AlarmType_NOSPACE }) != want {
				return fmt.Errorf("its alarms are %v", resp.Alarms)
			}
			code, _, err := s.getPage(ctx, m.etcdAddr+"/health")
			if err == nil && (code != http.StatusOK) != want {
				err = errors.New("its /health has the status " + http.StatusText(code))
			}
			return err
		})
	}
}

// tryFreezes suspends all machines for longer than the TTL of a lock. It does so twice, because an election may save the lock by
// chance. The clocks of the other workloads' clients do not advance, so those clients must have ended.
func (s *simulation) tryFreezes() {
	k := s.keyspace
	k.HoldLock("a freeze", func() {
		for range 2 {
			d := k.dice.between(5*time.Second, time.Minute)
			s.timeline.Logf("all machines are suspended for %s", d)
			k.Skip(d)
			k.limited.Skip(d)
			for _, m := range s.all() {
				m.Clock.Suspend(d)
			}
			time.Sleep(k.dice.between(3*time.Second, 6*time.Second))
		}
	})
	s.repair()
}

// tryClockJumps puts all wall clocks far ahead for a moment, and then far behind. The other workloads allow for no such jump, so
// their clients must have ended.
func (s *simulation) tryClockJumps() {
	far := func() time.Duration { return s.keyspace.dice.between(time.Hour, 30*24*time.Hour).Round(time.Second) }
	s.keyspace.limited.CheckHistoryAge(func(offset time.Duration) {
		s.timeline.Logf("all clocks have an error of %s", offset)
		for _, m := range s.all() {
			m.Clock.SetOffset(offset)
		}
	}, far(), -far())
}
