package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/placement/plan"
	"github.com/shardd/shardd/placement/rules"
)

var zonedClusters = flag.Int("clusters", 40, "random clusters for the tests of spread and roles")

// zoned is a random cluster whose changes of voters are judged by the true state, without the planner's scores.
type zoned struct {
	*Cluster
	t       *testing.T
	log     []string
	changes int
}

func eachZoned(t *testing.T, test func(*zoned)) {
	first, changes := uint64(seeds.One(t)), 0
	for seed := first; seed < first+uint64(*zonedClusters); seed++ {
		t.Run(fmt.Sprintf("SHARDD_SEED=%d", seed), func(t *testing.T) {
			z := &zoned{t: t}
			z.Cluster = New(plan.Config{}, Options{Seed: seed, NoDigests: true, Log: func(line string) { z.log = append(z.log, line) }})
			z.cfg.StoreSnapshots = 1 + z.rng.IntN(4)
			test(z)
			changes += z.changes
		})
	}
	if changes > 0 {
		t.Logf("%d clusters, %d changes of voters judged", *zonedClusters, changes)
	}
}

func (z *zoned) fatal(sh *shard, format string, args ...any) {
	z.t.Helper()
	for _, id := range z.Nodes() {
		z.t.Log(id, z.Describe(id))
	}
	ops := slices.DeleteFunc(z.log, func(line string) bool { return !strings.Contains(line, " "+sh.id().String()+" ") })
	z.t.Log(strings.Join(ops[max(0, len(ops)-12):], "\n"))
	z.t.Fatalf("%s: %s", sh.desc, fmt.Sprintf(format, args...))
}

func (z *zoned) setRules(text string) *rules.Set {
	set, err := rules.Parse("zones", []byte(text))
	testutil.Must(z.t, err)
	z.cfg.Rules = rules.NewPlanner(set)
	z.t.Log(z.clock(), text)
	return set
}

func (z *zoned) addRandomShards(n int) {
	z.AddShards(n, uint64(1+z.rng.IntN(40))<<20, func(int) []base.StoreID {
		ids := z.Nodes()
		z.rng.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
		return ids[:3]
	})
}

// crowding counts the pairs of voters that share a zone, after one voter has left and another has come. Either may be 0.
func (z *zoned) crowding(sh *shard, from, to base.StoreID) (pairs int) {
	inZone := map[string]int{}
	for _, s := range z.order {
		r := sh.on(s.id)
		if s.id == to || (r != nil && r.Role == base.RoleVoter && s.id != from && !z.view.Store(s.id).Down()) {
			pairs += inZone[s.labels["zone"]]
			inZone[s.labels["zone"]]++
		}
	}
	return pairs
}

// betterTarget returns a working node on which the voter would be less crowded than after a change, or 0.
func (z *zoned) betterTarget(sh *shard, from, to base.StoreID) base.StoreID {
	for _, s := range z.order {
		r := sh.on(s.id)
		free := r == nil || r.Role == base.RoleLearner || s.id == from
		if free && s.up && s.commission == plan.Active && z.crowding(sh, from, s.id) < z.crowding(sh, from, to) {
			return s.id
		}
	}
	return 0
}

// run judges every change of voters when the planner proposes it.
func (z *zoned) run(d time.Duration) {
	for end := z.now + d; z.now < end; {
		z.Step()
		for _, op := range z.last.Ops {
			sh := z.shards[op.Shard]
			switch {
			case op.Learner:
			case op.Kind == plan.OpMove, op.Kind == plan.OpAdd, op.Kind == plan.OpPromote:
				z.changes++
				asBefore := op.From != 0 && z.crowding(sh, op.From, op.To) <= z.crowding(sh, op.From, op.From)
				if better := z.betterTarget(sh, op.From, op.To); better != 0 && !asBefore {
					z.fatal(sh, "%s worsens the spread, and %s is better", &op, better)
				}
			case op.Kind == plan.OpRemove && sh.on(op.From).Role == base.RoleVoter:
				z.changes++
				s := z.stores[op.From]
				for _, other := range z.healthyVoters(sh) {
					if s.up && s.commission == plan.Active && z.crowding(sh, other, 0) < z.crowding(sh, op.From, 0) {
						z.fatal(sh, "%s worsens the spread, and the voter on %s should go", &op, other)
					}
				}
			}
		}
	}
}

