package placement

import (
	"context"
	"encoding/binary"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A retired node is one that the cluster no longer waits for, but still accepts. Its mark is a record of its own:
// u8 version | u64 incarnation. The mark applies only to that incarnation, so it lapses when the node registers after a restart.

func retiredKey(id base.StoreID) []byte { return idKey(id, tagRetired) }

// Retire marks one incarnation of a node as retired.
func (d *Directory) Retire(ctx context.Context, id base.StoreID, incarnation uint64) error {
	value := binary.BigEndian.AppendUint64([]byte{recordVersion}, incarnation)
	return d.retry(ctx, "retire "+id.String(), func() ([]wire.Sub, error) {
		return []wire.Sub{{Code: wire.OpPut, Key: retiredKey(id), Value: value}}, nil
	})
}

// Unretire deletes the mark of Retire. It writes only if the node has one.
func (d *Directory) Unretire(ctx context.Context, id base.StoreID) error {
	return d.retry(ctx, "end the retirement of "+id.String(), func() ([]wire.Sub, error) {
		_, ver, err := d.kv.Get(ctx, retiredKey(id))
		if err != nil || ver == 0 {
			return nil, err
		}
		return []wire.Sub{{Code: wire.OpDelete, Key: retiredKey(id)}}, nil
	})
}

// CurrentNodes is like Nodes, but it leaves out the retired nodes, and returns their ids separately.
func (d *Directory) CurrentNodes(ctx context.Context) (current []Node, retired []base.StoreID, err error) {
	marks, err := recordsByNode(ctx, d.kv, tagRetired, "retired nodes", func(b []byte) (uint64, error) {
		r := newReader("mark of a retired node", b)
		incarnation := r.u64()
		return incarnation, r.end()
	})
	if err != nil {
		return nil, nil, err
	}
	nodes, err := d.Nodes(ctx)
	for _, n := range nodes {
		if incarnation, marked := marks[n.ID]; marked && incarnation == n.Incarnation {
			retired = append(retired, n.ID)
		} else {
			current = append(current, n)
		}
	}
	return current, retired, err
}
