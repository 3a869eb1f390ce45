package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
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

// checkAlone implements Embedding.Alone.
func (n *Node) checkAlone() error {
	if e := n.cfg.Embedding; e == nil || !e.Alone {
		return nil
	}
	id, _ := n.eng.Ident()
	for _, p := range id.Peers {
		if p.Store != id.Store && !slices.ContainsFunc(id.Fences, func(f engine.Fence) bool { return f.Store == p.Store }) {
			return fmt.Errorf("the data directory %s belongs to a cluster with other nodes, such as %s at %s: "+
				"set Listen, so that they can reach this node", n.cfg.DataDir, p.Store, p.Addr)
		}
	}
	return nil
}

// found creates the cluster of Embedding.Founders if that is this node's job. It retries until the node has an ident or ctx ends.
//
// The attempt fails while any other founder belongs to a cluster or does not respond. The node then becomes a member by Config.Join
// instead. So a second cluster can result only if all founders have lost their disks.
func (n *Node) found(ctx context.Context) {
	e := n.cfg.Embedding
	if e == nil || len(e.Founders) == 0 || slices.Min(e.Founders) != n.addr {
		return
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

// checkReady returns nil if the cluster is complete, the meta shard has a quorum, and /readyz would succeed.
func (m *member) checkReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	switch unfinished, err := m.dir.Bootstrap(ctx); {
	case err != nil:
		return fmt.Errorf("the node is waiting for a majority of its cluster: %w", err)
	case unfinished != nil:
		return errors.New("the cluster is still being created, which needs all of its first nodes")
	}
	if m.meta.LastReport() == 0 {
		m.reporter.SendNow() // readiness needs an accepted report, and the next one may be a second away
	}
	return m.n.checks.Ready()
}
