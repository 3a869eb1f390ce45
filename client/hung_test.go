package client_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// The node that leads the meta shard hangs, and operations have 400 ms. Shards that other nodes lead go on serving, both for a
// client that knows the routes and for new clients whose first endpoint is the hung node. The shards that the hung node led
// are served as soon as they have another leader.
func TestANodeThatHangsCostsShortDeadlinesLittle(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		const limit = 400 * time.Millisecond
		c := clienttest.Start(t, splitAt("m"))
		var meta uint64
		for _, n := range succeeds(c.Admin().ListNodes(t.Context()))(t) {
			if n.GetMetaLeader() {
				meta = n.GetNodeId()
			}
		}
		nodes := c.Nodes()
		at := slices.IndexFunc(nodes, func(n *clienttest.Node) bool { return n.ID() == meta })
		nodes[0], nodes[at] = nodes[at], nodes[0]
		hung, endpoints := nodes[0], []string{nodes[0].Addr(), nodes[1].Addr(), nodes[2].Addr()}

		led, other := []byte("a"), []byte("z")
		c.TransferLeader(t, led, hung)
		c.TransferLeader(t, other, nodes[1])
		known := c.Client(t)
		for _, k := range [][]byte{led, other} {
			succeeds(known.All().Put(t.Context(), k, []byte("v")))(t)
		}

		c.Isolate(hung)
		defer c.Heal()
		try := func(db *client.DB, key []byte) error {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			if db == nil {
				var err error
				if db, err = client.Open(ctx, endpoints, dialling(c.Dial)); err != nil {
					return err
				}
				defer db.Close()
			}
			_, err := db.All().Put(ctx, key, []byte("w"))
			return err
		}
		for range 5 {
			for _, db := range []*client.DB{known, nil} {
				if err := try(db, other); err != nil {
					t.Errorf("on a shard that another node leads: %v", err)
				}
			}
		}
		start := time.Now()
		for _, db := range []*client.DB{known, nil} {
			for err := try(db, led); err != nil; err = try(db, led) {
				if time.Since(start) > 5*time.Second {
					t.Fatalf("a shard that the hung node led is not served after %s: %v", time.Since(start), err)
				}
			}
		}
	})
}
