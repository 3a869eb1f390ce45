package node

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// Init makes the cluster on one node, the one with the lowest address. The other nodes forward the call to it.
//
//	preflight   every node answers and belongs to no cluster                     crash: nothing has happened
//	writeIdent  ident and meta replica of the first node, synced                 crash: that node resumes at boot
//	adopt       ident and meta replica of the others, synced, repeated           (bootstrapLoop)
//	create      the meta leader makes first replicas, repeated, clears flags     (bootstrapLoop, any meta leader)
//	finish      the bootstrap record is removed                                  Init returns
//
// After writeIdent, all that is left to do follows from the bootstrap record in the meta shard. A second Init on any node
// finds the ident and waits for the same end.

// Init implements AdminService.
func (s *adminService) Init(ctx context.Context, req *pb.InitRequest) (*pb.InitResponse, error) {
	n := s.n
	nodes := slices.Clone(req.Nodes)
	if len(nodes) == 0 {
		nodes = []string{n.addr}
	}
	slices.Sort(nodes)
	nodes = slices.Compact(nodes)
	if _, ok := n.eng.Ident(); !ok && !caller.IsForwarded(ctx) && nodes[0] != n.addr {
		cc, err := n.conns.To(nodes[0])
		if err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
		resp, err := pb.NewAdminServiceClient(cc).Init(caller.Forward(ctx), &pb.InitRequest{Nodes: nodes, Splits: req.Splits})
		if err != nil {
			return nil, status.Errorf(status.Code(err), "init by %s: %s", nodes[0], status.Convert(err).Message())
		}
		return resp, nil
	}
	existed, err := n.bootstrap(ctx, nodes, req.Splits)
	if err != nil {
		return nil, err
	}
	resp, err := n.awaitBootstrap(ctx, nodes, existed)
	if err == nil && !existed {
		n.member.Load().access.awaitFirst(ctx)
	}
	return resp, err
}

// bootstrap makes the cluster if this node belongs to none.
func (n *Node) bootstrap(ctx context.Context, nodes []string, splits [][]byte) (existed bool, err error) {
	if err := n.lockInit(ctx); err != nil {
		return false, status.FromContextError(err).Err()
	}
	defer n.unlockInit()
	if _, ok := n.eng.Ident(); ok {
		return true, n.checkMembers(ctx, nodes)
	}
	n.bootstrapping.Store(true)
	defer n.bootstrapping.Store(false)
	records, v, err := n.preflight(ctx, nodes)
	if err != nil {
		return false, err
	}
	c := placement.Cluster{ID: n.secure.certified().Cluster, CreatedMS: uint64(n.cfg.Clock.Wall().UnixMilli())}
	if c.ID.IsZero() {
		rand.Read(c.ID[:]) // never fails
	}
	f, err := placement.NewNumberedBootstrap(c, records, splits)
	if err != nil {
		return false, status.Error(codes.InvalidArgument, err.Error())
	}
	f.Version = v
	meta, _ := f.Descriptors()
	n.log.Info("making a cluster", "version", uint32(v), "cluster", c.ID.String(), "nodes", nodes, "shards", len(f.Splits)+1)
	who := caller.Requester(ctx)
	n.founder.Store(&who) // before the node becomes a member, which writes the first access document
	if err := n.writeIdent(identOf(c.ID, f.Nodes[0].ID, meta, bootstrapAddrs(f)), f.Contents(), v); err != nil {
		n.founder.Store(nil)
		return false, status.Errorf(codes.Internal, "init: %v", err)
	}
	return false, nil
}

