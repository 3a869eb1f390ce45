package membership

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// WaitingText is the state of a node without an ident. Other nodes compare this text during init, so it must not change.
const WaitingText = "waiting for init or join"

// EnrollerConfig holds the dependencies of an [Enroller].
type EnrollerConfig struct {
	Node        placement.Node      // the addresses, release and labels of this node; the id is not known yet
	Certificate func() pki.Identity // returns the identity in the node's certificate, or zero without TLS
	Engine      *engine.Engine
	Conns       *cluster.ConnPool
	Versions    *LocalVersions
	OnAccess    func(document []byte) // receives the cluster's access document when the node becomes a member
	// OnJoinFailure receives the errors of each round of Join in which no node has admitted this one. It may be nil.
	OnJoinFailure func(error)

	Serving      <-chan struct{}      // closed when the node serves as a member
	Bootstrapper func() *Bootstrapper // called only after Serving is closed
	Draining     <-chan struct{}      // closed when the node stops

	CrashPoint func(name string) error // lets tests kill the node between two steps
	Clock      clock.Clock
	Logger     *slog.Logger
}

// Enroller makes an empty node a member of a cluster by writing its ident, the record that holds the ids of the cluster and of
// the node. That happens in one of three ways: the node founds a cluster (Init), the founder adopts it (Adopt), or it joins an
// existing cluster (Join). Only the first to succeed has an effect.
type Enroller struct {
	cfg      EnrollerConfig
	token    chan struct{} // a lock that a context can interrupt; held while the ident may be written
	enrolled chan struct{}
	founding atomic.Bool // Init holds the token

	expectedAt atomic.Pointer[time.Duration] // Boot time of the last call that was meant for a member; see NoteCall
}

// NewEnroller returns the Enroller of a node, which may have an ident already.
func NewEnroller(cfg EnrollerConfig) *Enroller {
	e := &Enroller{cfg: cfg, token: make(chan struct{}, 1), enrolled: make(chan struct{})}
	if _, ok := cfg.Engine.Ident(); ok {
		close(e.enrolled)
	}
	return e
}

// Enrolled returns a channel that is closed once the ident is on disk.
func (e *Enroller) Enrolled() <-chan struct{} { return e.enrolled }

// Waiting describes the state of a node that does not serve yet.
func (e *Enroller) Waiting() string {
	if _, ok := e.cfg.Engine.Ident(); ok {
		return "starting"
	}
	if e.founding.Load() {
		return "making a cluster"
	}
	if e.Expected() {
		// The text differs from WaitingText, so no other node creates a cluster with this one either.
		return WaitingText + ", but a running cluster expects one of its members at this address (if the node has lost its data, " +
			"start it with --join)"
	}
	return WaitingText
}

