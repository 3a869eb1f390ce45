package node

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/nodetls"
)

// ErrUnchecked is returned by Config.CheckData if it cannot read the data directory.
var ErrUnchecked = errors.New("cannot tell whether the settings suit the data directory")

// errNoAccess is not a reason to refuse a start, because only a running node can receive a document.
var errNoAccess = errors.New("the node requires TLS, but has no access document, so it would deny all clients and not become ready: " +
	"first run `shardctl access apply FILE` with a file that names an admin and all clients (docs/howto/access.md)")

// CheckData returns an error if New would refuse these settings because of what the data directory holds, or if the node would serve
// no client. It changes nothing and takes no lock, so a node may be running on the directory. If the directory is too old for an
// upgrade node by node, CheckData asks the other nodes for their release, as New does.
func (c Config) CheckData() error {
	c.Logger = slog.New(slog.DiscardHandler)
	store := engine.Options{Dir: c.DataDir, FS: c.FS, KeyFile: c.Settings.StoreKeyFile, CacheBytes: 1 << 20, Logger: c.Logger}
	marked, err := engine.MarkedVersion(store)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnchecked, err)
	}
	mode, err := c.TLS.mode()
	if err != nil {
		return err
	}
	tooOld, needsAccess := marked < clusterversion.Oldest, mode == nodetls.Require
	if marked == 0 || !tooOld && !needsAccess && !c.TLS.unset() {
		return nil
	}
	in, err := peekIdent(store)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnchecked, err)
	}
	if needsAccess && in.Ident != nil && !in.HasAccess {
		return fmt.Errorf("data directory %s: %w", c.DataDir, errNoAccess)
	}
	err = c.checkLostTLS(in.HasAccess)
	if err != nil || !tooOld {
		return err
	}
	n := &Node{cfg: c, log: c.Logger, reg: prometheus.NewRegistry(), lis: c.Listener}
	err = n.openTLS()
	if err != nil {
		return err
	}
	return n.askPeers(in.Ident)
}

// peekIdent tries several times, because a running node may replace a file that is about to be read.
func peekIdent(store engine.Options) (in *engine.Inspection, err error) {
	for range 5 {
		in, err = engine.PeekIdent(store)
		if err == nil {
			break
		}
	}
	return in, err
}
