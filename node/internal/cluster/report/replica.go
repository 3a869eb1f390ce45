package report

import (
	"math"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/shard"
)

// Not every change of a replica is worth a report. A change of its id, epoch, leadership, fault or freeze is sent at once,
// and the digest covers these fields. Sizes and rates change all the time, so they are sent only after they have changed by
// a large fraction. An idle shard, or a shard under steady load, therefore causes no traffic.

const (
	// A size is sent when it has changed by 1/sizeStep, and a rate when it has changed by 1/loadStep.
	sizeStep = 16
	loadStep = 4
	// exactSizeAfter is the time after which even a small change of a size is sent.
	exactSizeAfter = 30 * time.Second
	// Rates below minRequests requests, or minBytes bytes, per second are reported as zero.
	minRequests = 1
	minBytes    = 1 << 10
)

// replicaReport is the reported state of one replica. The node keeps one or two for each replica, so the fields that few
// replicas need are in detail.
type replicaReport struct {
	replica              base.ReplicaID
	epoch                base.Epoch
	term                 uint64
	put, size            uint64
	at                   time.Duration // Boot time
	leads, uninitialised bool
	detail               *reportDetail // nil: all zero
}

type reportDetail struct {
	load       shard.Load
	faulted    string
	keptAside  bool
	into       base.ShardID // the replica is frozen for a merge into this shard
	merge      uint64
	hot, split string // routing keys
	findings
}

// details returns the detail, or the zero value if r or its detail is nil.
func (r *replicaReport) details() reportDetail {
	if r == nil || r.detail == nil {
		return reportDetail{}
	}
	return *r.detail
}

// equal reports whether r and old are equal apart from their time.
func (r *replicaReport) equal(old *replicaReport) bool {
	a, b := *r, *old
	a.at, a.detail, b.at, b.detail = 0, nil, 0, nil
	return a == b && r.details() == old.details()
}

// reportOf returns the current state of one replica.
func reportOf(s *shard.Summary, followers *followers, now time.Duration) *replicaReport {
	r := &replicaReport{
		replica: s.Replica, leads: s.Leads, term: s.Term, uninitialised: s.Desc == nil, put: s.Stats.PutBytes,
		size: s.SizeBytes, at: now,
	}
	if s.Desc != nil {
		r.epoch = s.Desc.Epoch
	}
	d := reportDetail{faulted: s.Faulted, keptAside: s.KeptAside}
	if f := s.Freeze; f != nil {
		d.into, d.merge = f.Into, f.ID
	}
	if s.Leads {
		d.load, d.hot, d.split = quietLoad(s.Load), string(s.HotKey), string(s.LoadSplitKey)
		d.findings = followers.toReport(s)
	}
	if d != (reportDetail{}) {
		r.detail = new(d) // &d would allocate for the replicas without details too
	}
	return r
}

// quietLoad returns l with its negligible rates set to zero.
func quietLoad(l shard.Load) shard.Load {
	if l.Requests() < minRequests {
		l.Reads, l.Writes = 0, 0
	}
	if l.Bytes() < minBytes {
		l.ReadBytes, l.WriteBytes = 0, 0
	}
	if l.Requests() == 0 {
		l.CPUMicros = 0
	}
	return l
}

// worthSending reports whether r should be sent to a meta leader that already has old.
func (r *replicaReport) worthSending(old *replicaReport) bool {
	differs := func(a, b uint64) bool { return max(a, b)-min(a, b) > max(a, b)/sizeStep }
	rate := func(a, b float64) bool { return math.Abs(a-b) > max(a, b)/loadStep }
	now, was := r.details(), old.details()
	if differs(r.size, old.size) || differs(r.put, old.put) || rate(now.load.Requests(), was.load.Requests()) ||
		rate(now.load.Bytes(), was.load.Bytes()) || rate(now.load.CPUMicros, was.load.CPUMicros) {
		return true
	}
	// Every other change is sent.
	a, b := *r, *old
	a.put, a.size, a.at, a.detail = b.put, b.size, b.at, b.detail
	now.load = was.load
	if a != b || now != was {
		return true
	}
	return (r.size != old.size || r.put != old.put) && r.at-old.at >= exactSizeAfter
}

func (r *replicaReport) proto(id base.ShardID, d *base.Descriptor) *pb.ReplicaReport {
	more := r.details()
	out := &pb.ReplicaReport{
		ShardId: uint64(id), ReplicaId: uint64(r.replica), Leads: r.leads, Term: r.term, PutBytes: r.put,
		Faulted: more.faulted, SizeBytes: r.size, MergingInto: uint64(more.into), MergeId: more.merge,
		Silent: unpackIDs(more.silent), Behind: unpackIDs(more.behind), Uninitialised: r.uninitialised,
		Lagging: unpackIDs(more.lagging), Refusal: more.refusal, KeptAside: more.keptAside,
	}
	if d != nil {
		out.Descriptor_ = d.Append(nil)
	}
	if more.hot != "" {
		out.HotKey = []byte(more.hot)
	}
	if more.split != "" {
		out.LoadSplitKey = []byte(more.split)
	}
	if more.load != (shard.Load{}) {
		out.Load = loadProto(more.load)
	}
	return out
}

func loadProto(l shard.Load) *pb.Load {
	return &pb.Load{
		Reads: l.Reads, Writes: l.Writes, ReadBytes: l.ReadBytes, WriteBytes: l.WriteBytes, CpuMicros: l.CPUMicros,
	}
}

// digested returns the fields of r that the digest covers.
func (r *replicaReport) digested(id base.ShardID) *plan.ReplicaReport {
	more := r.details()
	out := &plan.ReplicaReport{
		Shard: id, Replica: r.replica, Leads: r.leads, Faulted: more.faulted, Uninitialised: r.uninitialised,
		MergeID: more.merge,
	}
	if !r.uninitialised {
		out.Desc = &base.Descriptor{Epoch: r.epoch}
	}
	return out
}
