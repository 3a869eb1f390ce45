package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// replicaCreator is the part of shard.Store that the bootstrap uses.
type replicaCreator interface {
	Create(d *base.Descriptor, data []engine.KV, campaign bool) error
}

// BootstrapperConfig holds the dependencies of a [Bootstrapper].
type BootstrapperConfig struct {
	Peers    *cluster.Peers
	Meta     *cluster.Meta
	Dir      *placement.Directory
	Store    replicaCreator
	Engine   *engine.Engine
	Versions *LocalVersions
	// ReportNow wakes the node's reporter.
	ReportNow cluster.Wakeup
	// PollInterval is how often a node without a replica of the meta shard checks whether it has received one.
	PollInterval time.Duration

	// Init calls ClusterStatus before it returns, so that its caller finds a working cluster.
	ClusterStatus func(context.Context, *pb.ClusterStatusRequest) (*pb.ClusterStatusResponse, error)

	CrashPoint func(name string) error // lets tests kill the node between two steps
	Logger     *slog.Logger
}

// Bootstrapper finishes the creation of a cluster that [Enroller.Init] has begun, and admits nodes that join later. It keeps no
// state of its own: every step follows from the meta shard and may be repeated.
type Bootstrapper struct {
	cfg  BootstrapperConfig
	self cluster.Self
}

// NewBootstrapper returns the Bootstrapper of a member.
func NewBootstrapper(cfg BootstrapperConfig) *Bootstrapper {
	return &Bootstrapper{cfg: cfg, self: cfg.Peers.Self}
}

func bootstrapAddrs(f *placement.Bootstrap) map[base.StoreID]string {
	out := make(map[base.StoreID]string, len(f.Nodes))
	for _, r := range f.Nodes {
		out[r.ID] = r.Address
	}
	return out
}

const (
	bootstrapPoll = 50 * time.Millisecond
	// createPage is how many shards are created before their "creating" flags are cleared.
	createPage = 512
	// createAtOnce is how many replicas a store creates concurrently. Each needs a synced write, and concurrent writes share a sync.
	createAtOnce = 64
)

// Run finishes the creation of the cluster. It runs after every start of every node. Whenever the node has a replica of the meta
// shard, Run looks for the bootstrap record, and it returns once that record is gone.
//
// The founder adopts the other nodes, because the meta shard may have no quorum before that. The meta leader also adopts nodes, and
// it creates the shards.
func (b *Bootstrapper) Run(ctx context.Context) {
	adopted := map[base.StoreID]bool{b.self.Store: true}
	var last string
	for ctx.Err() == nil {
		if !b.cfg.Meta.IsHere() {
			ctxutil.Sleep(ctx, b.cfg.PollInterval)
			continue
		}
		f, err := PendingBootstrap(b.cfg.Engine)
		if err == nil && f == nil {
			if b.cfg.Meta.IsHere() { // the replica was present during the read, so the record is really gone
				return
			}
			continue
		}
		if err == nil {
			err = b.advanceBootstrap(ctx, f, adopted)
		}
		if ctx.Err() != nil {
			return
		}
		if err != nil && err.Error() != last {
			last = err.Error()
			b.cfg.Logger.Warn("cannot finish creating the cluster yet; will retry", "err", err)
		}
		ctxutil.Sleep(ctx, bootstrapPoll)
	}
}

// PendingBootstrap reads the bootstrap record from the local replica of the meta shard. It returns nil once the cluster has been
// created. A stale read only repeats some steps.
func PendingBootstrap(eng *engine.Engine) (*placement.Bootstrap, error) {
	_, v, ok, err := eng.Get(placement.BootstrapKey(), nil)
	if err != nil {
		return nil, fmt.Errorf("read bootstrap record: %w", err)
	}
	if !ok {
		return nil, nil
	}
	return placement.DecodeBootstrap(v)
}

// advanceBootstrap takes the next steps that are this node's job. adopted holds the nodes that are known to be members.
func (b *Bootstrapper) advanceBootstrap(ctx context.Context, f *placement.Bootstrap, adopted map[base.StoreID]bool) error {
	_, leads := b.cfg.Meta.Leads()
	if !leads && b.self.Store != f.Nodes[0].ID {
		return nil
	}
	// The local replica may be far behind, so check that the cluster is still unfinished. Once it is finished, an empty node at
	// a founding address has lost its disk and must not return under its old id. The founder can skip the check in its first
	// incarnation. Without a quorum the check fails, and adoption goes ahead.
	if leads || b.self.Incarnation > 1 {
		ask, cancel := context.WithTimeout(ctx, cluster.ForwardTimeout)
		now, err := b.cfg.Dir.Bootstrap(ask)
		cancel()
		if err == nil && now == nil {
			return nil
		}
	}
	errs := []error{b.adoptAll(ctx, f, adopted)}
	if _, leads = b.cfg.Meta.Leads(); !leads {
		return errors.Join(errs...)
	}
	open, err := b.createShards(ctx)
	errs = append(errs, err)
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if open == 0 && len(adopted) == len(f.Nodes) {
		if err := b.cfg.Dir.FinishBootstrap(ctx); err != nil {
			return err
		}
		b.cfg.Logger.Info("the cluster is created", "cluster", b.self.Cluster.String())
	}
	return nil
}

