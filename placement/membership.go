package placement

import (
	"cmp"
	"context"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// Commission says whether a node is a lasting member of the cluster. The numbers are part of the format.
type Commission uint8

// Commissions. A node that is leaving or has left gets no replicas. Only a removed node is refused.
const (
	InCommission    Commission = 0
	Decommissioning Commission = 1
	Decommissioned  Commission = 2
	Removed         Commission = 3
)

// String returns the word that the API uses. It is empty for a normal member.
func (c Commission) String() string {
	if c == InCommission {
		return ""
	}
	return word([]string{"", "decommissioning", "decommissioned", "removed"}, int(c))
}

// SetCommission records the commission of a node. ErrNotFound means that there is no such node, ErrStale that it was
// removed, which is final.
func (d *Directory) SetCommission(ctx context.Context, node base.StoreID, c Commission) error {
	return d.retry(ctx, "update the membership state of "+node.String(), func() ([]wire.Sub, error) {
		_, ver, err := d.kv.Get(ctx, NodeKey(node))
		if err != nil || ver == 0 {
			return nil, cmp.Or(err, ErrNotFound)
		}
		have, oldVer, err := getRecord(ctx, d.kv, commissionKey(node), decodeCommission)
		if err != nil || have == c {
			return nil, err
		}
		if have == Removed {
			return nil, fmt.Errorf("the node has been removed: %w", ErrStale)
		}
		return []wire.Sub{
			checkVersion(NodeKey(node), ver), checkVersion(commissionKey(node), oldVer), commissionSub(node, c),
		}, nil
	})
}

func commissionSub(node base.StoreID, c Commission) wire.Sub {
	if c == InCommission {
		return wire.Sub{Code: wire.OpDelete, Key: commissionKey(node)}
	}
	return wire.Sub{Code: wire.OpPut, Key: commissionKey(node), Value: []byte{recordVersion, byte(c)}}
}

// commissionSteps returns the steps with which a decommission marks its node, conditional on the present mark. A
// removed node cannot become Decommissioning (ErrInvalid). Only a node that is still leaving becomes Decommissioned,
// so the end of a decommission never reverts a later removal or recommission.
func (d *Directory) commissionSteps(ctx context.Context, node base.StoreID, to Commission) ([]wire.Sub, error) {
	have, ver, err := getRecord(ctx, d.kv, commissionKey(node), decodeCommission)
	if err != nil {
		return nil, err
	}
	switch {
	case to == Decommissioning && have == Removed:
		return nil, fmt.Errorf("%s has been removed: %w", node, ErrInvalid)
	case to == Decommissioned && have != Decommissioning:
		return []wire.Sub{checkVersion(commissionKey(node), ver)}, nil
	}
	return []wire.Sub{checkVersion(commissionKey(node), ver), commissionSub(node, to)}, nil
}

// Commissions returns the commission of each node that is leaving or has left.
func (d *Directory) Commissions(ctx context.Context) (map[base.StoreID]Commission, error) {
	return recordsByNode(ctx, d.kv, tagCommission, "the membership states of nodes", decodeCommission)
}

// decodeCommission reads: u8 version | u8 commission.
func decodeCommission(b []byte) (Commission, error) {
	r := newReader("commission", b)
	c := Commission(r.u8())
	if err := r.end(); err != nil {
		return 0, err
	}
	if c > Removed {
		return 0, fmt.Errorf("unknown membership state %d: %w", c, base.ErrNewer)
	}
	if c < Decommissioning {
		return 0, fmt.Errorf("invalid membership state %d: %w", c, base.ErrCorrupt)
	}
	return c, nil
}

// DrainMode says what a node is kept free of. The numbers are part of the format.
type DrainMode uint8

// Drain modes. Each includes the one before it.
const (
	DrainNone     DrainMode = 0
	DrainLeaders  DrainMode = 1
	DrainReplicas DrainMode = 2
)

// String returns the word that the API uses: none, leaders or replicas.
func (m DrainMode) String() string { return word([]string{"none", "leaders", "replicas"}, int(m)) }

// SetDraining marks a node. DrainNone removes the mark. The mark stays after the job that set it has ended.
// ErrNotFound means that there is no such node.
func (d *Directory) SetDraining(ctx context.Context, node base.StoreID, mode DrainMode) error {
	return d.retry(ctx, "mark "+node.String()+" as draining "+mode.String(), func() ([]wire.Sub, error) {
		_, ver, err := d.kv.Get(ctx, NodeKey(node))
		if err != nil || ver == 0 {
			return nil, cmp.Or(err, ErrNotFound)
		}
		return []wire.Sub{checkVersion(NodeKey(node), ver), drainSub(node, mode)}, nil
	})
}

func drainSub(node base.StoreID, mode DrainMode) wire.Sub {
	if mode == DrainNone {
		return wire.Sub{Code: wire.OpDelete, Key: drainKey(node)}
	}
	return wire.Sub{Code: wire.OpPut, Key: drainKey(node), Value: []byte{recordVersion, byte(mode)}}
}

// Draining returns the marks of all nodes that have one.
func (d *Directory) Draining(ctx context.Context) (map[base.StoreID]DrainMode, error) {
	return recordsByNode(ctx, d.kv, tagDrain, "drain marks", func(b []byte) (DrainMode, error) {
		r := newReader("drain mark", b)
		mode := DrainMode(r.u8())
		if r.end() == nil && mode > DrainReplicas {
			return 0, fmt.Errorf("a drain mark has the unknown mode %d: %w", mode, base.ErrNewer)
		}
		return mode, r.Err
	})
}
