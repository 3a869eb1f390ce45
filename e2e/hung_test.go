package e2e

import (
	"context"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
)

// A node that leads the meta shard hangs, and operations have 400 ms. Clients that know their way, and those that begin
// now and were given the address of the hung node first, go on at once on shards that others lead; the shards that it
// led are served as soon as they have another leader. The test runs alone because of these bounds.
func TestANodeThatHangsCostsShortDeadlinesLittle(t *testing.T) {
	const limit = 400 * time.Millisecond
	c := harness.New(t, binaries(t), 3)
	c.StartAll()
	c.Init(workload.Splits(6))
	c.WaitHealthy()
	hung := 0
	for i := range c.Nodes {
		if c.Info(i).MetaLeader {
			hung = i
		}
	}
	known := c.DB()
	id, led, other := c.Info(hung).NodeId, []byte(nil), []byte(nil)
	for _, s := range shardsOf(t, known) {
		if s.Leader == id {
			led = append(s.Start, 'k')
		} else if s.Leader != 0 {
			other = append(s.Start, 'k')
		}
	}
	if led == nil || other == nil {
		t.Fatalf("n%d leads all shards or none", id)
	}
	for _, k := range [][]byte{led, other} {
		if _, err := known.All().Put(t.Context(), k, []byte("v")); err != nil {
			t.Fatal(err)
		}
	}
	c.Pause(hung)
	defer c.Resume(hung)
	endpoints := []string{c.Nodes[hung].Addr}
	for i, n := range c.Nodes {
		if i != hung {
			endpoints = append(endpoints, n.Addr)
		}
	}
	try := func(db *client.DB, key []byte) error {
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		defer cancel()
		if db == nil {
			var err error
			if db, err = client.Open(ctx, endpoints); err != nil {
				return err
			}
			defer db.Close()
		}
		_, err := db.All().Put(ctx, key, []byte("w"))
		return err
	}
	failed := 0
	for range 5 {
		for _, db := range []*client.DB{known, nil} {
			if err := try(db, other); err != nil {
				failed++
				t.Logf("on a shard that another node leads: %v", err)
			}
		}
	}
	if failed > 1 { // a machine that is busy with other things may miss one
		t.Errorf("%d of 10 operations failed on a shard that another node leads", failed)
	}
	start := time.Now()
	c.Until("the shards of the hung node are served", func(context.Context) error {
		if err := try(known, led); err != nil {
			return err
		}
		return try(nil, led)
	})
	if took := time.Since(start); took > 5*time.Second {
		t.Errorf("a shard that the hung node led was served after %s", took)
	}
}

func shardsOf(t *testing.T, db *client.DB) []client.ShardInfo {
	t.Helper()
	shards, err := db.All().Shards(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return shards
}
