// Package report sends a node's status report to the meta leader. The report lists the node's replicas with their
// descriptors, sizes and load, and is the placement driver's only source of knowledge about the node. The response tells the
// node where the meta shard and the other nodes are. Package control receives the reports.
//
// A report is a delta: it contains only the replicas that changed noticeably, so an idle node sends almost nothing. Each
// report also has a digest of all replicas. If the digest does not match, the meta leader asks for a full report.
//
// The package only observes the store and never changes a replica.
package report

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/leadrank"
	"github.com/shardd/shardd/internal/members"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

const (
	// retryInterval is the time between reports until the first response arrives, and while the meta leader is unknown.
	retryInterval = 50 * time.Millisecond
	// reportGap is the minimum time between two reports. Changes within that time share one report.
	reportGap = 5 * time.Millisecond
	// retriedPerReport is how many unchanged members a report looks at, in the mean.
	retriedPerReport = 16
	// confirmWithin is how long a follower that has caught up usually needs to confirm its position. While one is expected to, the
	// next report follows after half of that time.
	confirmWithin = 200 * time.Millisecond
)

// reportedStore is the part of shard.Store that a Reporter uses.
type reportedStore interface {
	replicaLister
	Census() (c shard.Census)
	Descriptor(id base.ShardID) (*base.Descriptor, bool)
}

// Config has the dependencies of a Reporter. All fields are required.
type Config struct {
	Store    reportedStore
	Peers    *cluster.Peers
	Meta     *cluster.Meta
	Fences   *cluster.Fences
	Interval time.Duration
	Wake     cluster.Wakeup // asks for a report before the interval has passed
	// Witnessed is false while this process may still turn out to run on a copy. Its reports would outdate those of the original.
	Witnessed func() bool
	// Receive handles a report if this node is the receiver.
	Receive func(context.Context, *pb.ReportRequest) (*pb.ReportResponse, error)
	// Describe returns a report with the state of the node itself. The Reporter adds the ids and the replicas.
	Describe func() *pb.ReportRequest
	// Contacts returns the peers that this node hears. The Reporter keeps the map.
	Contacts func() map[base.StoreID]cluster.Contact
	// OnResponse is called with every response, even from a node that does not lead. An error fails the report.
	OnResponse func(*pb.ReportResponse) error
	// OnAccepted is called with the meta leader's response to a report of the replicas.
	OnAccepted func(*pb.ReportResponse)
	// LearnLabels is called with the labels of each node.
	LearnLabels func(base.StoreID, map[string]string)
	// OnMembers is called with the meta leader's list of nodes when it has changed, and now and then. It must not change the list.
	OnMembers func(map[uint64]*pb.Member)
	// AfterReport is called after every attempt to report.
	AfterReport func()

	Reports *prometheus.CounterVec // by outcome
	Clock   clock.Clock
	Logger  *slog.Logger
}

// Reporter reports to the meta leader periodically, and at once after Config.Wake. Its methods are safe for concurrent use.
type Reporter struct {
	cfg     Config
	source  replicaSource
	members members.List // according to the meta leader

	// Only Run uses these fields.
	delta     delta
	number    uint64       // of the last report
	to        base.StoreID // the receiver of the last report
	candidate int          // which node to try next while the meta leader is unknown
}

// New returns a Reporter. It sends nothing before Run.
func New(cfg Config) *Reporter {
	return &Reporter{cfg: cfg, source: storeSource{cfg.Store, cfg.Contacts}, delta: delta{full: true}}
}

// storeSource implements replicaSource.
type storeSource struct {
	replicaLister
	contacts func() map[base.StoreID]cluster.Contact
}

func (s storeSource) Contacts() map[base.StoreID]cluster.Contact { return s.contacts() }

// Flaws returns why a node should not lead, according to the meta leader.
func (rp *Reporter) Flaws(id base.StoreID) leadrank.Flaws {
	return leadrank.Flaws(rp.Member(id).GetFlaws())
}

// Member returns what the meta leader has said about a node, or nil.
func (rp *Reporter) Member(id base.StoreID) *pb.Member { return rp.members.All()[uint64(id)] }

// learnMembers acts on the whole list if it has changed. It also does so now and then, which retries whatever has failed.
func (rp *Reporter) learnMembers(changes *pb.MemberChanges) {
	before := rp.members.Digest()
	rp.members.Apply(changes)
	if every := uint64(len(rp.members.All())/retriedPerReport + 1); rp.members.Digest() == before && rp.number%every != 0 {
		return
	}
	var removed []engine.Fence
	addrs := make(map[uint64]string)
	for id, m := range rp.members.All() {
		addrs[id] = m.Address
		switch {
		case m.Removed:
			removed = append(removed, engine.Fence{Store: base.StoreID(id), Issued: m.IssuedS})
		case m.Address == "":
			rp.cfg.Peers.ForgetRetired(base.StoreID(id))
		default:
			rp.cfg.LearnLabels(base.StoreID(id), m.Labels)
		}
	}
	rp.cfg.Peers.LearnAddresses(addrs)
	rp.cfg.Fences.Learn(removed...)
	rp.cfg.OnMembers(rp.members.All())
}

// Run sends reports until ctx ends.
func (rp *Reporter) Run(ctx context.Context) {
	cfg := &rp.cfg
	var last string
	for {
		wait := cfg.Interval
		err := rp.report(ctx)
		if ctx.Err() != nil {
			return
		}
		if err == nil {
			cfg.Peers.NoteReport()
			cfg.Reports.WithLabelValues("answered").Inc()
			last = ""
			if rp.delta.followers.confirming {
				wait = min(wait, confirmWithin/2)
			}
		} else {
			cfg.Reports.WithLabelValues("failed").Inc()
			if cfg.Peers.LastReport() == 0 || cfg.Meta.Leader() == 0 {
				wait = min(wait, retryInterval)
			} else if err.Error() != last {
				last = err.Error()
				cfg.Logger.Warn("cannot report to the meta leader", "err", err)
			}
		}
		if d, ok := cfg.Store.Descriptor(base.MetaShard); ok {
			cfg.Meta.Learn(d)
		}
		cfg.AfterReport()
		if !rp.await(ctx, wait) {
			return
		}
	}
}

