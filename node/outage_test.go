package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
)

// labelled is a cluster whose driver works, and in which each node has a value of one label.
type labelled struct {
	t       *testing.T
	label   string
	shards  int
	running map[string][]*proc // by the value of the label
	db      *client.DB
	writes  int
}

// startLabelled makes a cluster of the first three nodes, and lets the others join it.
func startLabelled(t *testing.T, shards int, label string, values ...string) *labelled {
	if testing.Short() {
		t.Skip("balances six nodes, which is slow under the race detector; not with -short")
	}
	c := &labelled{t: t, label: label, shards: shards, running: map[string][]*proc{}}
	var all []*proc
	for _, value := range values[:3] {
		all = append(all, c.start(value))
	}
	initAll(t, all[0], all, shards)
	settled(t, all[0], shards)
	for _, value := range values[3:] {
		p := c.start(value, all...)
		p.ready()
		all = append(all, p)
	}
	var err error
	if c.db, err = openDB(testContext(t), t, addrs(all)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.db.Close() })
	return c
}

func (c *labelled) start(value string, join ...*proc) *proc {
	p := newProc(c.t, fmt.Sprint(value, len(c.running[value])))
	p.join, p.tune = addrs(join), func(cfg *Config) {
		balanced(cfg)
		cfg.Labels[c.label], cfg.Settings.DownAfter = value, 10*time.Second
	}
	c.running[value] = append(c.running[value], p.start())
	return p
}

// awaitPlacement waits until the voters of each shard are on running nodes that have the wanted values, which are sorted.
func (c *labelled) awaitPlacement(at *proc, want func(shard uint64) []string) {
	c.t.Helper()
	valueOf := map[uint64]string{}
	for value, procs := range c.running {
		for _, p := range procs {
			valueOf[uint64(p.store())] = value
		}
	}
	eventually(c.t, "all replicas are in their places", func(ctx context.Context) error {
		list, err := at.admin().ListShards(ctx, &pb.ListShardsRequest{})
		for _, s := range list.GetShards() {
			var have []string
			for _, r := range s.Replicas {
				if r.Role != base.RoleVoter.String() {
					return fmt.Errorf("s%d has a %s", s.ShardId, r.Role)
				}
				have = append(have, valueOf[r.NodeId])
			}
			slices.Sort(have)
			if !slices.Equal(have, want(s.ShardId)) {
				return fmt.Errorf("s%d is on %q", s.ShardId, have)
			}
		}
		return err
	})
}

// mustServe writes and reads each shard. No operation may fail.
func (c *labelled) mustServe(when string) {
	c.t.Helper()
	c.writes++
	for i := range c.shards {
		key, value := fmt.Appendf(nil, "k%03d-x", i), fmt.Sprint(c.writes)
		if _, err := c.db.All().Put(c.t.Context(), key, []byte(value)); err != nil {
			c.t.Fatalf("put %s %s: %v", key, when, err)
		}
		if got, err := c.db.All().Get(c.t.Context(), key); err != nil || string(got.Bytes) != value {
			c.t.Fatalf("get %s %s: %q, %v; want %s", key, when, got.Bytes, err, value)
		}
	}
}

// awaitJob waits until a job is done, and calls meanwhile before each look at it.
func (c *labelled) awaitJob(at *proc, job *pb.Job, meanwhile func()) {
	c.t.Helper()
	eventually(c.t, "the job is done", func(ctx context.Context) error {
		meanwhile()
		j, err := at.admin().GetJob(ctx, &pb.GetJobRequest{JobId: job.JobId})
		if err == nil && j.Job.State != "done" {
			err = fmt.Errorf("%v", j.Job)
		}
		return err
	})
}

// The meta shard loses its quorum right after a split, so the client's routes are out of date.
func TestReadsAndWritesGoOnWithoutTheMetaShard(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const rules = `
defaults: {constraints: {required: [pool=data]}}
rules: [{name: meta, shards: system, constraints: {required: [pool=meta]}}]
`
		c := startLabelled(t, 2, "pool", "meta", "meta", "meta", "data", "data", "data")
		meta, at := c.running["meta"], c.running["data"][0]
		eventually(t, "apply the rules", func(ctx context.Context) error {
			_, err := at.admin().ApplyZones(ctx, &pb.ApplyZonesRequest{Yaml: rules})
			return err
		})
		c.awaitPlacement(at, func(shard uint64) []string {
			if base.ShardID(shard) == base.MetaShard {
				return []string{"meta", "meta", "meta"}
			}
			return []string{"data", "data", "data"}
		})
		atRest(t, at)
		c.mustServe("before the split")
		split, err := at.admin().StartJob(testContext(t), &pb.StartJobRequest{Spec: &pb.JobSpec{
			Kind: "split", Keys: [][]byte{base.UserKey([]byte("k000-m")), base.UserKey([]byte("k001-m"))},
		}})
		if err != nil {
			t.Fatal(err)
		}
		c.awaitJob(at, split.Job, func() {})
		meta[0].halt()
		meta[1].halt()
		for range 20 {
			c.mustServe("without the meta shard")
			time.Sleep(3 * time.Second)
		}
	})
}

func TestShardsOutliveAZoneAndSpreadOverTheZonesAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c := startLabelled(t, 4, "zone", "a", "b", "c", "a", "b", "c")
		oneInEach := func(uint64) []string { return []string{"a", "b", "c"} }
		at := c.running["c"][0]
		atRest(t, at)
		c.awaitPlacement(at, oneInEach)
		c.mustServe("before the loss")

		// A new meta leader would wait a minute for reports from the lost nodes before it repairs anything.
		lost, other := "a", "b"
		if slices.Contains(c.running[lost], driving(t, slices.Concat(c.running["a"], c.running["b"], c.running["c"])...)) {
			lost, other = other, lost
		}
		for _, p := range c.running[lost] {
			p.halt()
		}
		c.mustServe("without a zone")
		c.start(lost, at).ready()
		c.running[lost] = c.running[lost][2:]
		c.awaitPlacement(at, func(shard uint64) []string {
			if shard == uint64(base.MetaShard) { // the cluster now has seven members, until the decommission
				return slices.Sorted(slices.Values([]string{lost, other, other, "c", "c"}))
			}
			return oneInEach(shard)
		})

		resp, err := at.admin().DecommissionNode(testContext(t), &pb.DecommissionNodeRequest{NodeId: uint64(c.running[other][0].store())})
		if err != nil {
			t.Fatal(err)
		}
		c.awaitJob(at, resp.Job, func() { c.mustServe("during the decommission") })
		c.running[other] = c.running[other][1:]
		c.awaitPlacement(at, oneInEach)
	})
}
