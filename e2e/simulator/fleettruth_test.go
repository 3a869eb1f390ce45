package simulator

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// The oracles of a fleet. They use no code of placement or health, and take nothing from the cluster but the replicas of its shards.

const (
	fleetVoters = 3
	// noticedWithin is how long the cluster may take to act on the beginning or the end of a node's handicap.
	noticedWithin = 10 * time.Second
)

// handicap is something that the simulation has done to a node.
type handicap int

const (
	isDown     handicap = iota
	isLow               // its free space is between disk-critical and disk-low
	isSlow              // its disk is slow, or its machine was suspended
	isExcluded          // a drain or a rule keeps voters off it
	isLeaving           // the operator has asked for its decommission or removal
	handicaps
)

// period is the last time during which a node had a handicap.
type period struct {
	began, ended time.Time
	lasts        bool
}

type nodeTruth struct {
	zone   string
	joined time.Time // when it first served
	had    [handicaps]period
}

// freeOf reports whether the node has had none of the handicaps since a time. A node that has not served yet is nil.
func (n *nodeTruth) freeOf(since time.Time, some ...handicap) bool {
	return n != nil && !slices.ContainsFunc(some, func(h handicap) bool { return n.had[h].lasts || n.had[h].ended.After(since) })
}

// truth records the state of the nodes by their ids, which move with the volumes.
type truth struct {
	mu        sync.Mutex
	nodes     map[uint64]*nodeTruth
	rezoned   time.Time // when a node last came up in another zone
	faultless time.Time // since when the cluster has had no fault; zero while it has one
}

func newTruth() *truth { return &truth{nodes: map[uint64]*nodeTruth{}, faultless: time.Now()} }

func (t *truth) started(id uint64, zone string) {
	t.mu.Lock()
	if n := t.nodes[id]; n == nil {
		t.nodes[id] = &nodeTruth{zone: zone, joined: time.Now()}
	} else if n.zone != zone {
		n.zone = zone
		t.rezoned = time.Now()
	}
	t.mu.Unlock()
	t.end(id, isDown)
}

func (t *truth) begin(id uint64, h handicap) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.nodes[id].had[h] = period{began: time.Now(), lasts: true}
}

func (t *truth) end(id uint64, h handicap) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := &t.nodes[id].had[h]
	p.ended = time.Now()
	p.lasts = false
}

func (t *truth) setFaultless(faultless bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.faultless = time.Time{}
	if faultless {
		t.faultless = time.Now()
	}
}

func (t *truth) faultlessSince(since time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.faultless.IsZero() && !t.faultless.After(since)
}

// nodesFreeOf returns the nodes that have had none of the handicaps since a time.
func (t *truth) nodesFreeOf(since time.Time, some ...handicap) []uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.nodes)), func(id uint64) bool { return !t.nodes[id].freeOf(since, some...) })
}

// struckSince reports whether a node has gone down or run low on space since a time.
func (t *truth) struckSince(since time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range t.nodes {
		if n.had[isDown].began.After(since) || n.had[isLow].began.After(since) {
			return true
		}
	}
	return false
}

// isNew reports whether a name such as n7 is that of a node which had not yet served at a time.
func (t *truth) isNew(name string, at time.Time) bool {
	id, err := strconv.ParseUint(strings.TrimPrefix(name, "n"), 10, 64)
	if err != nil {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.nodes[id] == nil || t.nodes[id].joined.After(at)
}

func (t *truth) rezonedSince(since time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.rezoned.After(since)
}

func (t *truth) zoneOf(id uint64) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n := t.nodes[id]; n != nil {
		return n.zone
	}
	return "unknown"
}

// zonesOf counts the zones of some nodes.
func (t *truth) zonesOf(ids []uint64) int {
	zones := map[string]bool{}
	for _, id := range ids {
		zones[t.zoneOf(id)] = true
	}
	return len(zones)
}

func (t *truth) describe(ids []uint64) string {
	var names []string
	for _, id := range ids {
		names = append(names, fmt.Sprintf("n%d in %s", id, t.zoneOf(id)))
	}
	return "[" + strings.Join(names, ", ") + "]"
}

// hasFitQuorum reports whether, since a time, a majority of a shard's voters has been running, and one of them has had the space to lead.
func (t *truth) hasFitQuorum(s *pb.ShardInfo, since time.Time) bool {
	running := t.nodesFreeOf(since, isDown)
	withSpace := t.nodesFreeOf(since, isDown, isLow)
	for _, voters := range voterSets(s.GetReplicas()) {
		noMajority := 2*len(without(voters, running)) >= len(voters)
		noLeader := len(without(voters, withSpace)) == len(voters)
		if noMajority || noLeader {
			return false
		}
	}
	return true
}

// voterSets returns the nodes of the old and of the new voters. They differ only in a joint configuration.
func voterSets(replicas []*pb.ReplicaInfo) (sets [2][]uint64) {
	for i, changing := range []string{"outgoing", "incoming"} {
		for _, r := range replicas {
			if r.GetRole() == "voter" || r.GetRole() == changing {
				sets[i] = append(sets[i], r.GetNodeId())
			}
		}
	}
	return sets
}

// spreadAudit judges every change of a shard's voters. It reads the nodes' log, because a poll would miss short-lived configurations.
type spreadAudit struct {
	truth *truth
	fail  func(format string, args ...any)

	mu     sync.Mutex
	shards map[string]*auditedShard
	judged int
}

