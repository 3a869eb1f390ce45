package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
	"github.com/shardd/shardd/shard"
)

// policyCache has the settings of the driver and the placement rules, as the meta shard has them. The meta leader reads
// them. They are at most ruleFresh old.
type policyCache struct {
	node *Settings // where nobody has set anything
	mu   sync.Mutex
	policy
	read bool
	at   time.Duration // Boot time
}

// policy is never changed, only replaced.
type policy struct {
	node     *Settings
	balance  placement.Balance
	revision uint64
	yaml     string
	set      *rules.Set
	// forPlan is the set as the planner takes it. Only for use under the lock of the view.
	forPlan *rules.Planner
}

const ruleFresh = time.Second

func newPolicy(node *Settings) policy {
	set := rules.Default()
	return policy{node: node, set: set, forPlan: rules.NewPlanner(set)}
}

// get returns the policy as last read; the built-in one if it was never read.
func (b *policyCache) get() policy {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.set == nil {
		b.policy = newPolicy(b.node)
	}
	return b.policy
}

// known returns the policy, and whether it was ever read.
func (b *policyCache) known() (policy, bool) {
	p := b.get()
	b.mu.Lock()
	defer b.mu.Unlock()
	return p, b.read
}

// refresh reads the policy if the known one is old, or always if asked to. If the rules cannot be read, the old ones stay
// in force and it returns an error.
func (b *policyCache) refresh(ctx context.Context, dir *placement.Directory, now time.Duration, always bool) (policy, error) {
	old := b.get()
	b.mu.Lock()
	fresh := b.read && now-b.at < ruleFresh && !always
	b.mu.Unlock()
	if fresh {
		return old, nil
	}
	next := old
	var err error
	if next.balance, err = dir.Balance(ctx); err != nil {
		return old, fmt.Errorf("read the driver's settings: %w", err)
	}
	rec, err := dir.Rules(ctx)
	if err != nil {
		return old, err
	}
	switch {
	case rec.Revision == 0 && old.revision != 0:
		bal := next.balance
		next = newPolicy(b.node)
		next.balance = bal
	case rec.Revision != old.revision:
		set, perr := rules.Parse("placement rules", []byte(rec.YAML))
		if perr != nil {
			return old, fmt.Errorf("placement rules of revision %d: %w", rec.Revision, perr)
		}
		next.revision, next.yaml, next.set, next.forPlan = rec.Revision, rec.YAML, set, rules.NewPlanner(set)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.policy, b.read, b.at = next, true, now
	return next, nil
}

// effective returns the rule for a shard that starts at a routing key.
func (p *policy) effective(start []byte) rules.Effective { return p.set.Rule(p.set.For(start)) }

// limits returns the limits of the driver: those that people have set, else those in the settings of this node. 0 leaves
// a limit to the planner.
func (p *policy) limits() placement.BalanceLimits {
	s := p.node
	own := placement.BalanceLimits{DownAfter: s.DownAfter, MergeAge: s.MergeAge}
	if s.MergeBytes > 0 {
		own.MergeBytes = uint64(s.MergeBytes)
	}
	lim := s.splitLimits().WithDefaults()
	own.SplitBytes, own.SplitRequests = uint64(neverIfNegative(float64(lim.Bytes))), neverIfNegative(lim.Requests)
	if lim.Bytes < 0 && own.MergeBytes == 0 {
		own.MergeBytes = plan.Config{}.WithDefaults().MergeBytes // not a tenth of never
	}
	return p.balance.BalanceLimits.Or(own)
}

// planConfig returns the configuration of the planner under a policy.
func (p *policy) planConfig() plan.Config {
	l := p.limits()
	own := p.node.splitLimits().WithDefaults()
	cfg := plan.Config{
		Rules: p.forPlan, Operators: int(l.Operators), StoreSnapshots: int(l.NodeSnapshots),
		StoreTransfers: int(l.NodeTransfers), DownAfter: l.DownAfter, SplitBytes: l.SplitBytes,
		SplitRequests: uint64(l.SplitRequests), SplitByteRate: uint64(neverIfNegative(own.RequestBytes)),
		SplitCPUMicros: uint64(neverIfNegative(own.CPUMicros)), MergeBytes: l.MergeBytes, MergeAge: l.MergeAge, Off: p.pausedParts(),
		SnapshotRate: max(p.node.SnapshotSendBytes/8, 1<<20),
	}
	cfg = cfg.WithDefaults()
	cfg.AliveFor = min(cfg.AliveFor, cfg.DownAfter)
	// A split size that was lowered alone takes the merge size with it.
	cfg.MergeBytes = min(cfg.MergeBytes, cfg.SplitBytes/4)
	return cfg
}

// neverIfNegative is a limit on splits as the planner takes it.
func neverIfNegative(limit float64) float64 {
	if limit < 0 {
		return neverSplit
	}
	return limit
}

// pausedParts are the parts of the planner that do nothing.
func (p *policy) pausedParts() plan.Parts {
	var off plan.Parts
	for _, name := range p.balance.Paused.Names() {
		part, err := plan.ParsePart(name)
		if err == nil {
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

// maxSplitParts bounds the new shards of one split that the leader chooses.
const maxSplitParts = 64

// neverSplit is a size, or a rate, that nothing reaches.
const neverSplit = 1 << 60

// splitLimits say where a shard may be split and how large the parts should be.
type splitLimits struct {
	bytes     uint64
	delimiter []byte
	count     uint32
	prefix    []byte
}

func (m *member) splitTarget(d *base.Descriptor) splitLimits {
	p := m.rules.get()
	e := p.effective(d.Start)
	out := splitLimits{bytes: p.planConfig().SplitBytes}
	if e.SplitSize > 0 {
		out.bytes = uint64(e.SplitSize)
	}
	prefix, delimiter, count := e.GroupPrefix()
	out.prefix, out.delimiter, out.count = prefix, delimiter, uint32(count)
	return out
}

func (s *Settings) splitLimits() shard.SplitLimits {
	return shard.SplitLimits{Bytes: s.SplitBytes, Requests: s.SplitLoadRequests, RequestBytes: s.SplitLoadBytes}
}

func (m *member) splitSettings() (size *uint64, requests *float64) {
	p, known := m.rules.known()
	if !known {
		return nil, nil
	}
	cfg := p.planConfig()
	bytes, rate := cfg.SplitBytes, float64(cfg.SplitRequests)
	for i := range p.set.Rules {
		bytes = max(bytes, uint64(p.set.Rule(i).SplitSize))
	}
	if bytes >= neverSplit {
		bytes = 0
	}
	if rate >= neverSplit {
		rate = 0
	}
	return &bytes, &rate
}

func (m *member) applySplitSettings(size *uint64, requests *float64) {
	if size == nil || requests == nil {
		return
	}
	l := m.n.cfg.Settings.splitLimits()
	if l.Bytes = int64(*size); l.Bytes == 0 {
		l.Bytes = -1
	}
	if l.Requests = *requests; l.Requests == 0 {
		l.Requests = -1
	}
	m.store.SetSplitLimits(l)
}