// preflight asks every node whether it can take part. It returns their records, with this node's first, and the highest
// cluster version that all of them speak.
func (n *Node) preflight(ctx context.Context, nodes []string) ([]placement.Node, clusterversion.Version, error) {
	v := n.speaks.Greatest
	records := []placement.Node{{
		ID: n.secure.certified().Node, Address: n.addr, HTTP: n.publicHTTP(), Version: n.cfg.Version, Labels: n.cfg.Labels,
	}}
	seen := map[string]string{n.addr: n.addr}
	for i, addr := range nodes {
		// A forwarded call came to the lowest address. That is this node, whatever its own name for itself.
		if i == 0 || addr == n.addr {
			continue
		}
		st, err := n.conns.NodeStatus(ctx, addr)
		if err != nil {
			return nil, 0, status.Errorf(codes.Unavailable, "node %s does not answer, nothing was changed: %v",
				addr, status.Convert(err).Message())
		}
		if st.ClusterId != "" {
			return nil, 0, status.Errorf(codes.FailedPrecondition,
				"node %s belongs to cluster %s and refuses another one (exit code %d): use an empty data directory",
				addr, st.ClusterId, engine.ExitOtherCluster)
		}
		if st.Waiting != waitingText {
			return nil, 0, status.Errorf(codes.Aborted, "node %s is %s: try again", addr, st.Waiting)
		}
		if other, dup := seen[st.Address]; dup {
			return nil, 0, status.Errorf(codes.InvalidArgument, "%s and %s are the same node (%s)", other, addr, st.Address)
		}
		if err := n.secure.checkFirst(st); err != nil {
			return nil, 0, err
		}
		seen[st.Address] = addr
		v = min(v, max(spoken(st.Versions).Greatest, clusterversion.V1))
		records = append(records, placement.Node{
			ID: base.StoreID(st.Tls.GetNodeId()), Address: st.Address, Version: st.Version, Labels: st.Labels,
		})
	}
	return records, v, nil
}

// checkMembers fails if a reachable node of the list belongs to another cluster.
func (n *Node) checkMembers(ctx context.Context, nodes []string) error {
	id, _ := n.eng.Ident()
	for _, addr := range nodes {
		if addr == n.addr {
			continue
		}
		st, err := n.conns.NodeStatus(ctx, addr)
		if err == nil && st.ClusterId != "" && st.ClusterId != id.Cluster.String() {
			return status.Errorf(codes.FailedPrecondition,
				"node %s belongs to cluster %s, %s to %s (exit code %d): name nodes of one cluster, or empty ones",
				addr, st.ClusterId, n.addr, id.Cluster, engine.ExitOtherCluster)
		}
	}
	return nil
}

// awaitBootstrap waits until the cluster is complete, or ctx ends. The work goes on without the caller.
func (n *Node) awaitBootstrap(ctx context.Context, nodes []string, existed bool) (*pb.InitResponse, error) {
	select {
	case <-n.serving:
	case <-ctx.Done():
		return nil, notFinished(ctx, nil)
	case <-n.drain:
		return nil, status.Error(codes.Unavailable, "the node is stopping; init goes on when it is back")
	}
	m := n.member.Load()
	t := time.NewTicker(cluster.PollInterval)
	defer t.Stop()
	for {
		f, err := m.dir.Bootstrap(ctx)
		if err == nil && f == nil {
			if !existed {
				n.awaitLeaders(ctx)
			}
			return m.initDone(ctx, nodes, existed)
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil, notFinished(ctx, err)
		case <-n.drain:
			return nil, status.Error(codes.Unavailable, "the node is stopping; init goes on when it is back")
		}
	}
}

// leadersTimeout bounds how long Init waits for the reports of the first leaders.
const leadersTimeout = 5 * time.Second

// awaitLeaders waits until every shard is reported whole and has a leader. A status right after Init then shows a working
// cluster. If the wait ends early, the cluster exists all the same.
func (n *Node) awaitLeaders(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leadersTimeout)
	defer cancel()
	ctx = metadata.NewIncomingContext(ctx, nil) // Init may have been forwarded here; this question may travel on
	t := time.NewTicker(cluster.PollInterval)
	defer t.Stop()
	for {
		st, err := (&adminService{n: n}).ClusterStatus(ctx, &pb.ClusterStatusRequest{})
		if err == nil && st.ShardsWithoutLeader == 0 && st.ShardsUnderReplicated == 0 {
			return
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return
		case <-n.drain:
			return
		}
	}
}