// adoptAll adopts the founding nodes that are not known to be members.
func (b *Bootstrapper) adoptAll(ctx context.Context, f *placement.Bootstrap, adopted map[base.StoreID]bool) error {
	meta, _ := f.Descriptors()
	version := max(f.Version, clusterversion.Oldest) // an older release may have begun the cluster
	var contents []*pb.KeyValue
	var errs []error
	for _, r := range f.Nodes {
		if adopted[r.ID] {
			continue
		}
		// A registered node is a member. If it were adopted again after the loss of its disk, a voter without its log
		// would come back under its old id.
		if ok, err := b.hasRegistered(r.ID); err != nil {
			errs = append(errs, err)
			continue
		} else if ok {
			adopted[r.ID] = true
			continue
		}
		if contents == nil {
			for _, p := range f.Contents() {
				contents = append(contents, &pb.KeyValue{Key: p.Key, Value: p.Value})
			}
		}
		req := &pb.AdoptRequest{
			ClusterId: b.self.Cluster[:], NodeId: uint64(r.ID), MetaDescriptor: meta.Append(nil), MetaData: contents,
			Addresses: map[uint64]string{}, Versions: &pb.Versions{Cluster: uint32(version)},
		}
		req.Access = b.cfg.Engine.Access()
		for id, addr := range bootstrapAddrs(f) {
			req.Addresses[uint64(id)] = addr
		}
		if err := b.adopt(ctx, r, req); err != nil {
			errs = append(errs, fmt.Errorf("adopt %s at %s: %w", r.ID, r.Address, err))
			continue
		}
		adopted[r.ID] = true
		if err := b.cfg.CrashPoint("node adopted"); err != nil {
			return err
		}
	}
	return errors.Join(errs...)
}

func (b *Bootstrapper) adopt(ctx context.Context, r placement.Node, req *pb.AdoptRequest) error {
	cc, err := b.cfg.Peers.Conns.To(r.Address)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	_, err = pb.NewInternalServiceClient(cc).Adopt(ctx, req)
	return err
}

func (b *Bootstrapper) hasRegistered(id base.StoreID) (bool, error) {
	_, v, ok, err := b.cfg.Engine.Get(placement.NodeKey(id), nil)
	if err != nil || !ok {
		return false, err
	}
	r, err := placement.DecodeNode(v)
	return r.Incarnation > 0, err
}

// createShards creates the replicas of the shards that are flagged as "creating". It clears the flag of each shard that has all
// its replicas, and returns the number of shards that are left.
func (b *Bootstrapper) createShards(ctx context.Context) (open int, err error) {
	for {
		shards, err := b.cfg.Dir.Creating(ctx, createPage)
		if err != nil || len(shards) == 0 {
			return 0, err
		}
		byStore := map[base.StoreID][]*base.Descriptor{}
		for _, s := range shards {
			for _, r := range s.Desc.Replicas {
				byStore[r.Store] = append(byStore[r.Store], s.Desc)
			}
		}
		missing, err := b.createOn(ctx, byStore)
		if perr := b.cfg.CrashPoint("replicas made"); perr != nil {
			return len(shards), perr
		}
		var made []*base.Descriptor
		for _, s := range shards {
			if !missing[s.Desc.Shard] {
				made = append(made, s.Desc)
			}
		}
		if merr := b.cfg.Dir.MarkCreated(ctx, made); merr != nil {
			return len(shards), errors.Join(err, merr)
		}
		if err != nil {
			return len(shards) - len(made), err
		}
		if err := b.cfg.CrashPoint("flags cleared"); err != nil {
			return len(shards), err
		}
	}
}

// createOn asks all nodes concurrently to create replicas. It returns the shards that still lack a replica.
func (b *Bootstrapper) createOn(ctx context.Context, byStore map[base.StoreID][]*base.Descriptor) (
	map[base.ShardID]bool, error) {
	ids, missing := slices.Collect(maps.Keys(byStore)), map[base.ShardID]bool{}
	errs := ctxutil.Gather(ids, func(id base.StoreID) error { return b.createAt(ctx, id, byStore[id]) })
	for i, id := range ids {
		if errs[i] == nil {
			continue
		}
		errs[i] = fmt.Errorf("create %d replicas on %s: %w", len(byStore[id]), id, errs[i])
		for _, d := range byStore[id] {
			missing[d.Shard] = true
		}
	}
	return missing, errors.Join(errs...)
}

