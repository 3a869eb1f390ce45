package node

import (
	"context"
	"crypto/x509"
	"fmt"
	"hash/maphash"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// The access document is in the meta shard. Every node decides by a copy, which it keeps on its disk, so that neither the
// loss of the meta shard nor a restart opens anything. Of two copies the one with the higher version counts, wherever it
// comes from:
//
//	report    a node names its version to the leader of the meta shard, which answers with the document if it has a later one;
//	          while no leader is known, any node does
//	recall    two nodes exchange their documents before they exchange raft messages: a node that was away while the document
//	          changed can commit nothing, nor read, before it knows
//	join      a new node gets it with its number

// accessCopy is what a member knows of the access document.
type accessCopy struct {
	m *member
	// held is what the node decides by; nil: it knows of no document, and everything is allowed.
	held atomic.Pointer[heldAccess]
	// seed is for the hashes in place of keys that a caller may not know.
	seed maphash.Seed
	// taking makes changes of held one at a time.
	taking sync.Mutex

	// These are for the leader of the meta shard.
	mu       sync.Mutex
	at       time.Duration // Boot time of the last look into the meta shard, 0: never
	reported map[base.StoreID]uint64
}

// heldAccess is one document with its record. It is never changed, but for recorded.
type heldAccess struct {
	record   placement.Access
	encoded  []byte
	set      *access.Set
	tokens   *pki.Verifier
	recorded atomic.Bool // it is on disk
}

// accessFresh is how old the leader's copy may be. Together with the interval of reports it bounds the time until a change
// has reached all nodes.
const accessFresh = 500 * time.Millisecond

// holdAccess decodes a record of the meta shard.
func holdAccess(encoded []byte, cluster base.ClusterID) (*heldAccess, error) {
	rec, err := placement.DecodeAccess(encoded)
	if err != nil {
		return nil, err
	}
	d, err := access.Parse("access document", []byte(rec.YAML))
	if err != nil {
		return nil, fmt.Errorf("version %d: %w", rec.Version, err)
	}
	var keys []pki.TokenKey
	for _, k := range d.TokenKeys {
		if public, err := k.Bytes(); err == nil { // Parse has checked it
			keys = append(keys, pki.TokenKey{Name: k.Name, Public: public})
		}
	}
	return &heldAccess{
		record: rec, encoded: encoded, set: d.Compile(), tokens: pki.NewVerifier(cluster, keys...),
	}, nil
}

// finding says which document holds. None is no fault: a cluster that moves to TLS has its document last.
func (s *accessCopy) finding() *pb.HealthCheck {
	c := &pb.HealthCheck{Name: "access", Ok: true, Detail: "no document: everybody who can connect may do everything"}
	if v := s.version(); v != 0 {
		c.Detail = fmt.Sprintf("document of version %d", v)
	}
	return c
}

// heldNow returns what this node decides by, nil if it knows of no document. Until it serves as a member that is what it
// had on disk at its start.
func (n *Node) heldNow() *heldAccess {
	if m := n.member.Load(); m != nil {
		return m.access.held.Load()
	}
	return n.firstAccess
}

// readAccess takes the document from disk. One that cannot be read allows nothing until another node sends it again.
func (n *Node) readAccess() {
	encoded := n.eng.Access()
	if encoded == nil {
		return
	}
	id, _ := n.eng.Ident()
	h, err := holdAccess(encoded, id.Cluster)
	if err != nil {
		n.log.Error("the access document on disk cannot be read: nobody may do anything here until another node has sent it", "err", err)
		h = &heldAccess{set: (&access.Document{}).Compile(), tokens: pki.NewVerifier(id.Cluster)}
	}
	h.recorded.Store(err == nil)
	n.firstAccess = h
	n.inForce(h)
}

// inForce ends the connections that a document revokes, and has its limits hold.
func (n *Node) inForce(h *heldAccess) {
	n.quotas.use(h.set)
	n.secure.tls.Revoke(func(c *x509.Certificate) bool { return h.set.RevokedSerial(pki.Serial(c)) })
}

// version returns the version of the document that the node decides by, 0 without one.
func (s *accessCopy) version() uint64 {
	if h := s.held.Load(); h != nil {
		return h.record.Version
	}
	return 0
}

// newAccessCopy begins with the document from disk, and what other nodes have told since the start.
func newAccessCopy(m *member) *accessCopy {
	s := &accessCopy{m: m, seed: maphash.MakeSeed(), reported: make(map[base.StoreID]uint64)}
	s.held.Store(m.n.firstAccess)
	s.take(m.n.heardAccess.Load())
	return s
}

// hearAccess takes the document of another node, also before this one is a member. Empty: that one has none.
func (n *Node) hearAccess(encoded []byte) {
	if len(encoded) == 0 {
		return
	}
	n.heardAccess.Store(&encoded)
	if m := n.member.Load(); m != nil {
		m.access.take(&encoded)
	}
}

// take decides by a document from now on if it is later than the present one, and records it.
func (s *accessCopy) take(encoded *[]byte) {
	if encoded == nil {
		return
	}
	s.taking.Lock()
	defer s.taking.Unlock()
	old := s.held.Load()
	rec, err := placement.DecodeAccess(*encoded)
	if err == nil && old != nil && (rec.Version < old.record.Version || rec.Version == old.record.Version && old.recorded.Load()) {
		return
	}
	next := old // it could not be recorded when it came
	if err != nil || old == nil || rec.Version > old.record.Version {
		if next, err = holdAccess(*encoded, s.m.cluster); err != nil {
			s.m.log.Error("an access document was sent that cannot be read: the one before stays in force", "err", err)
			return
		}
		s.held.Store(next)
		s.m.n.inForce(next)
		s.m.log.Info("access document in force", "version", next.record.Version, "by", next.record.By)
	}
	if err := s.m.n.eng.RecordAccess(next.encoded); err != nil {
		s.m.log.Warn("cannot record the access document; will be repeated", "version", next.record.Version, "err", err)
		return
	}
	next.recorded.Store(true)
	s.m.reporter.sendNow() // whoever has applied it waits for this
}

// tell adds to a report which document this node has on disk.
func (s *accessCopy) tell(req *pb.ReportRequest) {
	if h := s.held.Load(); h != nil && h.recorded.Load() {
		req.AccessVersion = h.record.Version
	}
}

// answer adds to the answer to a report the document that the node lacks.
func (s *accessCopy) answer(ctx context.Context, req *pb.ReportRequest, resp *pb.ReportResponse) {
	if !resp.NotLeader {
		if err := s.refresh(ctx, accessFresh); err != nil {
			s.m.log.Debug("cannot read the access document; will be repeated", "err", err)
		}
		s.mu.Lock()
		s.reported[base.StoreID(req.NodeId)] = req.AccessVersion
		s.mu.Unlock()
	}
	if h := s.held.Load(); h != nil && h.record.Version > req.AccessVersion {
		resp.Access = h.encoded
	}
}

// refresh brings the document of this node, which leads the meta shard, up to that in the meta shard, unless it has
// looked there so recently. A meta shard that was recovered from an older state gets back what the node still has.
func (s *accessCopy) refresh(ctx context.Context, age time.Duration) error {
	m, now := s.m, s.m.clock.Boot()
	s.mu.Lock()
	fresh := s.at != 0 && now-s.at < age
	s.mu.Unlock()
	if fresh {
		return nil
	}
	rec, err := m.dir.Access(ctx)
	if err != nil {
		return err
	}
	h := s.held.Load()
	if h != nil && rec.Version < h.record.Version {
		m.log.Warn("the meta shard has an older access document than this node: it gets the later one back", "has", rec.Version,
			"gets", h.record.Version)
		if rec, err = m.dir.UpdateAccess(ctx, func(now placement.Access) (placement.Access, error) {
			if now.Version < h.record.Version {
				return h.record, nil
			}
			return now, nil
		}); err != nil {
			return err
		}
	}
	if rec.Version != 0 {
		encoded := rec.Append(nil)
		s.take(&encoded)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at = max(s.at, now)
	return nil
}

// liveNodes lists the nodes whose confirmation counts. Reports do not tell: a new leader of the meta shard has none yet.
func (s *accessCopy) liveNodes(ctx context.Context) (live []uint64, err error) {
	records, err := s.m.dir.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	stores := s.m.reports.view.Stores()
	heard := s.m.probeNodes(ctx, slices.DeleteFunc(slices.Clone(records), func(r placement.Node) bool { return stores[r.ID].Alive }))
	stores = s.m.reports.view.Stores() // a node that did not answer may have reported meanwhile
	for _, r := range records {
		if stores[r.ID].Alive || heard[r.ID] {
			live = append(live, uint64(r.ID))
		}
	}
	slices.Sort(live)
	return live, nil
}

// behind lists those of the nodes that have not reported a version of the document, or a later one.
func (s *accessCopy) behind(nodes []uint64, version uint64) []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(nodes), func(id uint64) bool { return s.reported[base.StoreID(id)] >= version })
}