type auditedShard struct {
	confVer uint64
	voters  []uint64             // the last complete set
	added   map[uint64]time.Time // when each node got its replica, which is about when it was chosen
}

func newSpreadAudit(t *truth, fail func(string, ...any)) *spreadAudit {
	return &spreadAudit{truth: t, fail: fail, shards: map[string]*auditedShard{}}
}

func (a *spreadAudit) count() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.judged
}

var (
	descriptorPattern = regexp.MustCompile(`^(s\d+)\[\S* (\d+)\.\d+ \((.*)\)$`)
	replicaPattern    = regexp.MustCompile(`n(\d+)/\d+(?::(\w+))?`)
)

// see takes a descriptor as the log prints it.
func (a *spreadAudit) see(descriptor string) {
	parts := descriptorPattern.FindStringSubmatch(descriptor)
	if parts == nil {
		a.fail("cannot read the descriptor %q", descriptor)
		return
	}
	name := parts[1]
	confVer, _ := strconv.ParseUint(parts[2], 10, 64) // the pattern admits only digits
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.shards[name]
	if s == nil {
		s = &auditedShard{}
		a.shards[name] = s
	}
	if confVer <= s.confVer {
		return // each replica logs the change
	}
	s.confVer = confVer
	replicas := parseReplicas(parts[3])
	added := map[uint64]time.Time{}
	for _, r := range replicas {
		added[r.NodeId] = time.Now()
		if at, ok := s.added[r.NodeId]; ok {
			added[r.NodeId] = at
		}
	}
	s.added = added
	for _, voters := range voterSets(replicas) {
		if isComplete(name, voters) {
			a.judgeLocked(name, s, voters)
			s.voters = voters
		}
	}
}

// isComplete reports whether a shard may rest with so many voters. The meta shard of a large fleet without rules has five.
func isComplete(shard string, voters []uint64) bool {
	return len(voters) == fleetVoters || (shard == "s1" && len(voters) == 5)
}

func parseReplicas(text string) (replicas []*pb.ReplicaInfo) {
	for _, parts := range replicaPattern.FindAllStringSubmatch(text, -1) {
		id, _ := strconv.ParseUint(parts[1], 10, 64) // the pattern admits only digits
		replicas = append(replicas, &pb.ReplicaInfo{NodeId: id, Role: cmp.Or(parts[2], "voter")})
	}
	return replicas
}

// judgeLocked fails if the new voters are in fewer zones than the old ones, although a node without a handicap would have been a better
// target. The node that has lost the voter counts too, because the voter could have stayed there.
func (a *spreadAudit) judgeLocked(name string, s *auditedShard, voters []uint64) {
	if s.voters == nil {
		return
	}
	t := a.truth
	for _, target := range without(voters, s.voters) {
		a.judged++
		known := s.added[target].Add(-noticedWithin)
		if t.zonesOf(voters) >= t.zonesOf(s.voters) || t.rezonedSince(known) {
			continue
		}
		for _, other := range t.nodesFreeOf(known, isDown, isLow, isSlow, isExcluded, isLeaving) {
			instead := append(without(voters, []uint64{target}), other)
			if t.zonesOf(instead) > t.zonesOf(voters) {
				a.fail("worse spread: the voters of %s have changed from %s to %s, although %s was possible",
					name, t.describe(s.voters), t.describe(voters), t.describe(instead))
				return
			}
		}
	}
}

// changeWatcher passes the changes of replicas in the nodes' log to the audit.
type changeWatcher struct {
	slog.Handler
	audit *spreadAudit
}

func (w changeWatcher) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == "replicas changed" {
		for attr := range r.Attrs {
			if attr.Key == "to" {
				w.audit.see(attr.Value.String())
			}
		}
	}
	return w.Handler.Handle(ctx, r)
}

func (w changeWatcher) WithAttrs(attrs []slog.Attr) slog.Handler {
	return changeWatcher{w.Handler.WithAttrs(attrs), w.audit}
}

func TestTheSpreadAuditNeedsABetterTarget(t *testing.T) {
	const intoZoneA = "n1/1 n2/2 n3/3:outgoing n4/4:incoming"
	for _, c := range []struct {
		name    string
		down    []uint64
		changes []string
		fails   bool
	}{
		{"a move within a zone", nil, []string{"n1/1 n2/2 n3/3:outgoing n6/4:incoming"}, false},
		{"the voter could have stayed", []uint64{6}, []string{intoZoneA}, true},
		{"its zone has another node", []uint64{3}, []string{intoZoneA}, true},
		{"its zone is lost", []uint64{3, 6}, []string{intoZoneA}, false},
		{"by way of four voters", nil, []string{"n1/1 n2/2 n3/3 n4/4:learner", "n1/1 n2/2 n3/3 n4/4", "n1/1 n2/2 n4/4"}, true},
	} {
		synctest.Test(t, func(t *testing.T) {
			nodes := newTruth()
			for i, zone := range "abcabc" {
				nodes.started(uint64(i+1), string(zone))
			}
			for _, id := range c.down {
				nodes.begin(id, isDown)
			}
			time.Sleep(time.Minute)
			failed := false
			audit := newSpreadAudit(nodes, func(string, ...any) { failed = true })
			for i, replicas := range c.changes {
				audit.see(fmt.Sprintf("s2[02,03) %d.1 (%s)", i+2, replicas))
			}
			if failed != c.fails {
				t.Errorf("%s: the audit fails: %t, want %t", c.name, failed, c.fails)
			}
		})
	}
}
