package datastore

import (
	"context"
	"errors"
	"path"
	"reflect"
	"slices"
	"testing"

	ds "github.com/ipfs/go-datastore"
	"github.com/ipfs/go-datastore/query"
	dstest "github.com/ipfs/go-datastore/test"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func TestTheSuiteOfGoDatastore(t *testing.T) {
	dstest.ElemCount = 20 // as the suite itself sets under the race detector
	if testing.Short() {  // this subtest makes tens of thousands of writes, one after the other
		dstest.BasicSubtests = slices.DeleteFunc(dstest.BasicSubtests, func(f func(*testing.T, ds.Datastore)) bool {
			return reflect.ValueOf(f).Pointer() == reflect.ValueOf(dstest.SubtestCombinations).Pointer()
		})
	}
	c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits([]byte("/5"), []byte("/M"), []byte("/prefix/5")))
	dstest.SubtestAll(t, store{c.Client(t)})
}

// store is a datastore in which every call is a transaction: a get is a View, a query a Read, a write an Update, and a batch
// a Transaction.
type store struct{ db *client.DB }

var _ ds.Batching = store{}

func (s store) Get(ctx context.Context, key ds.Key) ([]byte, error) {
	var v client.Value
	err := s.db.View(ctx, func(tx *client.Txn) (err error) {
		v, err = tx.Get(key.Bytes())
		return err
	})
	if errors.Is(err, client.ErrNotFound) {
		err = ds.ErrNotFound
	}
	return v.Bytes, err
}

func (s store) Has(ctx context.Context, key ds.Key) (bool, error) {
	return ds.GetBackedHas(ctx, s, key)
}
func (s store) GetSize(ctx context.Context, key ds.Key) (int, error) {
	return ds.GetBackedSize(ctx, s, key)
}
func (s store) Sync(context.Context, ds.Key) error { return nil } // every commit is synced
func (s store) Close() error                       { return s.db.Close() }

func (s store) Put(ctx context.Context, key ds.Key, value []byte) error {
	return s.db.Update(ctx, func(tx *client.Txn) error { return tx.Put(key.Bytes(), value) })
}

func (s store) Delete(ctx context.Context, key ds.Key) error {
	return s.db.Update(ctx, func(tx *client.Txn) error { return tx.Delete(key.Bytes()) })
}

// Query leaves the prefix, the order of keys and the limit to the cluster, so that the suite checks them.
func (s store) Query(ctx context.Context, q query.Query) (query.Results, error) {
	prefix := path.Clean("/" + q.Prefix)
	if prefix != "/" {
		prefix += "/"
	}
	rest := q
	rest.Prefix = ""
	var opts []client.ScanOption
	if len(q.Orders) > 0 {
		switch q.Orders[0].(type) {
		case query.OrderByKey:
			rest.Orders = nil
		case query.OrderByKeyDescending:
			rest.Orders = nil
			opts = append(opts, client.Reverse())
		}
	}
	if q.Limit > 0 && len(rest.Orders)+len(q.Filters) == 0 {
		rest.Limit = 0
		opts = append(opts, client.Limit(q.Offset+q.Limit))
	}
	var entries []query.Entry
	rows := s.db.Prefix([]byte(prefix))
	err := rows.Read(ctx, func(tx *client.Txn) error {
		for row, err := range tx.Scan(rows, opts...) {
			if err != nil {
				return err
			}
			entry := query.Entry{Key: string(row.Key), Size: len(row.Value)}
			if !q.KeysOnly {
				entry.Value = row.Value
			}
			entries = append(entries, entry)
		}
		return nil
	})
	return query.NaiveQueryApply(rest, query.ResultsWithEntries(q, entries)), err
}

func (s store) Batch(ctx context.Context) (ds.Batch, error) {
	tx, err := s.db.Begin(ctx)
	return batch{tx}, err
}

type batch struct{ tx *client.Transaction }

func (b batch) Put(_ context.Context, key ds.Key, value []byte) error {
	return b.tx.Put(key.Bytes(), value)
}
func (b batch) Delete(_ context.Context, key ds.Key) error { return b.tx.Delete(key.Bytes()) }
func (b batch) Commit(ctx context.Context) error           { return b.tx.Commit(ctx) }