func (z *zoned) mustComply() {
	z.t.Helper()
	if !z.Settle(700, 3*time.Hour) {
		z.t.Fatalf("the cluster does not come to rest:\n%s", strings.Join(z.log[len(z.log)-30:], "\n"))
	}
	if faults := z.Faults(); len(faults) > 0 {
		z.t.Fatal(faults)
	}
	for _, id := range z.WrongShards() {
		z.fatal(z.shards[id], "at rest, but %q", z.wrong(z.shards[id]))
	}
}

func TestNoChangeWorsensTheSpreadWhileABetterTargetExists(t *testing.T) {
	eachZoned(t, func(z *zoned) {
		zones := 3 + z.rng.IntN(2)
		add := func(zone int) {
			z.AddNode(map[string]string{"zone": fmt.Sprint(zone % zones)}, uint64(1+z.rng.IntN(3))<<40)
		}
		for i := range 6 + z.rng.IntN(7) {
			add(i)
		}
		z.cfg.MergeAge = time.Duration(5+z.rng.IntN(20)) * time.Minute
		z.addRandomShards(8 + z.rng.IntN(24))
		var lost base.StoreID
		for range 8 {
			s := z.order[z.rng.IntN(len(z.order))]
			switch z.rng.IntN(8) {
			case 0:
				add(z.rng.IntN(zones))
			case 1, 2:
				z.Return(lost)
				z.run(30 * time.Second)
				lost = s.id
				z.Lose(lost)
			case 3:
				z.Commission(s.id, plan.Decommissioning)
			case 4:
				z.SetSlow(s.id, !s.slow)
			case 5:
				z.Takeover(0)
			default:
				settings := []string{"", "replicas: 5", "learners: 1", "learners: 2", "constraints: {preferred: [zone=1]}"}
				z.setRules("defaults: {" + settings[z.rng.IntN(len(settings))] + "}")
			}
			z.run(time.Duration(1+z.rng.IntN(400)) * time.Second)
		}
		for _, id := range z.Nodes() {
			z.Return(id)
			z.SetSlow(id, false)
			z.Commission(id, plan.Active)
		}
		z.run(5 * time.Minute)
		z.mustComply()
		for _, sh := range z.shards {
			for _, voter := range z.healthyVoters(sh) {
				if better := z.betterTarget(sh, voter, voter); better != 0 {
					z.fatal(sh, "at rest, but %s is better than %s", better, voter)
				}
			}
		}
	})
}

// randomGroups returns a rule whose voters and learners compete for the nodes of four pools.
func randomGroups(rng *rand.Rand) string {
	voters, learners := 1+2*rng.IntN(3), rng.IntN(4)
	var groups []string
	for i := range voters + learners {
		role := map[bool]string{true: "voter", false: "learner"}[i < voters]
		if rng.IntN(4) > 0 {
			groups = append(groups, fmt.Sprintf(`{role: %s, required: ["pool in (%d, %d)"]}`, role, rng.IntN(4), rng.IntN(4)))
		}
	}
	return fmt.Sprintf("defaults: {replicas: %d, learners: %d, groups: [%s]}", voters, learners, strings.Join(groups, ", "))
}

func TestEveryRuleThatCanBeMetIsReached(t *testing.T) {
	eachZoned(t, func(z *zoned) {
		var stores []rules.Store
		for range 4 + z.rng.IntN(5) {
			labels := map[string]string{"zone": fmt.Sprint(z.rng.IntN(3)), "pool": fmt.Sprint(z.rng.IntN(4))}
			stores = append(stores, rules.Store{ID: z.AddNode(labels, 0), Labels: labels})
		}
		z.addRandomShards(3)
		for reached := 0; reached < 3; {
			problems := z.setRules(randomGroups(z.rng)).Check(stores)
			if !slices.ContainsFunc(problems, func(p rules.Problem) bool { return strings.HasPrefix(p.Text, "needs ") }) {
				z.mustComply()
				reached++
			}
		}
	})
}