func notFinished(ctx context.Context, err error) error {
	text := "the cluster is made but not all of its shards yet; it goes on by itself, repeat the call to wait"
	if err != nil {
		text += ": " + err.Error()
	}
	return status.Error(status.FromContextError(ctx.Err()).Code(), text)
}

// initDone counts the shards and checks that every node asked for is a member.
func (m *member) initDone(ctx context.Context, nodes []string, existed bool) (*pb.InitResponse, error) {
	records, err := m.dir.Nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	members := map[string]bool{m.n.addr: true}
	for _, r := range records {
		members[r.Address] = true
	}
	for _, addr := range nodes {
		if !existed || members[addr] {
			continue
		}
		if st, err := m.n.conns.NodeStatus(ctx, addr); err == nil && st.ClusterId == "" {
			return nil, status.Errorf(codes.FailedPrecondition,
				"cluster %s exists and node %s does not belong to it: start that node with --join", m.cluster, addr)
		}
	}
	shards := 0
	for after := []byte(nil); ; {
		page, next, err := m.dir.ListShards(ctx, after, 1000)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		for _, s := range page {
			if bytes.Compare(s.Desc.Start, base.UserEnd()) < 0 {
				shards++
			}
		}
		if after = next; next == nil {
			break
		}
	}
	return &pb.InitResponse{ClusterId: m.cluster.String(), Existed: existed, Shards: uint32(shards)}, nil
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
	// createPage is how many shards are made before their flags are cleared.
	createPage = 512
	// createAtOnce is how many replicas a store makes at the same time: each needs a synced write, and they share syncs.
	createAtOnce = 64
)

// bootstrapLoop finishes the making of the cluster. It runs at every start of every node. While this node has a replica
// of the meta shard, which may come later, the loop looks for the bootstrap record. It ends once a replica has none.
//
// The first node adopts the others, because the meta shard may have no quorum before that. The leader of the meta shard
// adopts nodes as well, and makes the shards.
func (m *member) bootstrapLoop(ctx context.Context) {
	adopted := map[base.StoreID]bool{m.self: true}
	var last string
	for {
		if !m.meta.IsHere() {
			if pause(ctx, m.n.cfg.Settings.ReportInterval); ctx.Err() != nil {
				return
			}
			continue
		}
		f, err := m.pendingBootstrap()
		if err == nil && f == nil {
			if m.meta.IsHere() { // it was there when the record was not
				return
			}
			continue
		}
		if err == nil {
			err = m.advanceBootstrap(ctx, f, adopted)
		}
		if ctx.Err() != nil {
			return
		}
		if err != nil && err.Error() != last {
			last = err.Error()
			m.log.Warn("making the cluster: will be repeated", "err", err)
		}
		if pause(ctx, bootstrapPoll); ctx.Err() != nil {
			return
		}
	}
}

// pendingBootstrap reads the bootstrap record from the local replica of the meta shard. If that is behind, steps are repeated.
func (m *member) pendingBootstrap() (*placement.Bootstrap, error) {
	_, v, ok, err := m.n.eng.Get(placement.BootstrapKey(), nil)
	if err != nil {
		return nil, fmt.Errorf("read founding record: %w", err)
	}
	if !ok {
		return nil, nil
	}
	return placement.DecodeBootstrap(v)
}