func (e *Enroller) lock(ctx context.Context) error {
	select {
	case e.token <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (e *Enroller) unlock() { <-e.token }

// bootstrapVersion is the version of every initial row of the meta shard. It must be the same on all replicas.
const bootstrapVersion = 1

// writeIdent makes this empty node a member of a cluster at version v. It syncs the replica of the meta shard, if the descriptor
// lists one here, and then the ident. The caller holds the lock and has checked that there is no ident.
//
// Only the ident makes the node a member. A crash before that write leaves an empty node, and the next attempt deletes the replica.
// The encoded access document, if the cluster has one, is part of the same write, so no crash leaves a member without it.
func (e *Enroller) writeIdent(id engine.Ident, access []byte, contents []placement.Pair, v clusterversion.Version) error {
	if err := e.cfg.Versions.Supported.Check("the node at "+e.cfg.Node.Address, v); err != nil {
		return err
	}
	if rep, ok := id.Meta.ReplicaOn(id.Store); ok {
		kvs := make([]engine.KV, len(contents))
		for i, p := range contents {
			kvs[i] = engine.KV{Key: p.Key, Value: p.Value}
		}
		b := e.cfg.Engine.NewBatch()
		defer b.Close()
		b.DeleteRange(base.SystemStart(), base.SystemEnd())
		b.CreateReplica(id.Meta, rep.Replica, bootstrapVersion, kvs)
		if err := e.cfg.Engine.Commit(b, true); err != nil {
			return fmt.Errorf("write first replica of the meta shard: %w", err)
		}
	}
	if err := e.cfg.CrashPoint("meta replica written"); err != nil {
		return err
	}
	if err := e.cfg.Versions.Engine.RaiseVersion(v); err != nil {
		return err
	}
	if err := e.cfg.Engine.WriteIdentAndAccess(id, access); err != nil {
		return fmt.Errorf("write ident: %w", err)
	}
	e.cfg.OnAccess(access)
	if err := e.cfg.CrashPoint("ident written"); err != nil {
		return err
	}
	close(e.enrolled)
	e.cfg.Logger.Info("became a member", "cluster", id.Cluster.String(), "node", id.Store.String())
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

// Adopt implements the RPC of InternalService by which the founder makes this node a member. It is idempotent.
func (e *Enroller) Adopt(ctx context.Context, req *pb.AdoptRequest) (*pb.AdoptResponse, error) {
	c, err := cluster.ParseID(req.ClusterId)
	if err != nil {
		return nil, err
	}
	meta, rest, err := base.DecodeDescriptor(req.MetaDescriptor)
	if err != nil || len(rest) > 0 || meta.Shard != base.MetaShard || req.NodeId == 0 {
		return nil, status.Errorf(codes.InvalidArgument, "adopt: node %d with meta descriptor %v: %v", req.NodeId, meta, err)
	}
	if err := e.lock(ctx); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	defer e.unlock()
	if id, ok := e.cfg.Engine.Ident(); ok {
		if id.Cluster != c {
			return nil, cluster.WrongCluster(e.cfg.Node.Address, id.Cluster, c)
		}
		if id.Store != base.StoreID(req.NodeId) {
			return nil, status.Errorf(codes.FailedPrecondition, "node %s is %s of this cluster, not n%d (exit code %d)",
				e.cfg.Node.Address, id.Store, req.NodeId, engine.ExitOtherStore)
		}
		return &pb.AdoptResponse{Incarnation: id.Incarnation}, nil
	}
	if err := e.checkCertifiedID(c, base.StoreID(req.NodeId)); err != nil {
		return nil, status.Errorf(codes.FailedPrecondition, "adopt: %v", err)
	}
	contents := make([]placement.Pair, len(req.MetaData))
	for i, kv := range req.MetaData {
		if len(kv.Key) < 2 || kv.Key[0] != base.SpaceSystem {
			return nil, status.Errorf(codes.InvalidArgument, "adopt: key %x lies outside the meta shard", kv.Key)
		}
		contents[i] = placement.Pair{Key: kv.Key, Value: kv.Value}
	}
	if err := e.writeIdent(identOf(c, base.StoreID(req.NodeId), meta, cluster.AddressMap(req.Addresses)), req.Access, contents,
		clusterversion.Version(req.Versions.GetCluster())); err != nil {
		return nil, status.Errorf(codes.Internal, "adopt: %v", err)
	}
	return &pb.AdoptResponse{}, nil
}

// Join asks the nodes at addrs for membership until this node has an ident or ctx ends.
func (e *Enroller) Join(ctx context.Context, addrs []string) error {
	nonce := make([]byte, 16)
	rand.Read(nonce) // never fails
	pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: 2 * time.Second}
	for {
		var failures []error
		for _, addr := range addrs {
			done, err := e.joinVia(ctx, addr, nonce)
			if done {
				return err
			}
			if err != nil && ctx.Err() == nil {
				e.cfg.Logger.Info("cannot join yet; will retry", "addr", addr, "err", err)
				failures = append(failures, fmt.Errorf("join through %s: %s", addr, status.Convert(err).Message()))
			}
		}
		if len(failures) > 0 && ctx.Err() == nil && e.cfg.OnJoinFailure != nil {
			e.cfg.OnJoinFailure(errors.Join(failures...))
		}
		if !ctxutil.SleepOrWake(ctx, pauses.Next(), e.enrolled) {
			return nil
		}
		if _, ok := e.cfg.Engine.Ident(); ok {
			return nil
		}
	}
}

// joinVia asks one node for membership. done is true if this node has joined or if a retry cannot succeed.
func (e *Enroller) joinVia(ctx context.Context, addr string, nonce []byte) (done bool, err error) {
	if addr == e.cfg.Node.Address {
		return false, nil
	}
	st, err := e.cfg.Conns.NodeStatus(ctx, addr)
	if err != nil {
		return false, err
	}
	if err := checkNotOlder(st); err != nil {
		return true, err
	}
	cc, err := e.cfg.Conns.To(addr)
	if err != nil {
		return false, err
	}
	ask, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	resp, err := pb.NewInternalServiceClient(cc).Join(ask, &pb.JoinRequest{
		Address: e.cfg.Node.Address, HttpAddress: e.cfg.Node.HTTP, Labels: e.cfg.Node.Labels, Version: e.cfg.Node.Version,
		Nonce: nonce, NodeId: uint64(e.cfg.Certificate().Node), Versions: e.cfg.Versions.Message(),
		LacksStoreKey: !e.cfg.Engine.HasKeyFile(),
	})
	// Another node has the id that the certificate names, or the cluster refuses this node's release or settings.
	if s := status.Convert(err); s.Code() == codes.AlreadyExists || s.Code() == codes.InvalidArgument {
		return true, errors.New(s.Message())
	}
	if err != nil {
		return false, err
	}
	c, err := cluster.ParseID(resp.ClusterId)
	if err != nil {
		return false, err
	}
	if err := e.checkCertifiedID(c, base.StoreID(resp.NodeId)); err != nil {
		return true, fmt.Errorf("join %s: %w", addr, err)
	}
	meta, _, err := base.DecodeDescriptor(resp.MetaDescriptor)
	if err != nil {
		return false, fmt.Errorf("join response of %s: %w", addr, err)
	}
	if err := e.lock(ctx); err != nil {
		return true, nil
	}
	defer e.unlock()
	if _, ok := e.cfg.Engine.Ident(); ok {
		return true, nil
	}
	return true, e.writeIdent(identOf(c, base.StoreID(resp.NodeId), meta, cluster.AddressMap(resp.Addresses)), resp.Access, nil,
		clusterversion.Version(resp.Versions.GetCluster()))
}

// checkCertifiedID rejects ids that differ from those in the node's certificate.
func (e *Enroller) checkCertifiedID(c base.ClusterID, id base.StoreID) error {
	switch own := e.cfg.Certificate(); {
	case own.Node == 0:
		return nil
	case own.Cluster != c:
		return fmt.Errorf("the other node belongs to cluster %s, but the certificate of this node is of cluster %s: "+
			"`shardctl certs ca --cluster %[1]s` creates a CA for the other node's cluster", c, own.Cluster)
	case !own.Covers(id):
		return fmt.Errorf("the cluster assigns this node the id %s, but its certificate names %s: "+
			"start this node with a certificate for %[1]s (`shardctl certs node %[1]d`)", id, own.Node)
	}
	return nil
}
