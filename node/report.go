package node

import (
	"cmp"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/node/internal/cluster/report"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// newReporter creates the part that reports to the meta leader, and passes the responses on to the other parts.
func newReporter(m *member) *report.Reporter {
	return report.New(report.Config{
		Store: m.store, Peers: m.peers, Meta: m.meta, Fences: m.fences, Interval: m.n.cfg.Settings.ReportInterval, Wake: m.reportNow,
		Receive: m.receiver.Report, Describe: m.describeNode, Reports: m.n.metrics.reports, Clock: m.clock, Logger: m.log,
		Contacts: m.reachability.Contacts, LearnLabels: m.routes.LearnLabels, Witnessed: m.n.rollback.Witnessed,
		OnResponse: func(resp *pb.ReportResponse) error {
			if !resp.NotLeader {
				if err := m.upgrader.Learn(resp.Versions); err != nil {
					return err
				}
			}
			m.n.auth.Receive(resp.Access)
			return nil
		},
		OnAccepted: func(resp *pb.ReportResponse) {
			m.applySplitLimits(resp.SplitBytes, resp.SplitRequests)
			m.applyDrainMode(resp.Draining)
			if resp.DownAfterMs > 0 {
				m.store.SetDownAfter(time.Duration(resp.DownAfterMs) * time.Millisecond)
			}
		},
		OnMembers:   m.announceLiveNodes,
		AfterReport: func() { m.n.setHealth(m.n.checks.Ready() == nil) },
	})
}

// announceLiveNodes tells the clients of CallService which nodes they can use. This one is among them, whatever the list says.
func (m *member) announceLiveNodes(members map[uint64]*pb.Member) {
	live := []*pb.LiveNode{{Id: uint64(m.self), Address: m.n.addr}}
	for id, other := range members {
		if id != uint64(m.self) && other.Address != "" && !other.Removed && !other.Down {
			live = append(live, &pb.LiveNode{Id: id, Address: other.Address})
		}
	}
	m.n.calls.SetLiveNodes(live)
}

// describeNode returns the part of a report that describes the node itself.
func (m *member) describeNode() *pb.ReportRequest {
	free, disk := m.n.eng.DiskStats()
	_, _, low, _ := m.n.eng.Space()
	req := &pb.ReportRequest{
		Name: m.n.cfg.Name, HttpAddress: m.n.publicHTTP(), Labels: m.n.cfg.Labels, Version: m.n.cfg.Version,
		DiskBytes: disk, GoHeapBytes: heapBytes(), DiskFreeBytes: free, DiskLevel: m.n.spaceLevel().String(),
		Versions: m.n.versions.Message(), DiskCapacityBytes: m.n.eng.DiskCapacity(), DiskLowBytes: low,
		DiskLowIsDefault: m.n.cfg.Settings.LowSpaceBytes == 0,
		CpuMillis:        m.cpu.millis(m.clock.Boot()), Slow: m.weakness(), Tls: m.n.secure.status(),
	}
	req.EtcdPort, _ = proto.Marshal(m.internal.etcd) // without it, other nodes ask for the port
	m.access.AddToReport(req)
	req.Unhealthy = m.n.checks.Unfit()
	return req
}

// splitLimits returns the split limits of this node's settings. The meta leader overrides them with those of the cluster.
func (s *Settings) splitLimits() shard.SplitLimits {
	return shard.SplitLimits{Bytes: s.SplitBytes, Requests: s.SplitLoadRequests, RequestBytes: s.SplitLoadBytes}
}

// firstSplitLimits returns the split limits with which the store starts. If the size is automatic, the node does not know it yet,
// and its shards must not reject writes for their size while the meta shard is unavailable (L3).
func (s *Settings) firstSplitLimits() shard.SplitLimits {
	l := s.splitLimits()
	l.Bytes = cmp.Or(l.Bytes, defaults.MaxSplitBytes)
	return l
}

// applySplitLimits applies the split limits from the meta leader. They are nil if the leader has not read them yet.
func (m *member) applySplitLimits(size *uint64, requests *float64) {
	if size == nil || requests == nil {
		return
	}
	l := m.n.cfg.Settings.splitLimits()
	l.Bytes, l.Requests = cmp.Or(int64(*size), -1), cmp.Or(*requests, -1) // "never" is 0 in the response and -1 in the store
	m.store.SetSplitLimits(l)
}

// applyDrainMode applies the drain mode that the meta shard holds for this node. A node that is being drained takes no
// leaderships. An empty mode changes nothing.
func (m *member) applyDrainMode(mode string) {
	if mode == "" || m.n.leaving.Load() {
		return
	}
	paused := mode != placement.DrainNone.String()
	if m.drained.Swap(paused) == paused {
		return
	}
	m.log.Info("draining", "mode", mode)
	m.updateLeading()
}
