package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/client"
)

// Locking reads. Clients lock three keys in different shards, in any order, move an amount between two of them, and count that in a shared
// counter and a row of their own. Faults make them lose locks. Yet the keys must add up to 0 in every run, and the counts must agree.

func lockedKeys() [][]byte {
	return [][]byte{[]byte("00/locked"), []byte("locked/middle"), []byte("zz/locked")}
}

func lockedTotalKey() []byte     { return []byte("locked/total") }
func lockedCountsPrefix() []byte { return []byte("00/locked/by/") }

func lockingWorkload() clientSet {
	return clientSet{
		name:     "index", // it shares that pace
		interval: 670 * time.Millisecond,
		clients:  []func(*txnClient){moveUnderLocks, moveUnderLocks, moveUnderLocks},
		work:     []string{"locks: update", "locks: begin"},
	}
}

func moveUnderLocks(c *txnClient) {
	move := func(tx *client.Txn) error {
		keys := lockedKeys()
		c.rnd.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
		if _, err := tx.Lock(keys[0]); err != nil {
			return err
		}
		time.Sleep(c.upTo(30 * time.Millisecond))
		_, ok, err := tx.TryLock(keys[1:]...)
		if err == nil && !ok {
			_, err = tx.Lock(keys[1:]...)
		}
		if err != nil {
			return err
		}
		balances, err := balancesOf(tx, keys...)
		if err != nil {
			return err
		}
		if balances[0]+balances[1]+balances[2] != 0 {
			c.load.t.Errorf("locks: client %d has read %v under %q", c.id, balances, keys)
		}
		return errors.Join(setBalanceOf(tx, keys[0], balances[0]-c.id), setBalanceOf(tx, keys[1], balances[1]+c.id),
			tx.Add(fmt.Append(lockedCountsPrefix(), c.id), 1), tx.Add(lockedTotalKey(), 1))
	}
	if c.turn%2 == 0 {
		c.write("locks: update", func(ctx context.Context) error { return c.settle(c.db.Update(ctx, move)) })
		return
	}
	c.write("locks: begin", func(ctx context.Context) error {
		tx, err := c.db.Begin(ctx)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		if err := move(tx.Txn); err != nil {
			return err
		}
		return c.settle(tx.Commit(ctx))
	})
}

func auditLockedKeys(db *client.DB, tx *client.Txn) error {
	keys := append(lockedKeys(), lockedTotalKey())
	for row, err := range tx.Scan(db.Prefix(lockedCountsPrefix()), client.KeysOnly()) {
		if err != nil {
			return err
		}
		keys = append(keys, row.Key)
	}
	n, err := balancesOf(tx, keys...)
	if err != nil {
		return err
	}
	uncounted := n[3]
	for _, count := range n[4:] {
		uncounted -= count
	}
	if n[0]+n[1]+n[2] != 0 || uncounted != 0 {
		return fmt.Errorf("locks: %q hold %v", keys, n)
	}
	return nil
}
