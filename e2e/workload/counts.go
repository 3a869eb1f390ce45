package workload

import (
	"context"
	"errors"
	"fmt"

	"github.com/shardd/shardd/client"
)

// countBank compares counts of the bank with scans of the same state.
func countBank(c *txnClient) {
	bank := c.db.Prefix([]byte(bankPrefix))
	inTxn := func(tx *client.Txn) error {
		count, err := tx.Count(bank)
		return compareWithScan(tx, bank, count, err)
	}
	switch c.turn % 4 {
	case 0:
		c.view("bank: count in a view", inTxn)
	case 1:
		c.readOnce("bank: count in a read", bankPrefix, inTxn)
	case 2:
		c.read("bank: count with own writes", func(ctx context.Context) error {
			tx, err := bank.Begin(ctx)
			if err != nil {
				return err
			}
			defer tx.Rollback()
			keys := accountKeys()
			return errors.Join(tx.Delete(oneOf(c.rnd, keys...)), tx.Add(oneOf(c.rnd, keys...), 1000), inTxn(tx.Txn))
		})
	case 3:
		c.read("bank: count in a snapshot", func(ctx context.Context) error {
			s, err := c.db.Snapshot(ctx, bank)
			if err != nil {
				return err
			}
			defer s.Close() // it expires if that fails
			count, err := s.Count(ctx, bank)
			return compareWithScan(snapshotReader{ctx, s}, bank, count, err)
		})
	}
}

// compareWithScan takes the results of a count of some keys.
func compareWithScan(r reader, keys *client.Range, count client.Count, err error) error {
	if err != nil {
		return err
	}
	var scanned client.Count
	for row, err := range r.Scan(keys) {
		if err != nil {
			return err
		}
		scanned.Rows++
		scanned.Bytes += int64(len(row.Key) + len(row.Value))
	}
	if count != scanned {
		return fmt.Errorf("the count is %+v, but a scan of the same state has %+v", count, scanned)
	}
	return nil
}
