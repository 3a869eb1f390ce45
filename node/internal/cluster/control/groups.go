package control

import (
	"encoding/binary"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/placement/stores"
)

// walkAtOnce bounds the shards that one call of Groups.Walk visits, because reports wait meanwhile.
const walkAtOnce = 4096

// Groups lets a walk over the DriverView judge shards that are alike only once. Those have the same rule, leader and replicas, and the same
// reports about them. Copysets keep the groups at a few for each node, however many shards there are.
type Groups[G any] struct {
	View  *DriverView
	Rules *rules.Set
	// New makes the group of a shard that is unlike all before it. If it returns nil, the walk stops before that shard.
	New func(*base.Descriptor, stores.ShardState) *G
	// Add adds a shard to its group.
	Add func(*G, base.ShardID)

	bySignature map[string]*G
}

// Reset forgets all groups.
func (g *Groups[G]) Reset() { g.bySignature = nil }

// Walk visits the shards from a routing key on, as long as each begins where the previous one ends. It returns the last of them, or
// nil, and whether it has stopped only to let reports in. New and Add must not block.
func (g *Groups[G]) Walk(from []byte) (last *base.Descriptor, more bool) {
	c := g.View
	c.reported.RLock()
	defer c.reported.RUnlock()
	if c.view == nil {
		return nil, false
	}
	if g.bySignature == nil {
		g.bySignature = make(map[string]*G)
	}
	var previous *plan.Shard
	var signature []byte
	at, left, alive := string(from), walkAtOnce, c.cachedAlive()
	for sh := range c.view.Shards(at) {
		if left == 0 || sh.Start != at || sh.ID == base.MetaShard {
			break
		}
		signature = g.appendSignature(signature[:0], sh)
		group := g.bySignature[string(signature)]
		if group == nil {
			d := sh.Desc()
			group = g.New(d, c.shardState(d, sh, alive))
			if group == nil {
				break
			}
			g.bySignature[string(signature)] = group
		}
		g.Add(group, sh.ID)
		previous, at = sh, sh.End
		left--
	}
	if previous == nil {
		return nil, false
	}
	return previous.Desc(), left == 0
}

// appendSignature encodes all that shardState reads from a shard, apart from its term and its size.
func (g *Groups[G]) appendSignature(b []byte, sh *plan.Shard) []byte {
	rule := -1
	if len(g.Rules.Rules) > 0 { // otherwise the key need not be fetched from memory
		rule = g.Rules.For([]byte(sh.Start))
	}
	b = binary.AppendVarint(b, int64(rule))
	b = binary.AppendUvarint(b, uint64(sh.Leader))
	b = append(b, byte(min(len(sh.Refusal()), 1)))
	for _, p := range sh.Listed() {
		b = binary.AppendUvarint(b, uint64(p.Store))
		role := byte(p.Role) << 1
		if p.Reported() {
			role |= 1
		}
		b = append(b, role, byte(p.Flags))
	}
	return b
}