// advanceBootstrap takes the next steps that are up to this node. adopted has the nodes that are members already.
func (m *member) advanceBootstrap(ctx context.Context, f *placement.Bootstrap, adopted map[base.StoreID]bool) error {
	_, leads := m.meta.Leads()
	if !leads && m.self != f.Nodes[0].ID {
		return nil
	}
	// The local replica may be far behind. If the cluster is finished, nobody is adopted: an empty node at one of the
	// first addresses has lost its disk and must not come back under its old id. The first node need not ask during its
	// first life, and without a quorum there is nobody to ask.
	if leads || m.incarnation > 1 {
		ask, cancel := context.WithTimeout(ctx, cluster.ForwardTimeout)
		now, err := m.dir.Bootstrap(ask)
		cancel()
		if err == nil && now == nil {
			return nil
		}
	}
	errs := []error{m.adoptAll(ctx, f, adopted)}
	if _, leads = m.meta.Leads(); !leads {
		return errors.Join(errs...)
	}
	open, err := m.createShards(ctx)
	errs = append(errs, err)
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if open == 0 && len(adopted) == len(f.Nodes) {
		if err := m.dir.FinishBootstrap(ctx); err != nil {
			return err
		}
		m.log.Info("cluster is made", "cluster", m.cluster.String())
	}
	return nil
}

// adoptAll asks those of the first nodes to become members that are not known to be.
func (m *member) adoptAll(ctx context.Context, f *placement.Bootstrap, adopted map[base.StoreID]bool) error {
	meta, _ := f.Descriptors()
	var contents []*pb.KeyValue
	var errs []error
	for _, r := range f.Nodes {
		if adopted[r.ID] {
			continue
		}
		// A registered node is a member. If it were adopted again after the loss of its disk, a voter without its log
		// would come back under its old id.
		if ok, err := m.hasRegistered(r.ID); err != nil || ok {
			adopted[r.ID] = ok
			if err != nil {
				delete(adopted, r.ID)
				errs = append(errs, err)
			}
			continue
		}
		if contents == nil {
			for _, p := range f.Contents() {
				contents = append(contents, &pb.KeyValue{Key: p.Key, Value: p.Value})
			}
		}
		req := &pb.AdoptRequest{
			ClusterId: m.cluster[:], NodeId: uint64(r.ID), MetaDescriptor: meta.Append(nil), MetaData: contents,
			Addresses: map[uint64]string{}, Versions: &pb.Versions{Cluster: uint32(f.Version)},
		}
		for id, addr := range bootstrapAddrs(f) {
			req.Addresses[uint64(id)] = addr
		}
		if err := m.adopt(ctx, r, req); err != nil {
			errs = append(errs, fmt.Errorf("adopt %s at %s: %w", r.ID, r.Address, err))
			continue
		}
		adopted[r.ID] = true
		if err := m.n.crashPoint("node adopted"); err != nil {
			return err
		}
	}
	return errors.Join(errs...)
}

func (m *member) adopt(ctx context.Context, r placement.Node, req *pb.AdoptRequest) error {
	cc, err := m.n.conns.To(r.Address)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	_, err = pb.NewInternalServiceClient(cc).Adopt(ctx, req)
	return err
}

func (m *member) hasRegistered(id base.StoreID) (bool, error) {
	_, v, ok, err := m.n.eng.Get(placement.NodeKey(id), nil)
	if err != nil || !ok {
		return false, err
	}
	r, err := placement.DecodeNode(v)
	return r.Incarnation > 0, err
}

// createShards makes the replicas of the shards that are marked as creating. It clears the mark of those that exist on
// all their stores, and returns how many are left.
func (m *member) createShards(ctx context.Context) (open int, err error) {
	for {
		shards, err := m.dir.Creating(ctx, createPage)
		if err != nil || len(shards) == 0 {
			return 0, err
		}
		byStore := map[base.StoreID][]*base.Descriptor{}
		for _, s := range shards {
			for _, r := range s.Desc.Replicas {
				byStore[r.Store] = append(byStore[r.Store], s.Desc)
			}
		}
		missing, err := m.createOn(ctx, byStore)
		if perr := m.n.crashPoint("replicas made"); perr != nil {
			return len(shards), perr
		}
		var made []*base.Descriptor
		for _, s := range shards {
			if !missing[s.Desc.Shard] {
				made = append(made, s.Desc)
			}
		}
		if merr := m.dir.MarkCreated(ctx, made); merr != nil {
			return len(shards), errors.Join(err, merr)
		}
		if err != nil {
			return len(shards) - len(made), err
		}
		if err := m.n.crashPoint("flags cleared"); err != nil {
			return len(shards), err
		}
	}
}

