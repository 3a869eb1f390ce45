package workload

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/base"
)

// The bank moves money between accounts, and its total never changes. An empty account has no row, so rows come and go
// under those who read.
const (
	bankPrefix     = "bank/"
	accounts       = 12
	openingBalance = 100
	// transfersTake is about the time in which the transfers of one interval commit. An audit must overlap them to find anything.
	transfersTake = 100 * time.Millisecond
)

func bankWorkload(versioned bool) clientSet {
	w := clientSet{
		name:     "bank",
		interval: 610 * time.Millisecond,
		clients:  []func(*txnClient){transfer, transfer, transfer, auditBank},
		work:     []string{"bank: transfer", "bank: view by gets", "bank: view by scan", "bank: snapshot"},
	}
	if versioned {
		w.clients, w.work = append(w.clients, auditBankPlainly, countBank), append(w.work, "bank: multi-get", "bank: scan", "bank: count in a view")
	}
	return w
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

// auditBankPlainly reads outside of any transaction or snapshot.
func auditBankPlainly(c *txnClient) {
	var from []client.ReadOption
	if !c.load.NoFollowerReads && c.rnd.IntN(3) == 0 {
		from = append(from, client.AtFollower())
	}
	switch {
	case c.turn%3 == 0:
		for end := time.Now().Add(transfersTake); time.Now().Before(end); time.Sleep(c.upTo(transfersTake / 8)) {
			c.read("bank: multi-get", func(ctx context.Context) error { return auditBankByGets(plainReader{ctx, c, from}) })
		}
	case c.turn%3 == 1 || c.load.Ports == nil:
		order := oneOf(c.rnd, client.Reverse(), client.Parallel(4), client.Prefetch())
		limit := client.Limit(oneOf(c.rnd, 0, accounts))
		c.read("bank: scan", func(ctx context.Context) error {
			return auditBankByScan(c.db, plainReader{ctx, c, from}, order, limit)
		})
	default:
		c.read("bank: pages over gRPC", func(ctx context.Context) error { return auditBankByPages(ctx, c) })
	}
}

// plainReader makes a client a reader. Its scans pause after their first row.
type plainReader struct {
	ctx  context.Context
	c    *txnClient
	from []client.ReadOption
}

func (r plainReader) MultiGet(keys [][]byte) ([]client.Value, error) {
	return r.c.db.All().MultiGet(r.ctx, keys, r.from...)
}

func (r plainReader) Scan(rows *client.Range, opts ...client.ScanOption) iter.Seq2[client.Row, error] {
	for _, o := range r.from {
		opts = append(opts, o)
	}
	return func(yield func(client.Row, error) bool) {
		pause := r.c.upTo(transfersTake)
		for row, err := range rows.Scan(r.ctx, opts...) {
			if !yield(row, err) {
				return
			}
			time.Sleep(pause)
			pause = 0
		}
	}
}

// auditBankByPages asks any node for each page.
func auditBankByPages(ctx context.Context, c *txnClient) error {
	var balances []int
	req := &pb.ScanRequest{Start: []byte(bankPrefix), End: base.PrefixEnd([]byte(bankPrefix)), Limit: accounts / 3}
	for {
		var page *pb.ScanResponse
		err := c.load.Ports.unary(c.rnd, func(kv pb.KVServiceClient) (err error) {
			page, err = kv.Scan(ctx, req)
			return err
		})
		if err != nil {
			return asClientError(err)
		}
		for _, row := range page.Rows {
			balance, err := strconv.Atoi(string(row.Value))
			if err != nil {
				return err
			}
			balances = append(balances, balance)
		}
		if len(page.Next) == 0 {
			return checkTotal(balances)
		}
		if len(page.StateToken) == 0 { // an upgrade is not finalized
			return errDeclined
		}
		req.Start, req.Read = page.Next, &pb.ReadOptions{StateToken: page.StateToken}
		time.Sleep(c.upTo(transfersTake))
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
