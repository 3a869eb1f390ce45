package shard

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/loadstats"
)

// pass moves the clock alone.
func (c *manualClock) pass(d time.Duration) { c.now.Add(int64(d)) }

func near(got, want, part float64) bool { return math.Abs(got-want) <= part*want }

func TestReadsAreCountedWhereTheyAreServedAndWritesOnEveryReplica(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.create(desc(7, "", "", 1, 2, 3))
	value := string(make([]byte, 1000))
	for i := range 50 {
		c.put(7, fmt.Sprint("key", i), value)
	}
	lead := c.leader(7)
	get := op(wire.OpGet, 7, "key1", "")
	scan := op(wire.OpScan, 7, "key", string(base.UserKey([]byte("kez"))))
	for range 100 {
		lead.store.Read(&get, nil)
	}
	lead.store.Read(&scan, nil)
	c.until("all writes are applied", func() bool {
		all := true
		c.each(func(n *testNode) {
			r := n.store.replicas.lookup(7)
			all = all && r.applied.Load() == lead.store.replicas.lookup(7).applied.Load()
		})
		return all
	})
	c.each(func(n *testNode) {
		r := n.store.replicas.lookup(7)
		got := r.load.Totals()
		if got.Writes != 50 || got.WriteBytes < 50*1000 || got.WriteBytes > 50*1200 {
			t.Errorf("%s: %f writes of %f bytes", n.id, got.Writes, got.WriteBytes)
		}
		reads, bytes := got.Reads, got.ReadBytes
		if n == lead && (reads != 101 || bytes < 150*1000) || n != lead && reads > 0 {
			t.Errorf("%s: %f reads of %f bytes", n.id, reads, bytes)
		}
	})
	// The summary has rates.
	c.clock.pass(5 * time.Second)
	c.each(func(n *testNode) {
		for _, sum := range n.store.Summaries() {
			if rate := sum.Load.Writes; rate <= 0 || rate > 50 {
				t.Errorf("%s: %f writes a second", n.id, rate)
			}
		}
	})
}

func TestCPUIsEstimatedFromSamplesOfReadsAndAllOfApply(t *testing.T) {
	var tick steppingClock
	tick.step = time.Microsecond
	c := newCluster(t, 1, func(cfg *Config) { cfg.Clock = &tick })
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	r := c.nodes[1].store.replicas.lookup(7)
	if got := r.load.Totals().CPUMicros; got == 0 {
		t.Error("apply took no time")
	}
	before := r.load.Totals().CPUMicros
	get := op(wire.OpGet, 7, "a", "")
	for range 3200 { // each look at the clock takes a microsecond: so does a read, as far as it is timed
		c.nodes[1].store.Read(&get, nil)
	}
	if got := r.load.Totals().CPUMicros - before; !near(got, 3200, 0.4) {
		t.Errorf("%f us for 3200 reads", got)
	}
}

// steppingClock goes on by a step with each look.
type steppingClock struct {
	manualClock
	step time.Duration
}

func (c *steppingClock) Boot() time.Duration { return time.Duration(c.now.Add(int64(c.step))) }

func TestCountingAReadAllocatesNothing(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "", 1))
	c.put(7, "a", "1")
	s := c.nodes[1].store
	get := op(wire.OpGet, 7, "a", "")
	buf := make([]byte, 0, 1024)
	r := s.replicas.lookup(7)
	r.load.CountWrites(1e6, 0, 0)
	c.clock.pass(time.Second)
	if s.foldLoad(r, c.clock.Boot()); r.load.Sampler() == nil {
		t.Fatal("a busy shard is not sampled")
	}
	read := func() { buf = s.Read(&get, buf[:0]) }
	for range 100 * loadstats.SampleEvery { // the sampler's buffers
		read()
	}
	counted := testing.AllocsPerRun(20*loadstats.SampleEvery, read)
	bare := testing.AllocsPerRun(20*loadstats.SampleEvery, func() { buf = s.readRows(r, &get, buf[:0]) })
	if counted > bare {
		t.Errorf("%f allocations per read, %f without counting", counted, bare)
	}
}

func TestTheSidesOfASplitStartWithTheirPartOfTheLoad(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.create(desc(7, "", "m", 1))
	c.create(desc(8, "m", "", 1))
	s := c.nodes[1].store
	left, right := s.replicas.lookup(7), s.replicas.lookup(8)
	left.load.CountWrites(1000, 0, 0)
	c.clock.pass(10 * time.Second)
	all := left.store.foldLoad(left, c.clock.Boot()).Writes
	right.store.inheritLoad(right, left, 0.4)
	left.store.shareLoad(left, 0.6)
	if l, r := left.store.foldLoad(left, c.clock.Boot()).Writes, right.store.foldLoad(right, c.clock.Boot()).Writes; !near(l, 0.6*all, 0.01) ||
		!near(r, 0.4*all, 0.01) {
		t.Errorf("%f and %f of %f", l, r, all)
	}
	left.store.absorbLoad(left, right)
	if l := left.store.foldLoad(left, c.clock.Boot()).Writes; !near(l, all, 0.01) {
		t.Errorf("%f after the merge", l)
	}
}

