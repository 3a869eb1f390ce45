package report

import (
	"context"
	"maps"
	"slices"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard"
)

const (
	// recheckBatch is how many unchanged replicas each report rechecks, to find changes that the store did not announce.
	recheckBatch = 16
	// exactBatch is how many replicas each report reads at most, only to send a small change of their size.
	exactBatch = 256
	// dropInterval is how often the store's list of changes is dropped while no meta leader accepts reports.
	dropInterval = time.Second
)

// replicaLister is the part of shard.Store that describes its replicas.
type replicaLister interface {
	Changed() ([]shard.Summary, []base.ShardID)
	Summaries() []shard.Summary
	Status(base.ShardID) (shard.Status, bool)
	Standings(context.Context, []base.ShardID) map[base.ShardID]shard.Standing
}

// replicaSource is what reports are built from: the store, and Config.Contacts.
type replicaSource interface {
	replicaLister
	Contacts() map[base.StoreID]cluster.Contact
}

// delta tracks what the meta leader knows about the local replicas, and selects the replicas for the next report.
type delta struct {
	current   totals
	followers followers
	acked     map[base.ShardID]*replicaReport // the last acknowledged report of each replica
	// open holds the replicas of which the meta leader may have an inexact picture. The value is true if a report about the
	// replica got no response, so that the leader may or may not have received it.
	open    map[base.ShardID]bool
	full    bool           // the next report must list all replicas
	recheck []base.ShardID // unchanged replicas that wait for their recheck
	dropped time.Duration  // Boot time at which changes were last dropped
}

// addReplicas adds the replicas to a report. The caller must call acked once the meta leader has accepted the report.
func (s *delta) addReplicas(ctx context.Context, from replicaSource, req *pb.ReportRequest, now time.Duration) (acked func()) {
	sums, gone := from.Changed()
	if s.full {
		sums, gone = from.Summaries(), nil
		s.current, s.open, s.recheck = totals{}, nil, nil
	}
	s.current.init()
	if s.open == nil {
		s.open = make(map[base.ShardID]bool)
	}
	seen := make(map[base.ShardID]bool, len(sums))
	var touched []base.ShardID
	for i := range sums {
		seen[sums[i].Shard] = true
		s.noteLeadership(&sums[i])
		if sums[i].Leads {
			touched = append(touched, sums[i].Shard)
		}
	}
	if s.full { // nothing lists the replicas that have gone
		for id := range s.followers.known {
			if !seen[id] {
				s.followers.forget(id)
			}
		}
	}
	// Also read the unchanged replicas whose followers have changed, whose recheck is due, or that are open and due.
	again := append(s.followers.check(ctx, from, s.current.ledShards(), touched, now), s.nextRechecks()...)
	again = s.appendOpen(again, now)
	sums = slices.Grow(sums, len(again))
	for _, id := range again {
		if seen[id] || s.current.all[id] == nil {
			continue
		}
		seen[id] = true
		if st, ok := from.Status(id); ok {
			sums = append(sums, st.Summary)
			s.noteLeadership(&st.Summary)
		} else {
			gone = append(gone, id)
		}
	}
	sending := make(map[base.ShardID]*replicaReport)
	var replicas []*pb.ReplicaReport
	for i := range sums {
		sum := &sums[i]
		r := reportOf(sum, &s.followers, now)
		unsure := s.open[sum.Shard]
		delete(s.open, sum.Shard)
		old := s.acked[sum.Shard]
		send := s.full || old == nil || unsure || r.worthSending(old)
		if !send && r.equal(old) {
			r = old // share the memory
		}
		s.current.put(sum, r)
		switch {
		case send:
			sending[sum.Shard] = r
			s.open[sum.Shard] = true
			replicas = append(replicas, r.proto(sum.Shard, sum.Desc))
		case r.size != old.size || r.put != old.put:
			s.open[sum.Shard] = false
		}
	}
	for _, id := range gone {
		s.current.drop(id)
		s.followers.forget(id)
		s.open[id] = s.open[id] || s.acked[id] != nil
	}
	full := s.full
	var removed []base.ShardID
	for id := range s.open {
		if s.current.all[id] == nil {
			removed = append(removed, id)
		}
	}
	req.Full, req.Replicas, req.Contacts = full, replicas, s.followers.contactsProto()
	req.ReplicaCount, req.LeaderCount = uint32(s.current.replicas), uint32(s.current.leaders)
	req.Digest, req.Load = s.current.digest.Sum(), loadProto(s.current.load())
	for _, id := range removed {
		if s.open[id] && !full {
			req.Removed = append(req.Removed, uint64(id))
		}
	}
	return func() {
		if full || s.acked == nil {
			s.acked = make(map[base.ShardID]*replicaReport, len(sending))
		}
		for id, r := range sending {
			s.acked[id] = r
			delete(s.open, id)
		}
		for _, id := range removed {
			delete(s.acked, id)
			delete(s.open, id)
		}
		if len(s.open) == 0 {
			s.open = nil // a map never shrinks
		}
	}
}

