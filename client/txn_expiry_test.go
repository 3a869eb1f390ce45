package client_test

import (
	"errors"
	"iter"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// wantExpiry checks what each kind of read of a transaction says about the only key that starts with key.
func wantExpiry(t *testing.T, what string, db *client.DB, tx *client.Txn, key string, want time.Time) {
	t.Helper()
	only := func(rows iter.Seq2[client.Row, error]) time.Time {
		for row, err := range rows {
			testutil.Must(t, err)
			return row.Expires
		}
		t.Fatalf("%s: a scan has not found %s", what, key)
		return time.Time{}
	}
	k, r := []byte(key), db.Prefix([]byte(key))
	for read, got := range map[string]time.Time{
		"Get":          succeeds(tx.Get(k))(t).Expires,
		"Peek":         succeeds(tx.Peek(k))(t)[0].Expires,
		"Scan":         only(tx.Scan(r)),
		"Scan of keys": only(tx.Scan(r, client.KeysOnly())),
		"PeekScan":     only(tx.PeekScan(r)),
	} {
		if got.Sub(want).Abs() > time.Second { // a TTL of the transaction itself counts from each read
			t.Errorf("%s: %s says that %s expires at %v, want %v", what, read, key, got, want)
		}
	}
}

func TestARowThatIsReadInATransactionHasItsExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, splitAt("m"))
		db, ctx := c.Client(t), t.Context()
		end := time.Now().Add(time.Hour).Truncate(time.Millisecond)
		succeeds(db.All().PutWith(ctx, []byte("session"), []byte("1"), client.ExpireAt(end)))(t)
		succeeds(db.All().Put(ctx, []byte("forever"), []byte("1")))(t)
		stored := func(what string) func(*client.Txn) error {
			return func(tx *client.Txn) error {
				wantExpiry(t, what, db, tx, "session", end)
				wantExpiry(t, what, db, tx, "forever", time.Time{})
				if v := succeeds(tx.Get([]byte("session")))(t); string(v.Bytes) != "1" {
					t.Errorf("%s: the value is %q", what, v.Bytes)
				}
				return nil
			}
		}
		testutil.Must(t, errors.Join(db.Update(ctx, stored("Update")), db.View(ctx, stored("View")), db.Read(ctx, stored("Read"))))
		tx := succeeds(db.Begin(ctx))(t)
		defer tx.Rollback()
		testutil.Must(t, stored("Begin")(tx.Txn))
		snapshot := succeeds(db.Snapshot(ctx))(t)
		defer snapshot.Close()
		if got := succeeds(snapshot.Get(ctx, []byte("session")))(t).Expires; !got.Equal(end) {
			t.Errorf("a snapshot says that the row expires at %v", got)
		}

		kv := unaryClient(t, c)
		token := succeeds(kv.Begin(ctx, &pb.BeginRequest{}))(t).StateToken
		for _, read := range []*pb.ReadOptions{{Track: true}, {StateToken: token}, {Track: true, StateToken: token}} {
			for _, want := range []int64{0, end.UnixMilli()} {
				read.WithExpiry = want != 0
				key := []byte("session")
				one := succeeds(kv.Get(ctx, &pb.GetRequest{Key: key, Read: read}))(t)
				many := succeeds(kv.MultiGet(ctx, &pb.MultiGetRequest{Keys: [][]byte{[]byte("absent"), key}, Read: read}))(t).Rows[0]
				scanned := succeeds(kv.Scan(ctx, &pb.ScanRequest{Read: read}))(t).Rows[1]
				if one.ExpiresUnixMs != want || many.ExpiresUnixMs != want || scanned.ExpiresUnixMs != want || string(one.Value) != "1" {
					t.Errorf("with %v: got %v, %v and %v, want the expiry %d", read, one, many, scanned, want)
				}
			}
		}
		absent := succeeds(kv.Get(ctx, &pb.GetRequest{Key: []byte("absent"), Read: &pb.ReadOptions{Track: true, WithExpiry: true}}))(t)
		if absent.Version != 0 || absent.ExpiresUnixMs != 0 || len(absent.ReadToken) == 0 {
			t.Errorf("an absent key: %v", absent)
		}
	})
}

func TestATransactionReadsTheExpiryThatItsOwnWritesLeave(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, ctx := clienttest.Start(t).Client(t), t.Context()
		end, key, one := time.Now().Add(time.Hour).Truncate(time.Millisecond), []byte("k"), []byte("1")
		later, minute := end.Add(time.Hour), client.TTL(time.Minute)
		for what, x := range map[string]struct {
			write func(*client.Txn) error
			want  time.Time
			ttl   bool
		}{
			"a put":     {write: func(tx *client.Txn) error { return tx.Put(key, one) }},
			"ExpireAt":  {write: func(tx *client.Txn) error { return tx.PutWith(key, one, client.ExpireAt(later)) }, want: later},
			"KeepTTL":   {write: func(tx *client.Txn) error { return tx.PutWith(key, one, client.KeepTTL()) }, want: end},
			"TTL":       {write: func(tx *client.Txn) error { return tx.PutWith(key, one, minute) }, ttl: true},
			"Touch":     {write: func(tx *client.Txn) error { return tx.Touch(key, time.Minute) }, ttl: true},
			"Add":       {write: func(tx *client.Txn) error { return tx.Add(key, 1, minute) }, want: end},
			"a new sum": {write: func(tx *client.Txn) error { return errors.Join(tx.Delete(key), tx.Add(key, 1, minute)) }, ttl: true},
		} {
			succeeds(db.All().PutWith(ctx, key, one, client.ExpireAt(end)))(t)
			testutil.Must(t, db.Update(ctx, func(tx *client.Txn) error {
				testutil.Must(t, x.write(tx))
				if x.ttl {
					x.want = time.Now().Add(time.Minute).Truncate(time.Millisecond)
				}
				wantExpiry(t, what, db, tx, "k", x.want)
				return nil
			}))
			if got := succeeds(db.All().Get(ctx, key, client.WithExpiry()))(t).Expires; got.Sub(x.want).Abs() > time.Second {
				t.Errorf("%s: the commit leaves the expiry %v, but the transaction has read %v", what, got, x.want)
			}
		}
	})
}
