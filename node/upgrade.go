package node

import (
	"context"
	"errors"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/nodetls"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/cluster/membership"
)

// upgradeRemedy is what to do about a membership.OlderClusterError.
const upgradeRemedy = "stop all nodes of the cluster, and then start them all with this release"

// checkFirstStart fails if opening the store would raise its version while other nodes still run an older release. It changes
// nothing on disk, and must come before everything that does.
func (n *Node) checkFirstStart() error {
	store := engine.Options{Dir: n.cfg.DataDir, FS: n.cfg.FS, KeyFile: n.cfg.Settings.StoreKeyFile, Logger: n.log}
	marked, err := engine.MarkedVersion(store)
	if err != nil || marked >= clusterversion.Oldest {
		return err
	}
	if marked == 0 {
		return n.askPeers(nil)
	}
	in, err := engine.ReadIdent(store)
	if err != nil {
		return err
	}
	err = n.cfg.checkLostTLS(in.HasAccess) // New would find that only after the version has been raised
	if err != nil {
		return err
	}
	return n.askPeers(in.Ident)
}

// askPeers fails if a node at Config.Join, or a peer in ident, runs an older release. ident may be nil.
func (n *Node) askPeers(ident *engine.Ident) error {
	first := membership.FirstStart{
		Ident: ident, Join: n.cfg.Join, Own: []string{n.cfg.Advertise, n.cfg.Listen, boundAddr(n.lis)}, Logger: n.log,
	}
	ways := []*nodetls.TLS{n.secure.tls}
	if n.secure.tls.Mode() == nodetls.Require { // the certificates may have come with this release, and the peers have none yet
		ways = append(ways, nil)
	}
	for _, way := range ways {
		conns := cluster.NewConnPool(append(rpc.DialOptions(), way.DialOptionsVia(n.cfg.Dial)...))
		defer conns.Close()
		first.Conns = append(first.Conns, conns)
	}
	if err := first.Check(context.Background()); err != nil {
		return n.withUpgradeRemedy(fmt.Errorf("%w. Nothing was changed, so the older release can still use this directory", err))
	}
	return nil
}

// withUpgradeRemedy adds the exit code and the remedy to a membership.OlderClusterError. It returns other errors as they are.
func (n *Node) withUpgradeRemedy(err error) error {
	if !errors.As(err, new(*membership.OlderClusterError)) {
		return err
	}
	return &engine.OpenError{Code: engine.ExitNewerFormat, Dir: n.cfg.DataDir, Err: err, Remedy: upgradeRemedy}
}
