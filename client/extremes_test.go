package client_test

import (
	"bytes"
	"errors"
	"iter"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
)

func TestEveryCallTakesAKeyOfTheMaximumLength(t *testing.T) {
	for name, fill := range map[string]byte{"in the first shard": 'k', "the last of all keys": 0xff} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
				testLongestKey(t, c.Client(t), bytes.Repeat([]byte{fill}, base.MaxKeySize))
			})
		})
	}
}

func testLongestKey(t *testing.T, db *client.DB, key []byte) {
	ctx, all, behind := t.Context(), db.All(), append(slices.Clip(key), 0)
	ok := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %.300v", what, err)
		}
	}
	finds := func(what string, want int, rows iter.Seq2[client.Row, error]) {
		t.Helper()
		n := 0
		for row, err := range rows {
			if ok(what, err); bytes.Equal(row.Key, key) {
				n++
			}
		}
		if n != want {
			t.Fatalf("%s finds the key %d times, want %d", what, n, want)
		}
	}
	version := succeeds(all.Put(ctx, key, []byte("1")))(t)
	version = succeeds(all.CompareAndSwap(ctx, key, version, []byte("2")))(t)
	ok("compare-and-delete", all.CompareAndDelete(ctx, key, version))
	succeeds(all.Add(ctx, key, 1, client.TTL(time.Millisecond)))(t)
	time.Sleep(time.Second)
	finds("a scan after the expiry", 0, all.Scan(ctx))
	succeeds(all.Batch(ctx, client.NewBatch().IfAbsent(key).Append(key, nil).Put([]byte("a"), nil).Put([]byte("z"), nil)))(t)
	version = succeeds(all.Touch(ctx, key, time.Hour))(t)
	succeeds(all.MultiGet(ctx, [][]byte{key}))(t)

	for ev, err := range db.Key(key).Watch(ctx, client.FromVersion(version)) {
		if ok("watch from the version", err); ev.Kind == client.EventMark {
			break
		}
	}
	if key[0] != 0xff { // otherwise no range lies behind it
		succeeds(all.Batch(ctx, client.NewBatch().DeleteRange(behind, nil)))(t)
		finds("a scan after a deletion behind the key", 1, all.Scan(ctx))
	}

	for name, r := range map[string]*client.Range{
		"Key": db.Key(key), "Prefix": db.Prefix(key), "Range": succeeds(db.Range([]byte("a"), behind))(t),
	} {
		put := func() uint64 { return succeeds(r.Put(ctx, key, nil))(t) }
		m := succeeds(r.Mirror(ctx))(t)
		ok(name+" mirror", m.Wait(ctx, key, put()))
		m.Close()
		succeeds(r.Get(ctx, key))(t)
		succeeds(r.Shards(ctx))(t)
		for _, opt := range []client.ScanOption{client.Limit(0), client.Reverse(), client.Parallel(2), client.Prefetch()} {
			finds(name+" scan", 1, r.Scan(ctx, opt))
		}
		s := succeeds(db.Snapshot(ctx, r))(t)
		succeeds(s.Get(ctx, key))(t)
		finds(name+" snapshot", 1, s.Scan(ctx, r))
		finds(name+" snapshot in reverse", 1, s.Scan(ctx, r, client.Reverse()))
		ok(name+" close", s.Close())

		runs := 0
		ok(name+" view", r.View(ctx, func(tx *client.Txn) error {
			finds(name+" view", 1, tx.Scan(r))
			_, err := tx.Get(key)
			runs++
			if runs <= 3 { // the last run is on a snapshot
				put()
			}
			return err
		}))
		runs = 0
		ok(name+" update", r.Update(ctx, func(tx *client.Txn) error {
			finds(name+" update", 1, tx.Scan(r))
			runs++
			if runs <= 2 { // the last run has a claim
				put()
			}
			err := errors.Join(tx.IfValue(key, nil), tx.DeleteAll(r))
			finds(name+" update after its deletion", 0, tx.Scan(r))
			return err
		}))
		finds(name+" after the update", 0, all.Scan(ctx))
		put()
		ok(name+" delete-all", r.DeleteAll(ctx))
		finds(name+" after delete-all", 0, all.Scan(ctx))
		put()
		succeeds(r.Batch(ctx, client.NewBatch().DeleteRange(key, behind)))(t)
		finds(name+" after the batch", 0, all.Scan(ctx))
	}
}

func TestAMirrorKeepsAnExpiryInTheFarFuture(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := clienttest.Start(t, clienttest.WithNodes(1)).Client(t).All()
		at := time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC)
		succeeds(all.PutWith(t.Context(), []byte("a"), nil, client.ExpireAt(at)))(t)
		m := succeeds(all.Mirror(t.Context()))(t)
		defer m.Close()
		if v, _ := m.Get([]byte("a")); !v.Expires.Equal(at) {
			t.Errorf("the row expires at %s", v.Expires)
		}
	})
}

func TestATimeoutOfZeroIsTheDefault(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t, client.WithTimeout(0))
		if err := db.Update(t.Context(), func(tx *client.Txn) error { return tx.Put([]byte("a"), nil) }); err != nil {
			t.Error(err)
		}
	})
}
