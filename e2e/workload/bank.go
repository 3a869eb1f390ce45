package workload

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/shardd/shardd/client"
)

// The bank moves money between accounts, and its total never changes. An empty account has no row, so rows come and go
// under those who read.
const (
	bankPrefix     = "bank/"
	accounts       = 12
	openingBalance = 100
)

func bankWorkload() clientSet {
	return clientSet{
		name:    "bank",
		beat:    610 * time.Millisecond,
		clients: []func(*txnClient){transfer, transfer, transfer, auditBank},
		work:    []string{"bank: transfer", "bank: view by gets", "bank: view by scan", "bank: snapshot"},
	}
}

func accountKeys() (keys [][]byte) {
	for i := range accounts {
		keys = append(keys, fmt.Appendf(nil, "%s%02d", bankPrefix, i))
	}
	return keys
}

func openAccounts(ctx context.Context, db *client.DB) error {
	b := client.NewBatch()
	for _, key := range accountKeys() {
		b.IfAbsent(key).Put(key, fmt.Append(nil, openingBalance))
	}
	_, err := db.All().Batch(ctx, b)
	return err
}

func transfer(c *txnClient) {
	keys, order, most := accountKeys(), c.rnd.Perm(accounts), 1+c.rnd.IntN(openingBalance)
	from, to := keys[order[0]], keys[order[1]]
	c.update("bank: transfer", func(tx *client.Txn) error {
		have, err := balancesOf(tx, from, to)
		if err != nil {
			return err
		}
		amount := min(most, have[0])
		if amount == 0 {
			return errDeclined
		}
		return errors.Join(setBalanceOf(tx, from, have[0]-amount), setBalanceOf(tx, to, have[1]+amount))
	})
}

func setBalanceOf(tx *client.Txn, key []byte, balance int) error {
	if balance == 0 {
		return tx.Delete(key)
	}
	return tx.Put(key, fmt.Append(nil, balance))
}

func balancesOf(r reader, keys ...[]byte) ([]int, error) {
	values, err := r.MultiGet(keys)
	balances := make([]int, len(values))
	for i, v := range values {
		if err == nil && v.Exists() {
			balances[i], err = strconv.Atoi(string(v.Bytes))
		}
	}
	return balances, err
}

func auditBank(c *txnClient) {
	var opts []client.ScanOption
	if c.rnd.IntN(2) == 0 {
		opts = append(opts, client.Reverse())
	}
	byScan := func(r reader) error { return auditBankByScan(c.db, r, opts...) }
	switch c.turn % 3 {
	case 0:
		c.view("bank: view by gets", func(tx *client.Txn) error { return auditBankByGets(tx) })
	case 1:
		c.view("bank: view by scan", func(tx *client.Txn) error { return byScan(tx) })
	case 2:
		c.snapshot("bank: snapshot", byScan, []byte(bankPrefix))
	}
}

func auditBankByGets(r reader) error {
	balances, err := balancesOf(r, accountKeys()...)
	if err != nil {
		return err
	}
	return checkTotal(balances)
}

func auditBankByScan(db *client.DB, r reader, opts ...client.ScanOption) error {
	var balances []int
	for row, err := range r.Scan(db.Prefix([]byte(bankPrefix)), opts...) {
		if err != nil {
			return err
		}
		balance, err := strconv.Atoi(string(row.Value))
		if err != nil {
			return err
		}
		balances = append(balances, balance)
	}
	return checkTotal(balances)
}

func checkTotal(balances []int) error {
	total := 0
	for _, b := range balances {
		total += b
	}
	if total != accounts*openingBalance {
		return fmt.Errorf("the bank has %d, want %d: %v", total, accounts*openingBalance, balances)
	}
	return nil
}