// await waits until the next report is due, or until it is woken. It returns false if ctx has ended.
func (rp *Reporter) await(ctx context.Context, interval time.Duration) bool {
	gap, began := min(reportGap, interval), time.Now()
	t := time.NewTimer(max(gap, clock.UntilAligned(interval)))
	defer t.Stop()
	select {
	case <-t.C:
	case <-rp.cfg.Wake:
		ctxutil.Sleep(ctx, gap-time.Since(began))
		select {
		case <-rp.cfg.Wake: // this report also covers the wake-ups during the gap
		default:
		}
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// report sends one report and applies the response.
func (rp *Reporter) report(ctx context.Context) error {
	lead := rp.cfg.Meta.Leader()
	if lead == 0 {
		var err error
		if lead, err = rp.findMetaLeader(ctx); err != nil {
			rp.delta.dropChanges(rp.source, rp.cfg.Clock.Boot())
			return err
		}
	}
	if lead != rp.to {
		rp.to, rp.delta.full = lead, true
	}
	req := rp.newReport()
	acked := rp.delta.addReplicas(ctx, rp.source, req, rp.cfg.Clock.Boot())
	if req.ReplicaCount == 0 {
		req.FormerReaders = uint32(rp.cfg.Store.Census().FormerReaders)
	}
	addr, _ := rp.cfg.Peers.Book.Addr(lead)
	resp, err := rp.send(ctx, cluster.NodeAddr{ID: lead, Addr: addr}, req)
	if err != nil {
		return err
	}
	acked()
	rp.delta.full = resp.WantFull
	rp.cfg.OnAccepted(resp)
	return nil
}

// findMetaLeader asks the next candidate for the meta leader, by sending it a report without replicas.
func (rp *Reporter) findMetaLeader(ctx context.Context) (base.StoreID, error) {
	candidates := rp.cfg.Meta.Candidates()
	p := candidates[rp.candidate%len(candidates)]
	req := rp.newReport()
	census := rp.cfg.Store.Census()
	req.ReplicaCount, req.LeaderCount, req.FormerReaders = uint32(census.Replicas), uint32(census.Leaders), uint32(census.FormerReaders)
	if _, err := rp.send(ctx, p, req); err != nil {
		return 0, err
	}
	rp.delta.full = true // a delta cannot build on a report without replicas
	return cmp.Or(rp.cfg.Meta.Leader(), rp.cfg.Meta.Hint()), nil
}

// send sends a report to a node, and learns from the response where the meta shard is. It fails unless the receiver is the
// meta leader.
func (rp *Reporter) send(ctx context.Context, p cluster.NodeAddr, req *pb.ReportRequest) (*pb.ReportResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	var resp *pb.ReportResponse
	var err error
	switch {
	case p.ID == rp.cfg.Peers.Self.Store:
		resp, err = rp.cfg.Receive(ctx, req)
	case p.Addr == "":
		err = fmt.Errorf("the address of %s is unknown", p.ID)
	case !rp.cfg.Witnessed():
		err = errors.New("no other node has checked the data directory of this node yet")
	default:
		resp, err = rp.cfg.Peers.InternalAt(p).Report(ctx, req)
	}
	who := p.Addr
	if p.ID != 0 {
		who = p.ID.String()
	}
	if err != nil {
		rp.cfg.Fences.ExitIfRemoved(err)
		rp.candidate++
		rp.cfg.Meta.DropHint(p.ID)
		return nil, fmt.Errorf("report to %s: %w", who, err)
	}
	if err := rp.cfg.OnResponse(resp); err != nil {
		return nil, err
	}
	if p.ID != rp.cfg.Peers.Self.Store {
		rp.cfg.Peers.Book.NoteContact()
	}
	rp.cfg.Peers.LearnAddresses(resp.Addresses)
	if len(resp.MetaDescriptor) > 0 {
		d, _, err := base.DecodeDescriptor(resp.MetaDescriptor)
		if err != nil {
			return nil, fmt.Errorf("invalid response from %s to the report: %w", who, err)
		}
		rp.cfg.Meta.Learn(d)
	}
	if resp.NotLeader {
		rp.candidate++
		// A hint is useless if it names the responding node or this node.
		if hint := base.StoreID(resp.Leader); hint != p.ID && hint != rp.cfg.Peers.Self.Store {
			rp.cfg.Meta.SetHint(base.StoreID(resp.Leader))
		} else {
			rp.cfg.Meta.DropHint(p.ID)
		}
		return nil, fmt.Errorf("report to %s: the node does not lead the meta shard", who)
	}
	rp.learnMembers(resp.Members)
	rp.cfg.Meta.SetHint(base.StoreID(resp.Leader))
	return resp, nil
}

// newReport returns a report without replicas, under the next sequence number.
func (rp *Reporter) newReport() *pb.ReportRequest {
	req, self := rp.cfg.Describe(), rp.cfg.Peers.Self
	rp.number++
	req.ClusterId, req.NodeId, req.Incarnation, req.Address = self.Cluster[:], uint64(self.Store), self.Incarnation, self.Addr
	req.Number = rp.number
	req.KnownMembers = new(rp.members.Digest())
	return req
}
