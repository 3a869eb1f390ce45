package workload

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/shardd/shardd/client"
)

// ChainName is the name with which a Chain calls its Pacer.
const ChainName = "chain"

// Chain is one client that writes numbered rows, each after the one before was acknowledged and in another shard. No transaction
// ties them together, so only a copy that respects causality has them without a gap.
type Chain struct {
	Prefixes []string // one in each shard; no other key begins with them
	Pace     Pacer
	acked    atomic.Int64
}

func (c *Chain) key(n int64) string { return fmt.Sprint(c.Prefixes[n%int64(len(c.Prefixes))], n) }

// Start runs the client. Each time that Pace lets it go on, it writes to every prefix.
func (c *Chain) Start(t testing.TB, db *client.DB) (stop func()) {
	ctx, clients := newClientGroup(t.Context(), t)
	clients.Go(func() {
		for c.Pace.wait(ctx, ChainName) {
			for range c.Prefixes {
				if _, err := db.All().Put(ctx, []byte(c.key(c.acked.Load()+1)), nil); err != nil {
					break // the next attempt writes the same row
				}
				c.acked.Add(1)
			}
		}
	})
	return clients.stop
}

// Count returns the number of acknowledged rows.
func (c *Chain) Count() int64 { return c.acked.Load() }

// CheckRows fails unless rows has the chain as it was between two results of Count.
func (c *Chain) CheckRows(rows Rows, before, after int64) error {
	var count int64
	for key := range rows {
		for _, prefix := range c.Prefixes {
			if strings.HasPrefix(key, prefix) {
				count++
			}
		}
	}
	for n := int64(1); n <= count; n++ {
		if _, ok := rows[c.key(n)]; !ok {
			return fmt.Errorf("the chain lacks %s, but has rows that were written after that one was acknowledged", c.key(n))
		}
	}
	if count < before || count > after+1 {
		return fmt.Errorf("the chain has %d rows, want %d to %d", count, before, after+1)
	}
	return nil
}
