package recovery

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// The meta shard has the id of the last recovery that has changed other shards, or was about to. Keyspaces must know of such a
// recovery. The record on a node's disk cannot tell them: nodes that join later lack it, and a cancelled recovery replaces it.

// idRecordVersion is the first byte of the record. The id follows in big-endian order.
const idRecordVersion = 1

// storeID stores the id of a recovery. The coordinator calls it before it announces the stage in which it changes other shards.
func (r *Recoverer) storeID(ctx context.Context, rec *engine.Recovery) error {
	value := binary.BigEndian.AppendUint64([]byte{idRecordVersion}, rec.ID)
	return r.cfg.MetaKV.Apply(ctx, []wire.Sub{{Code: wire.OpPut, Key: placement.RecoveryKey(), Value: value}})
}

// tellNewcomers fences the lost nodes on the nodes that have joined since the recovery was planned. That also makes them drop an id
// that they have cached. The coordinator calls it after storeID, so a node that joins even later reads the new id.
func (r *Recoverer) tellNewcomers(ctx context.Context, rec *engine.Recovery) error {
	nodes, _, err := r.cfg.Dir.CurrentNodes(ctx)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	commissions, err := r.cfg.Dir.Commissions(ctx)
	if err != nil {
		return cluster.DirectoryStatus(err)
	}
	nodes = slices.DeleteFunc(nodes, func(n placement.Node) bool {
		return slices.Contains(rec.Survivors, n.ID) || r.cfg.Peers.Book.IsFenced(n.ID) || commissions[n.ID] == placement.Removed
	})
	req := &pb.FenceStoresRequest{ClusterId: r.self.Cluster[:], Nodes: numbers(rec.Failed)}
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	return cluster.InParallel(nodes, func(n placement.Node) error {
		_, err := r.cfg.Peers.InternalAt(cluster.NodeAddr{ID: n.ID, Addr: n.Address}).FenceStores(ctx, req)
		if err != nil {
			return status.Errorf(codes.Unavailable, "%s at %s has joined since the plan was made, and does not respond (%s): start it, "+
				"or list it as failed too if it is permanently lost", n.ID, n.Address, status.Convert(err).Message())
		}
		return nil
	})
}

// Last reads the stored id of the last recovery, or 0 if there is none. No two recoveries of a cluster have the same id.
func (r *Recoverer) Last(ctx context.Context) (uint64, error) {
	value, version, err := r.cfg.MetaKV.Get(ctx, placement.RecoveryKey())
	switch {
	case err != nil || version == 0:
		return 0, err
	case len(value) != 9 || value[0] != idRecordVersion:
		return 0, fmt.Errorf("the record of the last recovery is %x, which this release cannot decode", value)
	}
	return binary.BigEndian.Uint64(value[1:]), nil
}

// Progress returns a number that changes whenever this node is told of a recovery, or of another change of the fences.
func (r *Recoverer) Progress() uint64 { return r.told.Load() }

// Recorded returns the id of the last recovery that this node has taken part in, or 0.
func (r *Recoverer) Recorded() uint64 {
	if id, _ := r.cfg.Engine.Ident(); id.Recovery != nil {
		return id.Recovery.ID
	}
	return 0
}
