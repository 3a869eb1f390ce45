package client_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

// ambiguously runs a write whose requests or responses are all lost, and returns its error.
func ambiguously(t *testing.T, c *clienttest.Cluster, db *client.DB, lose func(int), write func(context.Context) error) error {
	t.Helper()
	succeeds(db.All().MultiGet(t.Context(), [][]byte{lowKey(), highKey()}))(t) // connects
	lose(1 << 20)
	defer c.Heal()
	err := write(within(t, 500*time.Millisecond))
	if !errors.Is(err, client.ErrAmbiguous) {
		t.Fatalf("the write ends with %v", err)
	}
	return err
}

func versionOf(t *testing.T, db *client.DB, key []byte) uint64 {
	t.Helper()
	return succeeds(db.All().MultiGet(t.Context(), [][]byte{key}))(t)[0].Version
}

func second[T any](_ T, err error) error { return err }

func TestAnAmbiguousCommitNamesAKeyThatItWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		db := c.Client(t)
		tx := succeeds(db.Begin(t.Context()))(t)
		succeeds(tx.MultiGet([][]byte{lowKey()}))(t)
		tx.Put(highKey(), nil)
		err := ambiguously(t, c, db, c.LoseAnswers, tx.Commit)
		if e, ok := errors.AsType[*client.OpError](err); !ok || e.Op != "commit" || string(e.Key) != string(highKey()) {
			t.Errorf("%v, want the commit of %q", err, highKey())
		}
	})
}

func TestResolveTellsWhetherAWriteWasApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db := c.Client(t)
		all, a, z := db.All(), lowKey(), highKey()
		var version uint64 // of a, before the write
		for name, w := range map[string]struct {
			write     func(context.Context) error
			number    int64
			deletes   bool
			noVersion bool
		}{
			"put":              {write: func(ctx context.Context) error { return second(all.Put(ctx, a, nil)) }},
			"compare-and-swap": {write: func(ctx context.Context) error { return second(all.CompareAndSwap(ctx, a, version, nil)) }},
			"add":              {write: func(ctx context.Context) error { return second(all.Add(ctx, a, 2)) }, number: 42},
			"delete":           {write: func(ctx context.Context) error { return all.Delete(ctx, a) }, deletes: true},
			"delete-all":       {write: db.Prefix(a).DeleteAll, deletes: true, noVersion: true},
			"batch over shards": {write: func(ctx context.Context) error {
				return second(all.Batch(ctx, client.NewBatch().Put(z, nil).Put(a, nil)))
			}},
			"transaction": {write: func(ctx context.Context) error {
				return db.Update(ctx, func(tx *client.Txn) error { return errors.Join(second(tx.Get(z)), tx.Add(a, 1)) })
			}},
		} {
			for _, applied := range []bool{false, true} {
				version = succeeds(all.Batch(t.Context(), client.NewBatch().Put(a, []byte("40")).Put(z, nil)))(t)
				lose := c.LoseWrites
				if applied {
					lose = c.LoseAnswers
				}
				err := fmt.Errorf("wrapped: %w", ambiguously(t, c, db, lose, w.write))
				succeeds(all.Put(t.Context(), []byte("b"), nil))(t) // it must not take the session's slot
				out := succeeds(db.Resolve(t.Context(), err))(t)
				again, now := succeeds(db.Resolve(t.Context(), err))(t), versionOf(t, db, a)
				want := client.Outcome{}
				switch {
				case applied && w.noVersion:
					want = client.Outcome{Applied: true}
				case applied && w.deletes:
					want = client.Outcome{Applied: true, Version: max(out.Version, version+1)}
				case applied:
					want = client.Outcome{Applied: true, Version: now, Number: w.number}
				}
				if out != want || again != want || (now != version) != applied {
					t.Errorf("%s: %+v and then %+v, want %+v; the version went from %d to %d", name, out, again, want, version, now)
				}
			}
		}
	})
}

