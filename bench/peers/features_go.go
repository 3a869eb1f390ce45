package main

import (
	"context"
	"errors"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/lock"
	"github.com/shardd/shardd/e2e/workload"
)

// goAPI is Shardd's Go client.
type goAPI struct {
	store *store
	db    *client.DB
	all   *client.Range
}

func newGoAPI(s *store, db *client.DB) *goAPI { return &goAPI{store: s, db: db, all: db.All()} }

// openGoAPI uses the cluster's client, which has learned the routes while it loaded the tables.
func openGoAPI(_ context.Context, s *store) (*goAPI, error) { return newGoAPI(s, s.shardd), nil }

func (a *goAPI) get(ctx context.Context, key string) (int, error) {
	v, err := a.all.Get(ctx, []byte(key))
	return len(v.Bytes), err
}

// staleness is how old the result of a stale get may be. etcd has no bound.
const staleness = 5 * time.Second

func (a *goAPI) getStale(ctx context.Context, key string) (int, error) {
	v, err := a.all.Get(ctx, []byte(key), client.Stale(staleness))
	return len(v.Bytes), err
}

func bytesOf(keys []string) [][]byte {
	out := make([][]byte, len(keys))
	for i, key := range keys {
		out[i] = []byte(key)
	}
	return out
}

func (a *goAPI) multiGet(ctx context.Context, keys []string) (rows int, err error) {
	values, err := a.all.MultiGet(ctx, bytesOf(keys))
	for _, v := range values {
		if v.Exists() {
			rows++
		}
	}
	return rows, err
}

func (a *goAPI) scan(ctx context.Context, lo, hi string, reverse bool) (rows int, err error) {
	r, err := a.db.Range([]byte(lo), []byte(hi))
	if err != nil {
		return 0, err
	}
	var options []client.ScanOption
	if reverse {
		options = append(options, client.Reverse())
	}
	for _, err := range r.Scan(ctx, options...) {
		if err != nil {
			return 0, err
		}
		rows++
	}
	return rows, nil
}

func (a *goAPI) put(ctx context.Context, key string, value []byte) error {
	_, err := a.all.Put(ctx, []byte(key), value)
	return err
}

func (a *goAPI) putFor(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	_, err := a.all.PutWith(ctx, []byte(key), value, client.TTL(ttl))
	return err
}

func (a *goAPI) create(ctx context.Context, key string, value []byte) error {
	_, err := a.all.CompareAndSwap(ctx, []byte(key), 0, value)
	return err
}

func (a *goAPI) delete(ctx context.Context, key string) error { return a.all.Delete(ctx, []byte(key)) }

func (a *goAPI) deletePrefix(ctx context.Context, prefix string) error {
	return a.db.Prefix([]byte(prefix)).DeleteAll(ctx)
}

func (a *goAPI) batch(ctx context.Context, keys []string, value []byte) error {
	b := client.NewBatch()
	for _, key := range keys {
		b.Put([]byte(key), value)
	}
	_, err := a.all.Batch(ctx, b)
	return err
}

func (a *goAPI) add(ctx context.Context, key string) error {
	_, err := a.all.Add(ctx, []byte(key), 1)
	return err
}

// readAndWrite reads the keys one by one, and overwrites each unless value is nil.
func readAndWrite(tx *client.Txn, keys []string, value []byte) error {
	for _, key := range keys {
		_, err := tx.Get([]byte(key))
		if err == nil && value != nil {
			err = tx.Put([]byte(key), value)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *goAPI) update(ctx context.Context, keys []string, value []byte) error {
	return a.db.Update(ctx, func(tx *client.Txn) error { return readAndWrite(tx, keys, value) })
}

func (a *goAPI) view(ctx context.Context, keys []string) error {
	return a.db.View(ctx, func(tx *client.Txn) error { return readAndWrite(tx, keys, nil) })
}

func (a *goAPI) beginAndCommit(ctx context.Context, keys []string, value []byte) error {
	for {
		tx, err := a.db.Begin(ctx)
		if err != nil {
			return err
		}
		if err = readAndWrite(tx.Txn, keys, value); err == nil {
			err = tx.Commit(ctx)
		}
		tx.Rollback()
		if !errors.Is(err, client.ErrConflict) {
			return err
		}
	}
}

func (a *goAPI) newHolder(ctx context.Context) (func(string) error, error) {
	name := newName()
	return func(key string) error {
		l, err := lock.Acquire(ctx, a.db, []byte(key), name, time.Minute)
		if err != nil {
			return err
		}
		return l.Release(ctx)
	}, nil
}

func (a *goAPI) watch(ctx context.Context, prefix string, ready, seen func()) error {
	for event, err := range a.db.Prefix([]byte(prefix)).Watch(ctx, client.FromNow()) {
		switch {
		case err != nil:
			return err
		case event.Kind == client.EventMark:
			ready()
		case event.Kind == client.EventPut:
			seen()
		}
	}
	return ctx.Err()
}

func (a *goAPI) mirror(ctx context.Context, prefix string) (int, error) {
	m, err := a.db.Prefix([]byte(prefix)).Mirror(ctx)
	if err != nil {
		return 0, err
	}
	defer m.Close()
	return m.Len(), nil
}

func (a *goAPI) backUpAll(ctx context.Context) error {
	job, err := a.store.admin.CreateBackup(ctx, &pb.BackupSpec{Url: newName()})
	if err == nil {
		_, err = a.store.admin.WaitBackup(ctx, job.GetId(), nil)
	}
	return err
}

// position starts a continuous backup of the prefix, and returns the cursor of its latest restore point.
func (a *goAPI) position(ctx context.Context, prefix string) (cursor string, err error) {
	tool := shardctl{a.store}
	if _, err := tool.run(ctx, nil, "backup", "schedule", "set", "feed", "feed", prefix, "--prefix", "--continuous"); err != nil {
		return "", err
	}
	now := time.Now()
	err = workload.Until(ctx, time.Minute, func(ctx context.Context) error {
		for change, err := range a.db.Prefix([]byte(prefix)).Changes(ctx) {
			if err != nil || change.Kind == client.EventMark && change.Time.After(now) {
				cursor = change.Cursor
				return err
			}
		}
		return ctx.Err()
	})
	return cursor, err
}

func (a *goAPI) replay(ctx context.Context, prefix, position string, puts int) error {
	for change, err := range a.db.Prefix([]byte(prefix)).Changes(ctx, client.AfterCursor(position)) {
		if change.Kind == client.EventPut {
			puts--
		}
		if err != nil || puts == 0 {
			return err
		}
	}
	return ctx.Err()
}

func (a *goAPI) connect(ctx context.Context, key string) (int, error) {
	db, err := client.Open(ctx, a.store.endpoints)
	if err != nil {
		return 0, err
	}
	bytes, err := newGoAPI(a.store, db).get(ctx, key)
	return bytes, errors.Join(err, db.Close())
}