// accessPatience is how long an apply waits until all live nodes have the document: two reports and a bit.
const accessPatience = 3 * time.Second

// await waits until the nodes have reported a version, and returns those that have not in time.
func (s *accessCopy) await(ctx context.Context, nodes []uint64, version uint64) []uint64 {
	ctx, cancel := context.WithTimeout(ctx, accessPatience)
	defer cancel()
	for {
		nodes = s.behind(nodes, version)
		if _, leads := s.m.meta.Leads(); !leads && len(nodes) > 0 {
			nodes = s.behindAtLeader(ctx, nodes, version)
		}
		if len(nodes) == 0 || ctx.Err() != nil {
			return nodes
		}
		pause(ctx, cluster.PollInterval)
	}
}

// behindAtLeader is behind for a node that has lost the leadership, and with it the reports.
func (s *accessCopy) behindAtLeader(ctx context.Context, nodes []uint64, version uint64) []uint64 {
	// It asks in its own name: the document may have taken the right from the caller.
	own, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	admin := &adminService{n: s.m.n}
	list, err := admin.ListNodes(own, &pb.ListNodesRequest{})
	if err != nil {
		return nodes
	}
	doc, err := admin.GetAccess(own, &pb.GetAccessRequest{})
	if err != nil || doc.Version < version {
		return nodes
	}
	// The leader names only nodes that it takes to be alive.
	return slices.DeleteFunc(nodes, func(id uint64) bool {
		return !slices.Contains(doc.Behind, id) && slices.ContainsFunc(list.Nodes, func(n *pb.NodeInfo) bool { return n.NodeId == id && n.Alive })
	})
}
