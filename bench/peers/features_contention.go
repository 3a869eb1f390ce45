package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"

	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/examples/queue/jobs"
)

// The features of hot keys and queues, with their methods for Go, etcd and the packages.

type (
	// rowLocker returns a function with which one caller locks a key, reads it and writes it. A conflict is an error.
	rowLocker interface {
		newRowLocker(ctx context.Context) (func(key string, value []byte) error, error)
	}
	// tallier puts a row and adds to a counter, in one transaction.
	tallier interface {
		putAndAdd(ctx context.Context, key string, value []byte, counter string) error
	}
	// consumer runs one job of the manual's queue, which does nothing.
	consumer interface {
		work(ctx context.Context, prefix string) (found int, err error)
	}
)

func contentionFeatures() []feature {
	workers, sixteen := between{64, 64}, between{16, 16}
	return []feature{
		{name: "locking-read/mutex", table: writtenTable, load: using(lockedRow).by(workers), baseline: "etcd's mutex"},
		{name: "locking-read/stm", table: writtenTable, load: using(lockedRowOrSTM).by(workers), baseline: "etcd's STM"},
		{name: "counter/with-put", table: writtenTable, load: tallies(true).by(workers),
			baseline: "a counter for each caller", instead: new(tallies(false).by(workers))},
		{name: "queue", table: emptyTable, load: using(consumers).by(sixteen), baseline: "one consumer", instead: new(using(consumers))},
	}
}

func lockedRow(ctx context.Context, api rowLocker, s *rowSide) (_ operation, err error) {
	lockers := make([]func(string, []byte) error, s.callers)
	for i := range lockers {
		if lockers[i], err = api.newRowLocker(ctx); err != nil {
			return nil, err
		}
	}
	return func(caller int) error { return lockers[caller](s.table.key(0), s.table.value) }, nil
}

func lockedRowOrSTM(ctx context.Context, api rowLocker, s *rowSide) (operation, error) {
	if etcd, ok := api.(*etcdAPI); ok {
		return func(int) error { return etcd.update(ctx, s.table.keys(0, 1), s.table.value) }, nil
	}
	return lockedRow(ctx, api, s)
}

// tallies has its counters in another shard than the rows.
func tallies(shared bool) load {
	return using(func(ctx context.Context, api tallier, s *rowSide) (operation, error) {
		counter := keysOfCallers(&table{name: emptyTable}, shared)
		s.countsEntries = true
		return func(caller int) error { return api.putAndAdd(ctx, s.table.newKey(), s.table.value, counter(caller)) }, nil
	})
}

// consumers fills the queue before each turn, with more jobs than the turn can take.
func consumers(ctx context.Context, api consumer, s *rowSide) (operation, error) {
	const perBatch, perSecond = 500, 20_000
	prefix, enough := s.table.newKey()+"/", int64(perBatch+perSecond*s.store.config.Turn.Seconds())
	var waiting atomic.Int64
	s.beforeTurn = func() error {
		for ; waiting.Load() < enough; waiting.Add(perBatch) {
			b := client.NewBatch()
			for range perBatch {
				job := jobs.Job{ID: newName(), Body: string(s.table.value)}
				value, _ := json.Marshal(job) // it has only strings and a number
				b.PutStamped([]byte(prefix+"ready/"), value).IndexStamped([]byte(prefix + "id/" + job.ID))
			}
			if _, err := s.store.shardd.All().Batch(ctx, b); err != nil {
				return err
			}
		}
		return nil
	}
	return func(int) error {
		waiting.Add(-1)
		return wanting(1)(api.work(ctx, prefix))
	}, nil
}

func (a *goAPI) newRowLocker(ctx context.Context) (func(string, []byte) error, error) {
	return func(key string, value []byte) error {
		tx, err := a.db.Begin(ctx)
		if err != nil {
			return err
		}
		_, err = tx.Lock([]byte(key))
		return errors.Join(err, tx.Put([]byte(key), value), tx.Commit(ctx))
	}, nil
}

func (a *etcdAPI) newRowLocker(ctx context.Context) (func(string, []byte) error, error) {
	c := a.client()
	session, err := concurrency.NewSession(c, concurrency.WithContext(ctx))
	return func(key string, value []byte) error {
		m := concurrency.NewMutex(session, fmt.Sprint("mutex/", key))
		if err := m.Lock(ctx); err != nil {
			return err
		}
		_, err := c.Get(ctx, key)
		if err == nil {
			_, err = c.Put(ctx, key, string(value))
		}
		return errors.Join(err, m.Unlock(ctx))
	}, err
}

func (a *goAPI) putAndAdd(ctx context.Context, key string, value []byte, counter string) error {
	return a.db.Update(ctx, func(tx *client.Txn) error { return errors.Join(tx.Put([]byte(key), value), tx.Add([]byte(counter), 1)) })
}

func (a *packageAPI) putAndAdd(ctx context.Context, key string, value []byte, counter string) error {
	return a.do(ctx, "put_and_add", key, len(value), counter)
}

func (a *goAPI) work(ctx context.Context, prefix string) (int, error) {
	return 1, jobs.New(a.db, prefix).Work(ctx, func(*client.Txn, jobs.Job) error { return nil })
}

func (a *packageAPI) work(ctx context.Context, prefix string) (int, error) {
	return a.count(ctx, "work", prefix)
}