// noteLeadership starts or ends the monitoring of a shard. Nothing is known about the followers of a new leader.
func (s *delta) noteLeadership(sum *shard.Summary) {
	leads := sum.Leads && sum.Faulted == "" && sum.Desc != nil
	s.current.setLed(sum.Shard, leads)
	was := s.current.all[sum.Shard]
	if !leads {
		s.followers.forget(sum.Shard)
	} else if was == nil || !was.leads || was.term != sum.Term {
		s.followers.doubt(sum.Shard)
	}
}

// appendOpen appends the open replicas that have to be read again: all whose last report got no response, and some whose small
// change of size has waited for exactSizeAfter.
func (s *delta) appendOpen(ids []base.ShardID, now time.Duration) []base.ShardID {
	exact := 0
	for id, unsure := range s.open {
		if unsure {
			ids = append(ids, id)
		} else if old := s.acked[id]; exact < exactBatch && old != nil && now-old.at >= exactSizeAfter {
			ids = append(ids, id)
			exact++
		}
	}
	return ids
}

// nextRechecks returns the next batch of replicas to recheck.
func (s *delta) nextRechecks() []base.ShardID {
	if len(s.recheck) == 0 {
		s.recheck = slices.Collect(maps.Keys(s.current.all))
	}
	turn := s.recheck[:min(recheckBatch, len(s.recheck))]
	s.recheck = s.recheck[len(turn):]
	return turn
}

// dropChanges keeps changes from piling up in the store while no meta leader accepts reports. The next report is then full.
func (s *delta) dropChanges(from replicaSource, now time.Duration) {
	if now-s.dropped < dropInterval {
		return
	}
	s.dropped, s.full = now, true
	from.Changed()
}

// totals holds the latest state of every local replica, and maintains the sums over them incrementally.
//
// INVARIANT(sums): digest, replicas and leaders match all, and loads has the load of every leader that has any load.
// TestReportsFindChangesThatTheStoreDidNotAnnounce tests the count of leaders only.
type totals struct {
	all               map[base.ShardID]*replicaReport
	digest            plan.Digest
	replicas, leaders int // initialised replicas only
	loads             map[base.ShardID]shard.Load

	led    map[base.ShardID]bool // the shards whose followers are monitored
	sorted []base.ShardID        // the keys of led in ascending order, unless stale is set
	stale  bool
}

// Rates below these limits count as zero, because an idle shard may stop updating its rates.
const (
	fadedRequests = 0.01
	fadedBytes    = 10
)

func (h *totals) init() {
	if h.all == nil {
		h.all = make(map[base.ShardID]*replicaReport)
		h.loads = make(map[base.ShardID]shard.Load)
		h.led = make(map[base.ShardID]bool)
	}
}

func (h *totals) setLed(id base.ShardID, led bool) {
	if h.led[id] == led {
		return
	}
	h.stale = true
	include(h.led, id, led)
}

// ledShards returns the shards whose followers are monitored, in ascending order.
func (h *totals) ledShards() []base.ShardID {
	if h.stale {
		h.stale = false
		h.sorted = slices.AppendSeq(h.sorted[:0], maps.Keys(h.led))
		slices.Sort(h.sorted)
	}
	return h.sorted
}

// put replaces the state of a replica with r.
func (h *totals) put(s *shard.Summary, r *replicaReport) {
	h.count(s.Shard, -1)
	h.all[s.Shard] = r
	h.count(s.Shard, 1)
	if s.Leads && (s.Load.Requests() >= fadedRequests || s.Load.Bytes() >= fadedBytes) {
		h.loads[s.Shard] = s.Load
	} else {
		delete(h.loads, s.Shard)
	}
}

// drop forgets a replica that the store no longer has.
func (h *totals) drop(id base.ShardID) {
	h.count(id, -1)
	delete(h.all, id)
	delete(h.loads, id)
	h.setLed(id, false)
}

func (h *totals) count(id base.ShardID, sign int) {
	r := h.all[id]
	if r == nil {
		return
	}
	if sign > 0 {
		h.digest.Add(r.digested(id))
	} else {
		h.digest.Sub(r.digested(id))
	}
	if r.uninitialised {
		return
	}
	h.replicas += sign
	if r.leads {
		h.leaders += sign
	}
}

// load returns the total load of the shards that this node leads.
func (h *totals) load() (sum shard.Load) {
	for _, l := range h.loads {
		sum = sum.Plus(l)
	}
	return sum
}