// createOn asks all stores at the same time to make replicas. It returns the shards that some store has not made.
func (m *member) createOn(ctx context.Context, byStore map[base.StoreID][]*base.Descriptor) (
	map[base.ShardID]bool, error) {
	var mu sync.Mutex
	var errs []error
	missing := map[base.ShardID]bool{}
	var wg sync.WaitGroup
	for id, descs := range byStore {
		wg.Go(func() {
			err := m.createAt(ctx, id, descs)
			if err == nil {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			errs = append(errs, fmt.Errorf("make %d replicas on %s: %w", len(descs), id, err))
			for _, d := range descs {
				missing[d.Shard] = true
			}
		})
	}
	wg.Wait()
	return missing, errors.Join(errs...)
}

func (m *member) createAt(ctx context.Context, id base.StoreID, descs []*base.Descriptor) error {
	if id == m.self {
		return m.create(descs)
	}
	c, err := m.peers.Internal(id)
	if err != nil {
		return err
	}
	req := &pb.CreateReplicasRequest{ClusterId: m.cluster[:]}
	for _, d := range descs {
		req.Descriptors = append(req.Descriptors, d.Append(nil))
	}
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.CallTimeout)
	defer cancel()
	_, err = c.CreateReplicas(ctx, req)
	return err
}

