package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

// Embedding describes a node that runs inside another program, where no operator calls init. Package embed fills it in.
type Embedding struct {
	// Founders are the advertised addresses of the nodes of a new cluster. The node with the lowest address creates the cluster
	// once all of them respond and are empty. A node that is already a member ignores the list.
	Founders []string
	// Alone says that no other node can reach this one. New then refuses a data directory whose cluster has other nodes.
	Alone bool
	// OnStartup is called with the reason whenever the node finds that it is not ready yet, and at last with nil. It must be
	// safe for concurrent use, and must not block. It may be nil.
	OnStartup func(waiting error)
	// IsProgram reports whether a connection with this remote address comes from the embedding program itself. It may be nil.
	IsProgram func(remote net.Addr) bool
}

// startupPoll is the time between two attempts to found a cluster, and between two checks of readiness.
const startupPoll = 50 * time.Millisecond

func (n *Node) reportStartup(waiting error) {
	if e := n.cfg.Embedding; e != nil && e.OnStartup != nil {
		e.OnStartup(waiting)
	}
}

func (n *Node) reportJoinFailure(err error) {
	if e := n.cfg.Embedding; e != nil && len(e.Founders) > 0 {
		err = fmt.Errorf("a new cluster needs all peers, and an existing one a majority: %w", err)
	}
	n.reportStartup(err)
}

// checkAlone implements Embedding.Alone. It also warns a single founder whose cluster has grown.
func (n *Node) checkAlone() error {
	e := n.cfg.Embedding
	if e == nil || !e.Alone && len(e.Founders) != 1 {
		return nil
	}
	id, _ := n.eng.Ident()
	for _, p := range id.Peers {
		retired := p.Addr == ""
		if p.Store == id.Store || retired || slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == p.Store }) {
			continue
		}
		if e.Alone {
			return fmt.Errorf("the data directory %s belongs to a cluster with other nodes, such as %s at %s: "+
				"set Listen, so that they can reach this node", n.cfg.DataDir, p.Store, p.Addr)
		}
		n.log.Warn("other nodes have joined this node: set its Join to their addresses, so that it rejoins them if it loses its "+
			"directory", "peer", p.Addr)
		break
	}
	return nil
}

// found creates the cluster of Embedding.Founders if that is this node's job. It retries until the node has an ident or ctx ends.
//
// The attempt fails while any other founder belongs to a cluster or does not respond. The node then becomes a member by Config.Join
// instead. A single founder has nobody to ask, so it relies on the calls of its former cluster.
func (n *Node) found(ctx context.Context) {
	e := n.cfg.Embedding
	if e == nil || len(e.Founders) == 0 || slices.Min(e.Founders) != n.addr {
		return
	}
	if len(e.Founders) == 1 && !e.Alone && n.cfg.Advertise != "" { // no cluster can know a port that the system has just picked
		allowed := n.mayFoundAlone(ctx)
		if !allowed {
			return
		}
	}
	for last := codes.OK; ; {
		err := n.enroller.Found(ctx, e.Founders)
		if err == nil || ctx.Err() != nil {
			return
		}
		s := status.Convert(err)
		err = errors.New("create the cluster: " + s.Message())
		switch s.Code() {
		case codes.InvalidArgument, codes.Internal:
			n.failWith(err)
			return
		case codes.FailedPrecondition:
			if last != s.Code() { // from now on, the attempts to join say why they fail
				n.reportStartup(errors.New("another peer already has a cluster, and joining it needs a majority of its nodes"))
			}
		default:
			n.reportStartup(err)
		}
		last = s.Code()
		if !ctxutil.Sleep(ctx, startupPoll) {
			return
		}
	}
}

// mayFoundAlone waits for as long as a running cluster needs to call a member that has lost its data, and reports whether none has
// called. After such a call this process never creates a cluster, because a cluster that falls silent may only be down.
func (n *Node) mayFoundAlone(ctx context.Context) bool {
	n.reportStartup(errors.New("the directory is empty, so the node first checks that no running cluster expects it"))
	if !ctxutil.Sleep(ctx, membership.ExpectedWithin) {
		return false
	}
	if !n.enroller.Expected() {
		return true
	}
	n.reportStartup(fmt.Errorf("the directory is empty, but a running cluster expects one of its members at %s, so the node creates no "+
		"second cluster: set Join to other nodes of that cluster, or remove the old member from it (shardctl nodes remove --dead) and "+
		"restart to create a new cluster", n.addr))
	return false
}

// admitProgram is a gRPC interceptor that stands in for the caller of init. If the node needs an access document and has none, the
// first principal with which the embedding program calls becomes the admin. The program holds the node's key, so it gains no right.
func (n *Node) admitProgram(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if n.auth.CheckOpen() == nil {
		return next(ctx, req)
	}
	m, who := n.member.Load(), caller.Of(ctx)
	from, ok := peer.FromContext(ctx)
	isProgram := ok && who.Principal != "" && n.cfg.Embedding.IsProgram(from.Addr)
	if m != nil && isProgram {
		if err := m.access.AdmitFirst(ctx, who); err != nil {
			return nil, err
		}
	}
	return next(ctx, req)
}

// announceReady calls Embedding.OnStartup until the node is ready.
func (m *member) announceReady(ctx context.Context) {
	if m.n.cfg.Embedding == nil {
		return
	}
	m.n.reportStartup(errors.New("the node is waiting for a majority of its cluster"))
	for {
		err := m.checkReady(ctx)
		if ctx.Err() != nil {
			return
		}
		if m.n.reportStartup(err); err == nil || !ctxutil.Sleep(ctx, startupPoll) {
			return
		}
	}
}

// checkReady returns nil if the cluster is complete, the meta shard has a quorum, and the node serves. Unlike /readyz, it does not
// wait for replicas to catch up, which would hold up the start of the embedding program for an unbounded time.
func (m *member) checkReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	switch unfinished, err := m.dir.Bootstrap(ctx); {
	case err != nil:
		return fmt.Errorf("the node is waiting for a majority of its cluster: %w", err)
	case unfinished != nil:
		return errors.New("the cluster is still being created, which needs all of its first nodes")
	}
	if m.peers.LastReport() == 0 {
		m.reportNow.Poke() // readiness needs an accepted report, and the next one may be a second away
	}
	return m.n.checks.Serves()
}