func (b *Bootstrapper) createAt(ctx context.Context, id base.StoreID, descs []*base.Descriptor) error {
	if id == b.self.Store {
		return b.create(descs)
	}
	req := &pb.CreateReplicasRequest{ClusterId: b.self.Cluster[:]}
	for _, d := range descs {
		req.Descriptors = append(req.Descriptors, d.Append(nil))
	}
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	_, err := b.cfg.Peers.Internal(id).CreateReplicas(ctx, req)
	return err
}

// create creates the replicas of new shards on this node. The first listed replica of each shard campaigns.
func (b *Bootstrapper) create(descs []*base.Descriptor) error {
	errs := make([]error, min(createAtOnce, len(descs))) // one for each goroutine
	var wg sync.WaitGroup
	for from := range errs {
		wg.Go(func() {
			for i := from; i < len(descs); i += createAtOnce {
				d := descs[i]
				if err := b.cfg.Store.Create(d, nil, len(d.Replicas) > 0 && d.Replicas[0].Store == b.self.Store); err != nil {
					errs[from] = fmt.Errorf("create replica of %s: %w", d, err)
					return
				}
			}
		})
	}
	wg.Wait()
	b.cfg.ReportNow.Poke() // or the driver's first round would take the node for empty, and move replicas to it
	return errors.Join(errs...)
}

// CreateReplicas implements the RPC of InternalService.
func (b *Bootstrapper) CreateReplicas(_ context.Context, req *pb.CreateReplicasRequest) (
	*pb.CreateReplicasResponse, error) {
	var descs []*base.Descriptor
	for _, encoded := range req.Descriptors {
		d, rest, err := base.DecodeDescriptor(encoded)
		if err != nil || len(rest) > 0 {
			return nil, status.Errorf(codes.InvalidArgument, "create replicas: descriptor: %v", err)
		}
		if _, ok := d.ReplicaOn(b.self.Store); !ok || d.Shard == base.MetaShard {
			return nil, status.Errorf(codes.InvalidArgument, "create replicas: %s lists no replica to create on %s", d, b.self.Store)
		}
		descs = append(descs, d)
	}
	if err := b.create(descs); err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "%v", err)
	}
	return &pb.CreateReplicasResponse{}, nil
}

// Admit implements the RPC Join of InternalService, by which an empty node asks to become a member.
func (b *Bootstrapper) Admit(ctx context.Context, req *pb.JoinRequest) (*pb.JoinResponse, error) {
	// A founding node may have --join set as well. It must wait for its adoption, under the id in the bootstrap record.
	f, err := b.cfg.Dir.Bootstrap(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if f != nil {
		return nil, status.Error(codes.Unavailable, "the cluster is still being created: try again")
	}
	if err := b.checkStoreKey(ctx, req); err != nil {
		return nil, err
	}
	id, err := b.assignID(ctx, req)
	if err != nil {
		return nil, err
	}
	nodes, _, err := b.cfg.Dir.CurrentNodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.JoinResponse{
		ClusterId: b.self.Cluster[:], NodeId: uint64(id), MetaDescriptor: b.cfg.Meta.Desc().Append(nil),
		Addresses: map[uint64]string{}, Versions: b.cfg.Versions.Message(), Access: b.cfg.Engine.Access(),
	}
	for _, r := range nodes {
		resp.Addresses[uint64(r.ID)] = r.Address
	}
	b.cfg.Logger.Info("node joined", "joined", id.String(), "addr", req.Address)
	return resp, nil
}

// assignID records a new node in the meta shard. A node with a certificate gets the id that the certificate names, or
// the first unused id of its pod.
func (b *Bootstrapper) assignID(ctx context.Context, req *pb.JoinRequest) (base.StoreID, error) {
	r := placement.Node{
		ID: base.StoreID(req.NodeId), Address: req.Address, HTTP: req.HttpAddress, Version: req.Version, Labels: req.Labels,
	}
	var id base.StoreID
	var err error
	switch who := caller.Of(ctx); {
	case who.Pod != "":
		for r.ID = who.Node; ; r.ID += pki.PodIDStep {
			id, err = b.cfg.Dir.JoinAs(ctx, req.Nonce, r, RangeOf(req.Versions))
			if !errors.As(err, new(*placement.NumberError)) {
				break
			}
		}
	case r.ID == 0:
		id, err = b.cfg.Dir.Join(ctx, req.Nonce, r, RangeOf(req.Versions))
	default:
		id, err = b.cfg.Dir.JoinAs(ctx, req.Nonce, r, RangeOf(req.Versions))
	}
	if taken, ok := errors.AsType[*placement.NumberError](err); ok {
		return 0, status.Error(codes.AlreadyExists, taken.Error())
	}
	if err != nil {
		return 0, cluster.DirectoryStatus(err)
	}
	return id, nil
}
