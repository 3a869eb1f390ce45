package control

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/shard"
)

const (
	// policyTTL is how long PolicyCache.Current uses a cached policy.
	policyTTL = time.Second
	// neverSplit is a size, or a rate, that no shard reaches.
	neverSplit = 1 << 60
)

// NodeSettings has the settings of this node that affect placement. A limit that is set for the cluster overrides them. See
// node.Settings for the meaning of each field.
type NodeSettings struct {
	NoBalance           bool
	DownAfter, MergeAge time.Duration
	MergeBytes          int64
	Split               shard.SplitLimits
	SnapshotSendBytes   uint64
	// SnapshotStreams is how many Raft snapshots this node sends at a time. The driver assumes that of all nodes. A smaller node
	// queues the rest.
	SnapshotStreams int
}

// Policy is an immutable copy of the balance settings and the placement rules of the cluster.
type Policy struct {
	Revision uint64 // of the rules; 0: the built-in rules
	YAML     string
	Set      *rules.Set

	node    NodeSettings
	balance placement.Balance
	growth  plan.Growth    // of this node's driver; the zero value on other nodes
	forPlan *rules.Planner // Placing(Set) in the planner's form; use it only under the lock of the DriverView
	members []plan.Member
	room    MetaRoom
}

// PolicyCache caches the Policy that is stored in the meta shard. It is safe for concurrent use.
type PolicyCache struct {
	// Members returns the nodes that are meant to hold replicas, and MetaRoom those that can. Set both before the first read.
	Members  func(context.Context) ([]plan.Member, error)
	MetaRoom func(plan.Config) MetaRoom

	dir   *placement.Directory
	clock clock.Clock

	mu     sync.Mutex
	policy Policy
	read   bool          // false while policy is the built-in default
	at     time.Duration // Boot time of the last read
}

// NewPolicyCache returns a cache that holds the built-in policy until its first read.
func NewPolicyCache(dir *placement.Directory, c clock.Clock, node NodeSettings) *PolicyCache {
	set := rules.Default()
	return &PolicyCache{dir: dir, clock: c, policy: Policy{node: node, Set: set, forPlan: rules.NewPlanner(set)}}
}

// Cached returns the policy that was read last, however old it is.
func (b *PolicyCache) Cached() Policy {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.policy
}

// Recorded returns the paused parts of the driver and the revision of the rules, as they were read last.
func (b *PolicyCache) Recorded() (paused placement.Part, rules uint64) {
	p := b.Cached()
	return p.balance.Paused, p.Revision
}

// Current returns a policy that is at most a second old. Its errors are those of Reload.
func (b *PolicyCache) Current(ctx context.Context) (Policy, error) {
	b.mu.Lock()
	p, fresh := b.policy, b.read && b.clock.Boot()-b.at < policyTTL
	b.mu.Unlock()
	if fresh {
		return p, nil
	}
	return b.Reload(ctx)
}

// Reload reads the policy from the meta shard. After an error, the previous policy stays in force and Reload returns it.
func (b *PolicyCache) Reload(ctx context.Context) (Policy, error) {
	old, now := b.Cached(), b.clock.Boot()
	next := old
	var err error
	if next.balance, err = b.dir.Balance(ctx); err != nil {
		return old, fmt.Errorf("read the placement driver's settings: %w", err)
	}
	rec, err := b.dir.Rules(ctx)
	if err != nil {
		return old, err
	}
	byRegion, err := b.spreadsByRegion(ctx)
	if err != nil {
		return old, err
	}
	if rec.Revision != old.Revision || byRegion != old.Set.ByRegion {
		set := rules.Default()
		if rec.Revision != 0 {
			if set, err = rules.Parse("placement rules", []byte(rec.YAML)); err != nil {
				return old, fmt.Errorf("placement rules of revision %d: %w", rec.Revision, err)
			}
		}
		set.ByRegion = byRegion
		next.Revision, next.YAML, next.Set = rec.Revision, rec.YAML, set
	}
	if b.Members != nil {
		next.room = b.MetaRoom(next.PlanConfig())
		if next.members, err = b.Members(ctx); err != nil {
			return old, fmt.Errorf("read the nodes: %w", err)
		}
	}
	placing := next.Placing(next.Set, plan.Trial{})
	isWide, wasWide := placing != next.Set, old.forPlan.Set() != old.Set
	if next.Set != old.Set || isWide != wasWide { // a new planner checks all shards again
		next.forPlan = rules.NewPlanner(placing)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	next.growth = b.policy.growth
	b.policy, b.read, b.at = next, true, now
	return next, nil
}

// spreadsByRegion reads the meta shard only until the first policy is cached, because the result never changes.
func (b *PolicyCache) spreadsByRegion(ctx context.Context) (bool, error) {
	b.mu.Lock()
	byRegion, known := b.policy.Set.ByRegion, b.read
	b.mu.Unlock()
	if known {
		return byRegion, nil
	}
	return b.dir.SpreadsByRegion(ctx)
}

// setGrowth publishes the automatic limits that the driver has chosen.
func (b *PolicyCache) setGrowth(g plan.Growth) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.policy.growth = g
}

// grows reports whether the split size follows the stores.
func (p *Policy) grows() bool {
	return p.balance.SplitBytes == 0 && p.node.Split.Bytes == 0
}

// splitReason says where the split size comes from.
func (p *Policy) splitReason() string {
	switch {
	case p.grows():
		return p.growth.String()
	case p.balance.SplitBytes != 0:
		return "set for the cluster; --set split-bytes=auto removes it"
	}
	return "the setting split-size of the meta shard's leader"
}