// heldConn holds its writes back until the channel in held is closed.
type heldConn struct {
	net.Conn
	held *atomic.Pointer[chan struct{}]
}

func (c heldConn) Write(b []byte) (int, error) {
	if release := c.held.Load(); release != nil {
		<-*release
	}
	return c.Conn.Write(b)
}

func TestResolveCancelsAWriteThatIsStillOnItsWay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		var held atomic.Pointer[chan struct{}]
		slow := succeeds(client.Open(t.Context(), c.Endpoints(), dialling(func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := c.Dial(ctx, addr)
			return heldConn{conn, &held}, err
		})))(t)
		defer slow.Close()
		fast := c.Client(t)
		for _, b := range []*client.Batch{
			client.NewBatch().Put(lowKey(), nil), client.NewBatch().Put(highKey(), nil).Put(lowKey(), nil),
		} {
			versionOf(t, slow, lowKey())
			versionOf(t, fast, lowKey())
			release := make(chan struct{})
			held.Store(&release)
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(10*time.Millisecond, cancel)
			_, err := slow.All().Batch(ctx, b)
			out, err := fast.Resolve(t.Context(), err)
			before := clusterSum(t, c, "shardd_shard_proposals_total")
			if close(release); err != nil || out.Applied {
				t.Fatalf("%+v before the write has arrived: %v", out, err)
			}
			time.Sleep(time.Second)
			if clusterSum(t, c, "shardd_shard_proposals_total") == before {
				t.Fatal("the write has not arrived")
			}
			if versionOf(t, fast, lowKey()) != 0 || versionOf(t, fast, highKey()) != 0 {
				t.Error("the write was applied after Resolve")
			}
		}
	})
}

func TestResolveSaysWhatItCannotKnow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("m"))
		db, bare, ctx := c.Client(t), c.Client(t, client.WithoutSessions()), t.Context()
		put := func(db *client.DB) func(context.Context) error {
			return func(ctx context.Context) error { return second(db.All().Put(ctx, lowKey(), nil)) }
		}
		wantUnknown := func(what string, lost bool, err error) {
			t.Helper()
			if !errors.Is(err, client.ErrAmbiguous) || errors.Is(err, client.ErrOutcomeLost) != lost || errors.Is(err, client.ErrUnavailable) {
				t.Errorf("%s: %v", what, err)
			}
		}
		wantUnknown("without a session", true, second(db.Resolve(ctx, ambiguously(t, c, bare, c.LoseAnswers, put(bare)))))
		for _, err := range []error{nil, errors.New("other"), second(db.All().Get(ctx, highKey()))} {
			if _, got := db.Resolve(ctx, err); !errors.Is(got, client.ErrInvalid) || errors.Is(got, client.ErrAmbiguous) {
				t.Errorf("for %v: %v", err, got)
			}
		}

		// Neither of these has done what its caller wanted, although its last request was applied.
		declined := ambiguously(t, c, db, c.LoseAnswers, func(ctx context.Context) error {
			return db.Update(ctx, func(tx *client.Txn) error { return errors.Join(tx.IfValue(lowKey(), nil), errors.New("no")) })
		})
		for _, err := range []error{declined, ambiguously(t, c, db, c.LoseAnswers, db.All().DeleteAll)} {
			if out := succeeds(db.Resolve(ctx, err))(t); out.Applied {
				t.Errorf("%v: %+v", err, out)
			}
		}

		err := ambiguously(t, c, db, c.LoseAnswers, put(db))
		c.Split(t, lowKey())
		c.Nodes()[0].Crash(t)
		_, err = db.Resolve(within(t, time.Second), err)
		wantUnknown("while the node is down", false, err)
		c.Nodes()[0].Restart(t)
		if out := succeeds(db.Resolve(ctx, err))(t); out != (client.Outcome{Applied: true, Version: versionOf(t, db, lowKey())}) {
			t.Errorf("after a split and a restart: %+v", out)
		}
		other := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		wantUnknown("at another cluster", false, second(other.Resolve(ctx, err)))
	})
}
