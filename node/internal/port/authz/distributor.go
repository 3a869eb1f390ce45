package authz

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

const (
	// leaderCopyAge is how stale the copy on the leader of the meta shard may be. Together with the report interval, it bounds
	// how long a change takes to reach all nodes.
	leaderCopyAge = 500 * time.Millisecond
	// confirmTimeout is how long Apply waits for all live nodes to confirm a document: a little over two report intervals.
	confirmTimeout = 3 * time.Second
)

// DistributorConfig is what a Distributor needs.
type DistributorConfig struct {
	Authorizer  *Authorizer
	Directory   *placement.Directory
	Certificate *pki.Credentials // this node's; nil without TLS
	Meta        *cluster.Meta
	LiveNodes   func(context.Context) ([]uint64, error) // the nodes that must confirm a new document
	Clock       clock.Clock
	Logger      *slog.Logger
}

// Distributor writes new versions of the access document to the meta shard, and spreads them in the responses to the nodes'
// reports. On the leader of the meta shard, it tracks which version each node has on disk.
type Distributor struct {
	cfg DistributorConfig

	mu       sync.Mutex
	at       time.Duration           // boot time of the last read from the meta shard; 0 if there was none
	reported map[base.StoreID]uint64 // the version in each node's last report
}

// NewDistributor returns a Distributor. It starts no goroutines.
func NewDistributor(cfg DistributorConfig) *Distributor {
	return &Distributor{cfg: cfg, reported: make(map[base.StoreID]uint64)}
}

// AddToReport adds to a report which version of the document this node has on disk.
func (s *Distributor) AddToReport(req *pb.ReportRequest) {
	if h := s.cfg.Authorizer.Document(); h != nil && h.recorded.Load() {
		req.AccessVersion = h.Record.Version
	}
}

// OnReport notes the version in another node's report, and adds the document to the response if that node is behind.
func (s *Distributor) OnReport(ctx context.Context, req *pb.ReportRequest, resp *pb.ReportResponse) {
	if !resp.NotLeader {
		if err := s.refresh(ctx, leaderCopyAge); err != nil {
			s.cfg.Logger.Debug("cannot read the access document; will retry", "err", err)
		}
		s.mu.Lock()
		s.reported[base.StoreID(req.NodeId)] = req.AccessVersion
		s.mu.Unlock()
	}
	if h := s.cfg.Authorizer.Document(); h != nil && h.Record.Version > req.AccessVersion {
		resp.Access = h.encoded
	}
}

// refresh updates this node's copy from the meta shard, unless the last read is more recent than age. If the meta shard is
// new, or was recovered to an older state, refresh writes this node's later version to it. Only the leader calls it.
func (s *Distributor) refresh(ctx context.Context, age time.Duration) error {
	now := s.cfg.Clock.Boot()
	s.mu.Lock()
	fresh := s.at != 0 && now-s.at < age
	s.mu.Unlock()
	if fresh {
		return nil
	}
	rec, err := s.cfg.Directory.Access(ctx)
	if err != nil {
		return err
	}
	h := s.cfg.Authorizer.Document()
	if h != nil && rec.Version < h.Record.Version {
		if h.Record.Version > 1 {
			s.cfg.Logger.Warn("the meta shard has an older access document than this node; writing the later version back",
				"has", rec.Version, "gets", h.Record.Version)
		}
		if rec, err = s.cfg.Directory.UpdateAccess(ctx, func(now placement.Access) (placement.Access, error) {
			if now.Version < h.Record.Version {
				return h.Record, nil
			}
			return now, nil
		}); err != nil {
			return err
		}
	}
	if rec.Version != 0 {
		s.cfg.Authorizer.Receive(rec.Append(nil))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at = max(s.at, now)
	return nil
}

// behind returns the nodes that have not yet reported the given version or a later one.
func (s *Distributor) behind(nodes []uint64, version uint64) []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(nodes), func(id uint64) bool { return s.reported[base.StoreID(id)] >= version })
}

// Await waits until the nodes have reported a version. It returns the nodes that did not report it in time.
func (s *Distributor) Await(ctx context.Context, nodes []uint64, version uint64) []uint64 {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	for {
		nodes = s.behind(nodes, version)
		if _, leads := s.cfg.Meta.Leads(); !leads && len(nodes) > 0 {
			nodes = s.behindAtLeader(ctx, nodes, version)
		}
		if len(nodes) == 0 || ctx.Err() != nil {
			return nodes
		}
		ctxutil.Sleep(ctx, cluster.PollInterval)
	}
}

// behindAtLeader is behind for a node that no longer leads the meta shard, and so no longer receives reports.
func (s *Distributor) behindAtLeader(ctx context.Context, nodes []uint64, version uint64) []uint64 {
	// The node asks in its own name, because the new document may have revoked the caller's rights.
	own, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	list, err := cluster.CallMetaLeader(own, s.cfg.Meta, &pb.ListNodesRequest{}, leadsAgain, pb.AdminServiceClient.ListNodes)
	if err != nil {
		return nodes
	}
	doc, err := cluster.CallMetaLeader(own, s.cfg.Meta, &pb.GetAccessRequest{}, leadsAgain, pb.AdminServiceClient.GetAccess)
	if err != nil || doc.Version < version {
		return nodes
	}
	// doc.Behind lists only the nodes that the leader considers alive.
	return slices.DeleteFunc(nodes, func(id uint64) bool {
		return !slices.Contains(doc.Behind, id) && slices.ContainsFunc(list.Nodes,
			func(n *pb.NodeInfo) bool { return n.NodeId == id && n.Alive })
	})
}

// leadsAgain fails a call of behindAtLeader if this node has become the leader again. Await then uses the reports.
func leadsAgain[Req, Resp any](context.Context, Req) (none Resp, _ error) {
	return none, errors.New("this node leads the meta shard again")
}

// AdmitFirst makes a principal the only admin of a cluster that has no access document. It returns once this node enforces a document,
// which is another one if the cluster already had one.
func (s *Distributor) AdmitFirst(ctx context.Context, who caller.Identity) error {
	ctx = caller.WithRequester(metadata.NewIncomingContext(ctx, nil), who)
	req := &pb.ApplyAccessRequest{
		Yaml:    "# Written for the program that embeds a node, which is the admin.\n" + string(access.First(who.Principal).Marshal()),
		Version: new(uint64),
	}
	apply := func(ctx context.Context, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
		return s.Apply(ctx, who, req)
	}
	for s.cfg.Authorizer.Version() == 0 {
		_, err := cluster.CallMetaLeader(ctx, s.cfg.Meta, req, apply, pb.AdminServiceClient.ApplyAccess)
		if !ctxutil.Sleep(ctx, cluster.PollInterval) {
			return rpc.WithOutcome(codes.Unavailable, rpc.NotDone,
				fmt.Sprintf("cannot write the first access document yet: %v", cmp.Or(err, ctx.Err())))
		}
	}
	return nil
}