// A node that never takes its replicas must not hold a repair up for ever.
func TestARepairGivesUpTheSpreadOnlyAfterTheBestTargetHasFailed(t *testing.T) {
	for name, spoil := range map[string]func(*Cluster){
		"refuses": func(c *Cluster) { c.SetRefuses(5, true) },
		"silent":  func(c *Cluster) { c.Lose(5) },
	} {
		c := New(plan.Config{Off: plan.PartReplicas}, Options{})
		for _, zone := range "abcac" {
			c.AddNode(map[string]string{"zone": string(zone)}, 0)
		}
		c.AddShards(1, 1<<20, func(int) []base.StoreID { return []base.StoreID{1, 2, 3} })
		c.Run(time.Second)
		spoil(c)
		c.Lose(3)
		c.Run(15 * time.Second)
		c.Commission(3, plan.Removed)
		c.Run(30 * time.Second)
		if c.shards[2].on(4) != nil {
			t.Errorf("%s: the repair has not waited for n5: %s", name, c.Show(2))
		}
		c.Run(90 * time.Second)
		if wrong := c.Wrong(); len(wrong) > 0 || c.shards[2].on(4) == nil {
			t.Errorf("%s: the repair has not taken n4: %s, %q", name, c.Show(2), wrong)
		}

		c.SetConfig(plan.Config{})
		c.SetRefuses(5, false)
		c.Return(5)
		c.Run(15 * time.Minute) // a store that has refused a replica is avoided for ten
		if c.shards[2].on(5) == nil {
			t.Errorf("%s: n5 has recovered, but the spread has not: %s", name, c.Show(2))
		}
	}
}

func TestANewDriverDoesUrgentWorkWithoutUnrelatedReports(t *testing.T) {
	c := New(plan.Config{SplitBytes: 16 << 20}, Options{})
	for range 5 {
		c.AddNode(nil, 0)
	}
	c.AddShards(4, 1<<20, func(i int) []base.StoreID { return []base.StoreID{1, 2, base.StoreID(3 + i%2)} })
	c.resize(c.shards[3], 32<<20)
	c.Lose(3)
	c.Lose(4)
	c.Commission(3, plan.Removed)
	c.Step()
	if p := c.Stats().Proposed; c.Last().Waiting == "" || p[plan.OpSplit] != 1 || p[plan.OpMove] != 3 || len(p) != 2 {
		t.Errorf("the first round waits for %q and proposes %v, want one split and three repairs", c.Last().Waiting, p)
	}
}

// survivesAnyZone judges by the true state.
func (c *Cluster) survivesAnyZone(sh *shard) bool {
	return !slices.ContainsFunc(c.order, func(lost *store) bool {
		return !base.HasQuorum(sh.desc, func(s base.StoreID) bool { return c.stores[s].labels["zone"] != lost.labels["zone"] })
	})
}

func TestAShardThatCannotGetFiveVotersStillSurvivesAZone(t *testing.T) {
	for name, tc := range map[string]struct {
		spoil    func(*Cluster) // n5
		attempts bool           // only an attempt shows that n5 takes no replica
	}{
		"full":           {spoil: func(c *Cluster) { c.SetCapacity(5, 1<<20) }},
		"silent":         {spoil: func(c *Cluster) { c.Lose(5) }},
		"decommissioned": {spoil: func(c *Cluster) { c.Commission(5, plan.Decommissioning) }},
		"refuses":        {spoil: func(c *Cluster) { c.SetRefuses(5, true) }, attempts: true},
	} {
		c := New(plan.Config{Off: plan.PartReplicas | plan.PartMerge}, Options{})
		for _, zone := range "abcab" {
			c.AddNode(map[string]string{"zone": string(zone)}, 0)
		}
		c.AddShards(3, 8<<20, func(int) []base.StoreID { return []base.StoreID{1, 2, 3} })
		tc.spoil(c)
		c.Run(20 * time.Second)
		c.cfg.Rules = &plan.Uniform{Voters: 5, Levels: plan.DefaultLevels()}
		c.Run(5 * time.Minute)
		if added := c.Stats().Done[plan.OpAdd]; (added > 0) != tc.attempts {
			t.Errorf("%s: %d voters were added", name, added)
		}
		for _, sh := range c.shards {
			if !c.survivesAnyZone(sh) {
				t.Errorf("%s: %s depends on one zone", name, sh.desc)
			}
		}

		c.AddNode(map[string]string{"zone": "c"}, 0)
		c.Run(5 * time.Minute)
		if wrong := slices.Concat(c.Wrong(), c.Faults()); len(wrong) > 0 {
			t.Errorf("%s: with another node, %q", name, wrong)
		}
	}
}
