package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
)

// OlderClusterError says that another node runs below clusterversion.Oldest, so this node cannot work with it.
type OlderClusterError struct {
	Who     string
	Version clusterversion.Version
	// CanFinalize says that the node's release supports clusterversion.Oldest, but its last upgrade was never finalized.
	CanFinalize bool
}

func (e *OlderClusterError) Error() string {
	text := fmt.Sprintf("%s runs an older release at cluster version %s, but this release needs at least version %s", e.Who, e.Version,
		clusterversion.Oldest)
	if e.CanFinalize {
		text += ". To upgrade one node at a time, first run `shardctl upgrade finalize` while all nodes run the previous release"
	}
	return text
}

// versionIn returns the cluster version in a message. The first release sends no such message.
func versionIn(v *pb.Versions) clusterversion.Version {
	return max(clusterversion.Version(v.GetCluster()), clusterversion.V1)
}

// checkNotOlder returns an *OlderClusterError if a node is a member of a cluster that is too old.
func checkNotOlder(st *pb.NodeStatusResponse) error {
	v := versionIn(st.Versions)
	if st.ClusterId == "" || v >= clusterversion.Oldest {
		return nil
	}
	return &OlderClusterError{
		Who: fmt.Sprintf("n%d at %s", st.NodeId, st.Address), Version: v, CanFinalize: RangeOf(st.Versions).Greatest >= clusterversion.Oldest,
	}
}

// FirstStart guards the first start of this release on a data directory that is empty, or marked below clusterversion.Oldest.
//
// Opening such a directory marks it, and its own release refuses it from then on. An operator who replaces one binary at a time
// would be left with a node that can neither work with its peers nor go back. So the node asks its peers before it opens the store.
//
// A peer that does not respond counts as stopped. Waiting for it would keep the data of a cluster that has lost nodes closed for
// good. If the peer returns with the older release, the transport refuses it, and the side without the meta leader exits.
type FirstStart struct {
	Ident *engine.Ident // nil if the directory belongs to no cluster
	Join  []string
	Own   []string // the addresses of this node
	// Conns are the ways to reach a peer, in the order in which they are tried.
	Conns  []*cluster.ConnPool
	Logger *slog.Logger
}

// Check returns an *OlderClusterError if a peer still runs an older release.
func (f FirstStart) Check(ctx context.Context) error {
	addrs, timeout := slices.Clone(f.Join), cluster.ProbeTimeout // an empty node asks again before it joins
	if f.Ident != nil {
		timeout = cluster.CallTimeout
		for _, p := range f.Ident.Peers {
			addrs = append(addrs, p.Addr)
		}
	}
	slices.Sort(addrs)
	addrs = slices.DeleteFunc(slices.Compact(addrs), func(addr string) bool { return addr == "" || slices.Contains(f.Own, addr) })
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var silent []string
	for i, err := range ctxutil.Gather(addrs, func(addr string) error { return f.ask(ctx, addr) }) {
		if errors.As(err, new(*OlderClusterError)) {
			return err
		}
		if err != nil {
			silent = append(silent, addrs[i])
		}
	}
	if f.Ident != nil {
		f.Logger.Info("upgrading the data directory: older releases refuse it from now on", "version", uint32(clusterversion.Oldest),
			"stopped_peers", silent)
	}
	return nil
}

func (f FirstStart) ask(ctx context.Context, addr string) (err error) {
	for _, conns := range f.Conns {
		var st *pb.NodeStatusResponse
		if st, err = conns.NodeStatus(ctx, addr); err != nil {
			continue
		}
		isStranger := f.Ident != nil && (st.ClusterId != f.Ident.Cluster.String() || isFenced(f.Ident, base.StoreID(st.NodeId)))
		if isStranger {
			return nil
		}
		return checkNotOlder(st)
	}
	return err
}
