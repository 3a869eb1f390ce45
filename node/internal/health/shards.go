package health

import (
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/shard"
)

// Merges fails if a shard that this node leads has been frozen for longer than a merge should take. It names the worst shard.
func Merges(shards []shard.FrozenShard, limit time.Duration) Result {
	var worst *shard.FrozenShard
	n := 0
	for i := range shards {
		f := &shards[i]
		if !f.Leads || f.For <= limit {
			continue
		}
		n++
		if worst == nil || f.For > worst.For {
			worst = f
		}
	}
	if worst == nil {
		return Pass("ok")
	}
	id, more := worst.Question.Right, ""
	if n > 1 {
		more = fmt.Sprintf(" (and %d more)", n-1)
	}
	return Fail("%s takes no reads or writes: it has been frozen for %s, for a merge into %s%s; "+
		"`shardctl shards thaw %s` unfreezes it, or explains why it cannot",
		id, worst.For.Round(time.Second), worst.Question.Left, more, id)
}

// NameList counts names, and keeps the first few for a message.
type NameList struct {
	Count int
	first []string
}

// Add counts a name.
func (l *NameList) Add(name string) {
	if l.Count++; len(l.first) < 5 {
		l.first = append(l.first, name)
	}
}

// String returns a list such as "s3 s5 and 7 more".
func (l *NameList) String() string {
	s := strings.Join(l.first, " ")
	if more := l.Count - len(l.first); more > 0 {
		s += fmt.Sprintf(" and %d more", more)
	}
	return s
}

// ShardChecks computes the checks of the whole cluster from all its shards. The leader of the meta shard uses it.
type ShardChecks struct {
	members                 int // the nodes that are meant to hold replicas
	fragile, short, stopped NameList
	fewByRule               bool // the rules of some shards ask for fewer than three replicas
}

// NewShardChecks returns the checks of a cluster with the given nodes and no shards yet.
func NewShardChecks(nodes []*pb.NodeInfo) *ShardChecks {
	t := &ShardChecks{}
	for _, n := range nodes {
		if n.GetCommission() == placement.InCommission.String() {
			t.members++
		}
	}
	return t
}

// Add checks one shard, whose placement rule asks for the given number of replicas. A shard need not survive the loss of a node
// if its rule or the size of the cluster allows no spare voter.
func (t *ShardChecks) Add(d *base.Descriptor, st *placement.ShardState, creating bool, replicas int) {
	if st.FaultOn != 0 {
		t.stopped.Add(fmt.Sprintf("%s on %s (%s)", d.Shard, st.FaultOn, st.Fault))
	}
	if creating {
		return
	}
	voters := 0
	for _, r := range d.Replicas {
		if r.Role == base.RoleVoter || r.Role == base.RoleIncoming {
			voters++
		}
	}
	want := min(replicas, t.members)
	if voters < want {
		t.short.Add(d.Shard.String())
	}
	if want < 3 {
		t.fewByRule = true
		return
	}
	alive := func(s base.StoreID) bool {
		at := slices.IndexFunc(d.Replicas, func(r base.ReplicaDesc) bool { return r.Store == s })
		return at >= 0 && st.LiveAt&(1<<at) != 0
	}
	for _, r := range d.Replicas {
		if !base.HasQuorum(d, func(s base.StoreID) bool { return s != r.Store && alive(s) }) {
			t.fragile.Add(d.Shard.String())
			return
		}
	}
}

// Results returns the checks for the shards added so far.
func (t *ShardChecks) Results() []*pb.HealthCheck {
	spare, short, stopped := Pass("any one node may be lost"), Pass("as the placement rules require"), Pass("none")
	switch {
	case t.fragile.Count > 0:
		spare = Fail("%d shards would stop if one more node failed: %s; start the nodes that are down, or add a node",
			t.fragile.Count, &t.fragile)
	case t.members < 3:
		spare = Pass("a cluster of %d cannot survive the loss of a node; that takes three or more nodes", t.members)
	case t.fewByRule:
		spare = Pass("any one node may be lost, except for shards whose rule asks for fewer than 3 replicas")
	}
	if t.short.Count > 0 {
		short = Fail("%d shards have fewer replicas than their rule asks for: %s; `shardctl balance status` shows the repair",
			t.short.Count, &t.short)
	}
	if t.stopped.Count > 0 {
		stopped = Fail("%d replicas stopped after a fault: %s; `shardctl why SHARD` says whether the placement driver can replace them",
			t.stopped.Count, &t.stopped)
	}
	return []*pb.HealthCheck{spare.named("a node to spare"), short.named("replicas wanted"), stopped.named("replicas stopped")}
}