// create makes the replicas of new shards on this store. The first listed replica of each shard campaigns.
func (m *member) create(descs []*base.Descriptor) error {
	var mu sync.Mutex
	var errs []error
	var wg sync.WaitGroup
	for from := range min(createAtOnce, len(descs)) {
		wg.Go(func() {
			for i := from; i < len(descs); i += createAtOnce {
				d := descs[i]
				err := m.store.Create(d, nil, len(d.Replicas) > 0 && d.Replicas[0].Store == m.self)
				if err != nil {
					mu.Lock()
					errs = append(errs, fmt.Errorf("make replica of %s: %w", d, err))
					mu.Unlock()
					return
				}
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// CreateReplicas implements InternalService.
func (s *internalService) CreateReplicas(ctx context.Context, req *pb.CreateReplicasRequest) (
	*pb.CreateReplicasResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	var descs []*base.Descriptor
	for _, b := range req.Descriptors {
		d, rest, err := base.DecodeDescriptor(b)
		if err != nil || len(rest) > 0 {
			return nil, status.Errorf(codes.InvalidArgument, "create replicas: descriptor: %v", err)
		}
		if _, ok := d.ReplicaOn(m.self); !ok || d.Shard == base.MetaShard {
			return nil, status.Errorf(codes.InvalidArgument, "create replicas: %s is not for %s", d, m.self)
		}
		descs = append(descs, d)
	}
	if err := m.create(descs); err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "%v", err)
	}
	return &pb.CreateReplicasResponse{}, nil
}

// bootstrapVersion is the version of every row of the meta shard's first contents, the same on all replicas.
const bootstrapVersion = 1

// writeIdent makes this empty node a member. It writes the replica of the meta shard, if the descriptor lists one here,
// and then the ident. Each is synced. v is the cluster's version. The caller holds the init token and has seen that there
// is no ident.
//
// Only the ident makes the node a member. A crash before it leaves an empty node, and the next attempt clears what this
// one wrote.
func (n *Node) writeIdent(id engine.Ident, contents []placement.Pair, v clusterversion.Version) error {
	v = max(v, clusterversion.V1)
	if err := n.speaks.Check("the node at "+n.addr, v); err != nil {
		return err
	}
	if rep, ok := id.Meta.ReplicaOn(id.Store); ok {
		kvs := make([]engine.KV, len(contents))
		for i, p := range contents {
			kvs[i] = engine.KV{Key: p.Key, Value: p.Value}
		}
		b := n.eng.NewBatch()
		defer b.Close()
		b.DeleteRange(base.SystemStart(), base.SystemEnd())
		b.CreateReplica(id.Meta, rep.Replica, bootstrapVersion, kvs)
		if err := n.eng.Commit(b, true); err != nil {
			return fmt.Errorf("write first replica of the meta shard: %w", err)
		}
	}
	if err := n.crashPoint("meta replica written"); err != nil {
		return err
	}
	if err := n.eng.RaiseVersion(v); err != nil {
		return err
	}
	if err := n.eng.WriteIdent(id); err != nil {
		return fmt.Errorf("write ident: %w", err)
	}
	if err := n.crashPoint("ident written"); err != nil {
		return err
	}
	close(n.identSet)
	n.log.Info("became a member", "cluster", id.Cluster.String(), "node", id.Store.String())
	return nil
}

// identOf builds the ident of a new member.
func identOf(c base.ClusterID, self base.StoreID, meta *base.Descriptor, addrs map[base.StoreID]string) engine.Ident {
	id := engine.Ident{Cluster: c, Store: self, Meta: meta}
	for _, s := range slices.Sorted(maps.Keys(addrs)) {
		if s != self {
			id.Peers = append(id.Peers, engine.PeerRecord{Store: s, Addr: addrs[s]})
		}
	}
	return id
}

// Adopt implements InternalService: the first node makes this one a member.
func (s *internalService) Adopt(ctx context.Context, req *pb.AdoptRequest) (*pb.AdoptResponse, error) {
	n := s.n
	c, err := clusterID(req.ClusterId)
	if err != nil {
		return nil, err
	}
	meta, rest, err := base.DecodeDescriptor(req.MetaDescriptor)
	if err != nil || len(rest) > 0 || meta.Shard != base.MetaShard || req.NodeId == 0 {
		return nil, status.Errorf(codes.InvalidArgument, "adopt: node %d with meta descriptor %v: %v", req.NodeId, meta, err)
	}
	if err := n.lockInit(ctx); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	defer n.unlockInit()
	if id, ok := n.eng.Ident(); ok {
		if id.Cluster != c {
			return nil, otherCluster(n.addr, id.Cluster, c)
		}
		if id.Store != base.StoreID(req.NodeId) {
			return nil, status.Errorf(codes.FailedPrecondition,
				"node %s is %s of this cluster, not n%d (exit code %d)", n.addr, id.Store, req.NodeId, engine.ExitOtherStore)
		}
		return &pb.AdoptResponse{Incarnation: id.Incarnation}, nil
	}
	if err := n.secure.checkNumber(c, base.StoreID(req.NodeId)); err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "adopt: %v", err)
	}
	contents := make([]placement.Pair, len(req.MetaData))
	for i, kv := range req.MetaData {
		if len(kv.Key) < 2 || kv.Key[0] != base.SpaceSystem {
			return nil, status.Errorf(codes.InvalidArgument, "adopt: key %x lies outside the meta shard", kv.Key)
		}
		contents[i] = placement.Pair{Key: kv.Key, Value: kv.Value}
	}
	if err := n.writeIdent(identOf(c, base.StoreID(req.NodeId), meta, cluster.AddressMap(req.Addresses)), contents,
		clusterversion.Version(req.Versions.GetCluster())); err != nil {
		return nil, status.Errorf(codes.Internal, "adopt: %v", err)
	}
	return &pb.AdoptResponse{}, nil
}

// otherCluster is the refusal by a node of cluster have, to a caller of cluster want.
func otherCluster(addr string, have, want base.ClusterID) error {
	return status.Errorf(codes.FailedPrecondition,
		"node %s belongs to cluster %s and refuses cluster %s (exit code %d): use an empty data directory",
		addr, have, want, engine.ExitOtherCluster)
}

func clusterID(b []byte) (c base.ClusterID, err error) {
	if len(b) != len(c) {
		return c, status.Errorf(codes.InvalidArgument, "cluster id of %d bytes, want %d", len(b), len(c))
	}
	copy(c[:], b)
	return c, nil
}

// joinLoop asks the members at Config.Join for membership. It ends when one of them agrees, when the node becomes a
// member in another way, or with ctx.
func (n *Node) joinLoop(ctx context.Context) error {
	nonce := make([]byte, 16)
	rand.Read(nonce) // never fails
	pause := 100 * time.Millisecond
	for {
		for _, addr := range n.cfg.Join {
			done, err := n.join(ctx, addr, nonce)
			if done {
				return err
			}
			if err != nil && ctx.Err() == nil {
				n.log.Info("join: no answer yet", "addr", addr, "err", err)
			}
		}
		t := time.NewTimer(pause)
		select {
		case <-ctx.Done():
			t.Stop()
			return nil
		case <-n.identSet:
			t.Stop()
			return nil
		case <-t.C:
		}
		pause = min(2*pause, 2*time.Second)
	}
}

// join asks one member. done: the node has joined, or asking again is useless.
func (n *Node) join(ctx context.Context, addr string, nonce []byte) (done bool, err error) {
	if addr == n.addr {
		return false, nil
	}
	cc, err := n.conns.To(addr)
	if err != nil {
		return false, err
	}
	ask, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	resp, err := pb.NewInternalServiceClient(cc).Join(ask, &pb.JoinRequest{
		Address: n.addr, HttpAddress: n.publicHTTP(), Labels: n.cfg.Labels, Version: n.cfg.Version, Nonce: nonce,
		NodeId: uint64(n.secure.certified().Node), Versions: n.ownVersions(),
	})
	if err != nil {
		return joinRefused(err)
	}
	c, err := clusterID(resp.ClusterId)
	if err != nil {
		return false, err
	}
	if err := n.secure.checkNumber(c, base.StoreID(resp.NodeId)); err != nil {
		return true, fmt.Errorf("join %s: %w", addr, err)
	}
	meta, _, err := base.DecodeDescriptor(resp.MetaDescriptor)
	if err != nil {
		return false, fmt.Errorf("join answer of %s: %w", addr, err)
	}
	if err := n.lockInit(ctx); err != nil {
		return true, nil
	}
	defer n.unlockInit()
	if _, ok := n.eng.Ident(); ok {
		return true, nil
	}
	n.hearAccess(resp.Access)
	return true, n.writeIdent(identOf(c, base.StoreID(resp.NodeId), meta, cluster.AddressMap(resp.Addresses)), nil,
		clusterversion.Version(resp.Versions.GetCluster()))
}

// Join implements InternalService: a node without ident asks to become a member.
func (s *internalService) Join(ctx context.Context, req *pb.JoinRequest) (*pb.JoinResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
		return nil, err
	}
	// One of the first nodes may have --join set as well. It is then adopted under the id in the first contents.
	f, err := m.dir.Bootstrap(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	if f != nil {
		return nil, status.Error(codes.Unavailable, "the cluster is still being made: ask again")
	}
	id, err := m.giveNumber(ctx, req)
	if err != nil {
		return nil, err
	}
	nodes, err := m.dir.Nodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	resp := &pb.JoinResponse{
		ClusterId: m.cluster[:], NodeId: uint64(id), MetaDescriptor: m.meta.Desc().Append(nil), Addresses: map[uint64]string{},
		Versions: m.n.ownVersions(), Access: m.n.eng.Access(),
	}
	for _, r := range nodes {
		resp.Addresses[uint64(r.ID)] = r.Address
	}
	m.log.Info("node joined", "joined", id.String(), "addr", req.Address)
	return resp, nil
}
