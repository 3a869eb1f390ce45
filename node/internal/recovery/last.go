package recovery

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// The meta shard has the id of the last recovery that has changed other shards, or was about to. Keyspaces must know of such a
// recovery. The record on a node's disk cannot tell them: nodes that join later lack it, and a cancelled recovery replaces it.

// idRecordVersion is the first byte of the record. The id follows in big-endian order.
const idRecordVersion = 1

// storeID stores the id of a recovery. The coordinator calls it before it announces the stage in which it changes other shards.
func (r *Recoverer) storeID(ctx context.Context, rec *engine.Recovery) error {
	if !r.cfg.Gate.Allows(clusterversion.V4) { // there are no keyspaces yet
		return nil
	}
	value := binary.BigEndian.AppendUint64([]byte{idRecordVersion}, rec.ID)
	return r.cfg.MetaKV.Apply(ctx, []wire.Sub{{Code: wire.OpPut, Key: placement.RecoveryKey(), Value: value}})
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

// Progress returns a number that changes whenever this node records a recovery or its next stage.
func (r *Recoverer) Progress() uint64 {
	if id, _ := r.cfg.Engine.Ident(); id.Recovery != nil {
		return id.Recovery.ID<<8 | uint64(id.Recovery.Stage)
	}
	return 0
}