func TestABusyShardSaysWhereToSplitAndAQuietOneForgets(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	c := newCluster(t, 1, func(cfg *Config) { cfg.Split.Requests = 1000 })
	c.create(desc(7, "", "", 1))
	n := c.nodes[1]
	summary := func() Summary { return n.store.Summaries()[0] }
	second := func(reads int, key func(i int) string) {
		for i := range reads {
			get := op(wire.OpGet, 7, key(i), "")
			n.store.Read(&get, nil)
		}
		c.clock.pass(time.Second)
	}
	even := func(i int) string { return fmt.Sprintf("k%03d", i*7%1000) }
	if r := n.store.replicas.lookup(7); r.load.Sampler() != nil {
		t.Fatal("a quiet shard is sampled")
	}
	for range 5 {
		second(50, even)
	}
	if got, err := n.store.LoadSample(7, 5); err != nil || got.Sampled != 0 || n.store.replicas.lookup(7).load.Sampler() != nil {
		t.Errorf("50 requests a second are sampled: %d, %v", got.Sampled, err)
	}
	for range 40 {
		second(600, even)
	}
	sum := summary()
	if !near(sum.Load.Reads, 600, 0.1) || sum.LoadSplitKey != nil {
		t.Errorf("%.0f reads a second, split at %q, the limit is 1000", sum.Load.Reads, sum.LoadSplitKey)
	}
	if v, err := n.store.LoadSample(7, 0); err != nil || v.Split.Key == nil { // who asks is told all the same
		t.Errorf("%+v, %v", v, err)
	}
	for range 40 {
		second(2000, even)
	}
	if sum = summary(); sum.LoadSplitKey == nil || sum.HotKey != nil {
		t.Fatalf("%.0f reads a second: %+v", sum.Load.Reads, sum)
	}
	if k := string(sum.LoadSplitKey[1:]); k < "k300" || k > "k700" {
		t.Errorf("split at %q", k)
	}
	for range 30 {
		second(2000, func(i int) string {
			if i%4 == 0 {
				return even(i)
			}
			return "k123"
		})
	}
	sum = summary()
	if sum.LoadSplitKey != nil || string(sum.HotKey) != string(base.UserKey([]byte("k123"))) || !near(sum.HotShare, 0.75, 0.15) {
		t.Errorf("with one hot key: split at %q, hot %q with %.2f", sum.LoadSplitKey, sum.HotKey, sum.HotShare)
	}
	sample, err := n.store.LoadSample(7, 3)
	keys, sampled := sample.HotKeys, sample.Sampled
	if err != nil || len(keys) != 3 || sampled < 200 || string(keys[0].Key[1:]) != "k123" || !near(keys[0].Share, 0.75, 0.15) {
		t.Errorf("%+v of %d, %v", keys, sampled, err)
	}
	for range 300 {
		c.clock.pass(time.Second)
		sum = summary()
	}
	if sum.HotKey != nil || n.store.replicas.lookup(7).load.Sampler() != nil {
		t.Error("five quiet minutes later it is still sampled")
	}
	if _, err := n.store.LoadSample(99, 3); err == nil {
		t.Error("a shard that is not here has hot keys")
	}
}

func TestWritesCountForTheSplitAtTheLeader(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	c := newCluster(t, 3, func(cfg *Config) { cfg.Split.Requests = 40 })
	c.create(desc(7, "", "", 1, 2, 3))
	for i := range 2500 { // less than a window
		c.put(7, fmt.Sprintf("k%03d", i*7%1000), "v")
		c.clock.pass(2 * time.Millisecond)
	}
	c.clock.pass(loadstats.Window)
	lead := c.leader(7)
	c.each(func(n *testNode) {
		sample, err := n.store.LoadSample(7, 0)
		v := sample.Split
		if n != lead {
			if err == nil {
				t.Errorf("%s does not lead: %+v", n.id, v)
			}
			if sum := n.store.Summaries()[0]; sum.LoadSplitKey != nil || sum.Load.Writes == 0 {
				t.Errorf("%s: %+v", n.id, sum)
			}
			return
		}
		if err != nil || v.Key == nil || v.Samples < 20 {
			t.Errorf("%+v, %v", v, err)
		}
	})
}
