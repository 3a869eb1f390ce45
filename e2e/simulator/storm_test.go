package simulator

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/workload"
)

const (
	faultsPerStorm = 24
	// pulsePeriod is the mean time between the pulses that no fault causes.
	pulsePeriod = 5 * time.Second
)

// storm is a series of faults that overlap. It begins on a healthy cluster.
type storm struct {
	cluster   *cluster
	round     int
	rhythm    *rhythm
	registers *workload.Registers // nil in a standby
	transfers *workload.TransferLedger
	keyspace  *keyspace // nil if the seed has none
	archive   *archive  // nil if the seed has none
	nodes     []uint64  // the ids of the members at the beginning
	// suspect is the id of a node that still has a damaged file from an earlier storm, or 0. That damage may be met at any time,
	// so no other node may lose data.
	suspect  uint64
	restored *restoredCopy // nil if there was no restore; valid after the storm

	mu       sync.Mutex
	shards   []*pb.ShardInfo // as last listed
	done     map[string]bool
	happened map[string]int // by fault
}

// once reports whether something is asked for the first time in this storm.
func (s *storm) once(what string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	first := !s.done[what]
	s.done[what] = true
	return first
}

// mayLoseANode reports whether a fault may destroy data on one node. Every shard must keep a quorum, and the placement driver
// must be there to replace what is lost.
func (s *storm) mayLoseANode() bool {
	return len(s.nodes) >= 3 && !s.cluster.scenario.settings.NoBalance && s.once("a change of members")
}

// knownShards returns the shards in key order, the meta shard first. The list may be out of date.
func (s *storm) knownShards() []*pb.ShardInfo {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.shards
}

func (s *storm) listShards(ctx context.Context) error {
	shards, err := s.cluster.shards(ctx)
	if err == nil && len(shards) > 1 {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.shards = shards
	}
	return err
}

// begin looks at the cluster. It belongs on the goroutine of the test.
func (s *storm) begin() {
	c := s.cluster
	s.done, s.happened = map[string]bool{}, map[string]int{}
	for _, m := range c.all() {
		s.nodes = append(s.nodes, m.id.Load())
		if files, err := m.Disk().Files(dataDir); err == nil { // it fails if the store deletes a file meanwhile
			m.damaged = slices.ContainsFunc(m.flipped, func(name string) bool { return files[name] > 0 })
		}
		if m.damaged {
			s.suspect = m.id.Load()
		}
	}
	c.await("the shards are listed", time.Minute, s.listShards)
}

// run returns when all faults have ended.
func (s *storm) run(d dice) {
	c := s.cluster
	if s.archive != nil {
		s.archive.setStorming(true)
		defer s.archive.setStorming(false)
	}
	defer every(d.fork(), pulsePeriod, s.rhythm.pulse)()
	defer every(d.fork(), 5*time.Second, func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = s.listShards(ctx) // the old list will do
	})()
	var incidents sync.WaitGroup
	inject := func(d dice, f fault) {
		in := &incident{cluster: c, storm: s, dice: d.fork(), lasts: d.between(200*time.Millisecond, time.Minute).Round(time.Millisecond)}
		incidents.Go(func() {
			if losesChanges(f.name) {
				defer s.archive.excuseImages()()
			}
			happened := f.run(in)
			c.release(in.victims...)
			if happened {
				s.mu.Lock()
				defer s.mu.Unlock()
				s.happened[f.name]++
			}
		})
	}
	for i := 0; i < faultsPerStorm && !c.t.Failed(); i++ {
		inject(d, pick(d, c.scenario.faults...))
		if k := s.keyspace; k != nil && i%3 == 0 {
			inject(k.dice, k.nextFault())
		}
		if a := s.archive; a != nil && i%8 == 2 {
			inject(a.dice, fault{name: "outage of the archive", run: (*incident).outageOfArchive})
		} else if a != nil && i == faultsPerStorm/2 && a.dice.oneIn(2) {
			inject(a.dice, fault{name: "restore of a point", run: (*incident).restorePoint})
		}
		if d.oneIn(3) { // the next fault meets the first steps of this one
			time.Sleep(d.between(time.Millisecond, 500*time.Millisecond))
		} else {
			time.Sleep(d.between(time.Second, 30*time.Second))
		}
	}
	incidents.Wait()
}
