package placement

import (
	"bytes"
	"context"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The name of a node is a record of its own: u8 version | text name. Nothing is decided by a name.

func nameKey(id base.StoreID) []byte { return idKey(id, tagName) }

// SetNodeName records the name that an incarnation of a node has; "" takes the name away. It writes only if the name has
// changed. ErrStale means that a later incarnation has registered, ErrNotFound that there is no such node.
func (d *Directory) SetNodeName(ctx context.Context, id base.StoreID, incarnation uint64, name string) error {
	write := wire.Sub{Code: wire.OpDelete, Key: nameKey(id)}
	if name != "" {
		if err := base.CheckNodeName(name); err != nil {
			return fmt.Errorf("name of %s: %w: %w", id, err, ErrInvalid)
		}
		write.Code, write.Value = wire.OpPut, appendText([]byte{recordVersion}, name)
	}
	return d.retry(ctx, "set the name of "+id.String(), func() ([]wire.Sub, error) {
		old, oldVer, err := d.kv.Get(ctx, write.Key)
		if err != nil || bytes.Equal(old, write.Value) {
			return nil, err
		}
		n, ver, err := d.node(ctx, id)
		if err != nil {
			return nil, err
		}
		if incarnation < n.Incarnation {
			return nil, ErrStale
		}
		return []wire.Sub{checkVersion(NodeKey(id), ver), checkVersion(write.Key, oldVer), write}, nil
	})
}

// NodeNames returns the names of the nodes that have one. Several may have the same: a node that replaces a lost one
// usually has its name.
func (d *Directory) NodeNames(ctx context.Context) (map[base.StoreID]string, error) {
	return recordsByNode(ctx, d.kv, tagName, "names of nodes", func(b []byte) (string, error) {
		r := newReader("name record", b)
		name := r.text()
		return name, r.end()
	})
}