// splitLimits returns the split size and request rate that the meta leader sends to all nodes. 0 means no limit, and nil
// means that the policy has not been read yet. The size is the largest of all rules, because a shard must not reject writes
// before it reaches the size at which it splits.
func (b *PolicyCache) splitLimits() (size *uint64, requests *float64) {
	b.mu.Lock()
	p, read := b.policy, b.read
	b.mu.Unlock()
	if !read {
		return nil, nil
	}
	cfg := p.PlanConfig()
	bytes, rate := cfg.SplitBytes, float64(cfg.SplitRequests)
	if p.grows() {
		bytes = max(bytes, p.growth.NodeBytes())
	}
	for i := range p.Set.Rules {
		bytes = max(bytes, uint64(p.Set.Rule(i).SplitSize))
	}
	if bytes >= neverSplit {
		bytes = 0
	}
	if rate >= neverSplit {
		rate = 0
	}
	return &bytes, &rate
}

// downAfter returns the cluster's down-after, which the meta leader sends to all nodes, or 0 if the policy has not been read yet.
func (b *PolicyCache) downAfter() time.Duration {
	b.mu.Lock()
	p, read := b.policy, b.read
	b.mu.Unlock()
	if !read {
		return 0
	}
	return p.PlanConfig().DownAfter
}

// Effective returns the rule for a shard that starts at a routing key.
func (p *Policy) Effective(start []byte) rules.Effective {
	set := p.forPlan.Set()
	return set.Rule(set.For(start))
}

// splitTarget returns the split size for a shard that starts at a routing key, and the key group that a split must keep
// together. The group's Count is 0 if the rule defines no group.
func (p *Policy) splitTarget(start []byte) (size uint64, group engine.KeyGroup) {
	e := p.Effective(start)
	if size = p.PlanConfig().SplitBytes; e.SplitSize > 0 {
		size = uint64(e.SplitSize)
	}
	group.Prefix, group.Delimiter, group.Count = e.GroupPrefix()
	return size, group
}

// limits returns the driver's limits: those set for the cluster, or else those of this node. 0 selects the planner's default.
func (p *Policy) limits() placement.BalanceLimits {
	s := p.node
	operators, snapshots := p.growth.Limits(s.SnapshotStreams)
	own := placement.BalanceLimits{
		Operators: uint32(operators), NodeSnapshots: uint32(snapshots), DownAfter: s.DownAfter, MergeAge: s.MergeAge,
	}
	if s.MergeBytes > 0 {
		own.MergeBytes = uint64(s.MergeBytes)
	}
	lim := s.Split.WithDefaults()
	own.SplitBytes, own.SplitRequests = uint64(neverIfNegative(float64(lim.Bytes))), neverIfNegative(lim.Requests)
	if lim.Bytes < 0 && own.MergeBytes == 0 {
		own.MergeBytes = plan.Config{}.WithDefaults().MergeBytes // the default would be a tenth of neverSplit
	}
	if p.grows() {
		split, merge := p.growth.Sizes()
		own.SplitBytes, own.MergeBytes = split, cmp.Or(own.MergeBytes, merge)
	}
	return p.balance.BalanceLimits.Or(own)
}

// PlanConfig returns the planner's configuration. Use its Rules only under the lock of the DriverView.
func (p *Policy) PlanConfig() plan.Config {
	l := p.limits()
	own := p.node.Split.WithDefaults()
	sharing := 2 * uint64(max(l.NodeSnapshots, 4)) // a bound on the moves that share the rate of one sender
	cfg := plan.Config{
		Rules: p.forPlan, Operators: int(l.Operators), Boundaries: p.growth.Boundaries(int(l.Operators)), StoreSnapshots: int(l.NodeSnapshots),
		StoreTransfers: int(l.NodeTransfers), DownAfter: l.DownAfter, SplitBytes: l.SplitBytes,
		SplitRequests: uint64(l.SplitRequests), SplitByteRate: uint64(neverIfNegative(own.RequestBytes)),
		SplitCPUMicros: uint64(neverIfNegative(own.CPUMicros)), MergeBytes: l.MergeBytes, MergeAge: l.MergeAge, Off: p.pausedParts(),
		SnapshotRate: max(cmp.Or(p.node.SnapshotSendBytes, defaults.SnapshotRate)/sharing, 1<<20),
	}
	cfg = cfg.WithDefaults()
	cfg.AliveFor = min(cfg.AliveFor, cfg.DownAfter)
	// If only the split size was lowered, lower the merge size too.
	cfg.MergeBytes = min(cfg.MergeBytes, cfg.SplitBytes/4)
	return cfg
}

// neverIfNegative converts a split limit of the settings, where a negative value means never, to the planner's form.
func neverIfNegative(limit float64) float64 {
	if limit < 0 {
		return neverSplit
	}
	return limit
}

// pausedParts returns the parts of the planner that are paused or disabled.
func (p *Policy) pausedParts() plan.Parts {
	var off plan.Parts
	for _, name := range p.balance.Paused.Names() {
		if part, err := plan.ParsePart(name); err == nil {
			off |= part
		}
	}
	if p.node.NoBalance {
		off = plan.PartAll
	}
	if p.node.MergeBytes < 0 && p.balance.MergeBytes == 0 {
		off |= plan.PartMerge
	}
	return off
}
