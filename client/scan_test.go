package client_test

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// pagedKeys lie on both sides of "m". Their rows take several pages on each side.
const pagedKeys = "bcdefgnopqrs"

// writePages gives all pagedKeys one version, which it returns.
func writePages(t *testing.T, db *client.DB) uint64 {
	t.Helper()
	b := client.NewBatch()
	for _, key := range []byte(pagedKeys) {
		b.Put([]byte{key}, make([]byte, 100<<10))
	}
	return succeeds(db.All().Batch(t.Context(), b))(t)
}

// keysOf joins the keys of a scan.
func keysOf(t *testing.T, rows iter.Seq2[client.Row, error]) (keys string) {
	t.Helper()
	for row, err := range rows {
		testutil.Must(t, err)
		keys += string(row.Key)
	}
	return keys
}

func sumOver(t *testing.T, c *clienttest.Cluster, metric string) (sum float64) {
	for _, n := range c.Nodes() {
		sum += testutil.Sum(t, n.Metrics(), metric)
	}
	return sum
}

func TestAScanReturnsOneState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, maxSkew)
		options := map[string][]client.ScanOption{
			"plain": nil, "reverse": {client.Reverse()}, "prefetch": {client.Prefetch()}, "limit": {client.Limit(100)},
			"parallel": {client.Parallel(2), client.Budget(1)}, "follower": {client.AtFollower()}, "latest": {client.Latest()},
			"reverse at a follower": {client.Reverse(), client.AtFollower(), client.Limit(100)},
		}
		oneShard := succeeds(db.Range([]byte("a"), []byte("m")))(t)
		for name, opts := range options {
			for r, want := range map[*client.Range]int{db.All(): len(pagedKeys), oneShard: len(pagedKeys) / 2} {
				version, rows, old := writePages(t, db), 0, 0
				for row, err := range r.Scan(t.Context(), opts...) {
					testutil.Must(t, err)
					if rows++; row.Version == version {
						old++
					}
					if rows == 1 {
						writePages(t, db)
						succeeds(db.All().Batch(t.Context(), client.NewBatch().Delete([]byte("e")).Delete([]byte("o"))))(t)
					}
				}
				if oneState := rows == want && old == want; oneState == (name == "latest") {
					t.Errorf("%s: %d of %d rows, of which %d are from before the scan", name, rows, want, old)
				}
			}
		}
	})
}

func TestAScanKeepsItsStateThroughFaults(t *testing.T) {
	for _, hi := range []string{"m", "z"} {
		synctest.Test(t, func(t *testing.T) {
			c, db := startSkewed(t, 0)
			version, rows := writePages(t, db), 0
			for range 10 { // the timestamp of the low shard becomes older than all history
				succeeds(db.All().Put(t.Context(), []byte("z"), nil))(t)
				time.Sleep(5 * time.Second)
			}
			for row, err := range succeeds(db.Range([]byte("a"), []byte(hi)))(t).Scan(t.Context()) {
				if testutil.Must(t, err); row.Version != version {
					t.Errorf("up to %s: %q has version %d, want %d", hi, row.Key, row.Version, version)
				}
				if rows++; rows == 1 {
					writePages(t, db)
					c.Split(t, []byte("f"))
					c.Leader(t, []byte("d")).Crash(t)
					time.Sleep(30 * time.Second)
					writePages(t, db)
				}
			}
			if want := len(slices.DeleteFunc([]byte(pagedKeys), func(k byte) bool { return k >= hi[0] })); rows != want {
				t.Errorf("up to %s: %d rows, want %d", hi, rows, want)
			}
		})
	}
}

// Nodes without a reader keep no changes of the keys below the root of keyspaces.
func TestAScanOfOneShardWithKeyspacesOutlastsItsLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(3))
		db := c.Client(t)
		write := func() uint64 {
			b := client.NewBatch()
			for _, key := range pagedKeys {
				b.Put([]byte(base.KeyspaceRoot+string(key)), make([]byte, 100<<10))
			}
			return succeeds(db.All().Batch(t.Context(), b))(t)
		}
		version, rows := write(), 0
		for row, err := range db.All().Scan(t.Context()) {
			if testutil.Must(t, err); row.Version != version {
				t.Errorf("%q has version %d, want %d", row.Key, row.Version, version)
			}
			if rows++; rows == 1 {
				write()
				write() // the followers learn that the write before is committed
				synctest.Wait()
				c.Leader(t, row.Key).Crash(t)
			}
		}
		if rows != len(pagedKeys) {
			t.Errorf("%d rows, want %d", rows, len(pagedKeys))
		}
	})
}

func TestAScanThatHasLostItsStateFailsAndCanGoOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		db := c.Client(t)
		writePages(t, db)
		var keys []byte
		var failure error
		for row, err := range db.All().Scan(t.Context()) {
			if failure, keys = err, append(keys, row.Key...); err == nil && len(keys) == 1 {
				writePages(t, db)
				c.Nodes()[0].Stop(t) // after a crash, the replay of its log would bring the history back
				c.Nodes()[0].Restart(t)
			}
		}
		if !errors.Is(failure, client.ErrSnapshotLost) || !strings.Contains(failure.Error(), "newer rows") {
			t.Fatalf("after %q: %v", keys, failure)
		}
		if rest := keysOf(t, db.All().Scan(t.Context(), client.After(keys[len(keys)-1:]))); string(keys)+rest != pagedKeys {
			t.Errorf("%q, and then %q", keys, rest)
		}
	})
}

func TestAMultiGetReturnsOneState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		c.SetLatency(time.Millisecond)
		c.SetPeerLatency(300 * time.Microsecond)
		for _, pair := range []string{"bc", "dz"} {
			keys, moves := [][]byte{{pair[0]}, {pair[1]}}, 0
			succeeds(db.All().Put(t.Context(), keys[0], nil))(t)
			stop := keepWriting(t, 0, func() (uint64, error) {
				moves++
				return db.All().Batch(t.Context(), client.NewBatch().Delete(keys[1-moves%2]).Put(keys[moves%2], nil))
			})
			for i := range 200 {
				opts := [][]client.ReadOption{nil, {client.AtFollower()}}[i%2]
				// The keys between the two fill a round of requests, so these are read at different times.
				asked := slices.Concat(keys[:1], slices.Repeat([][]byte{[]byte("absent")}, i%10/8*1100), keys[1:])
				values := succeeds(db.All().MultiGet(t.Context(), asked, opts...))(t)
				if first, last := values[0], values[len(asked)-1]; first.Exists() == last.Exists() {
					t.Errorf("read %d of %q: %+v and %+v", i, pair, first, last)
					break
				}
			}
			stop()
		}
	})
}

// startSmallShards returns a client of 40 shards, and their keys. Most shards have up to three small rows, and two have more than a page.
func startSmallShards(t *testing.T) (*clienttest.Cluster, *client.DB, []string) {
	var splits [][]byte
	var keys []string
	b := client.NewBatch()
	for shard := range 40 {
		splits = append(splits, fmt.Appendf(nil, "%02d", shard))
		for row := range shard % 4 {
			keys = append(keys, fmt.Sprintf("%02d/%d", shard, row))
			size := 10
			if shard%20 == 19 {
				size = 100 << 10
			}
			b.Put([]byte(keys[len(keys)-1]), make([]byte, size))
		}
	}
	c := clienttest.Start(t, clienttest.WithSplits(splits...))
	db := c.Client(t)
	succeeds(db.All().Batch(t.Context(), b))(t)
	return c, db, keys
}

func TestAScanAsksSmallShardsTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db, keys := startSmallShards(t)
		backward := slices.Clone(keys)
		slices.Reverse(backward)
		for limit := 1; limit <= len(keys); limit += 3 {
			forth := keysOf(t, db.All().Scan(t.Context(), client.Limit(limit)))
			back := keysOf(t, db.All().Scan(t.Context(), client.Limit(limit), client.Reverse()))
			if forth != strings.Join(keys[:limit], "") || back != strings.Join(backward[:limit], "") {
				t.Fatalf("limit %d: %s, and in reverse %s", limit, forth, back)
			}
		}

		const latency = 10 * time.Millisecond
		c.SetLatency(latency)
		began := time.Now()
		if got := keysOf(t, db.All().Scan(t.Context())); got != strings.Join(keys, "") {
			t.Errorf("keys %s", got)
		}
		if roundTrips := time.Since(began) / (2 * latency); roundTrips > 10 {
			t.Errorf("%d round trips", roundTrips)
		}

		var got []string
		for row, err := range db.All().Scan(t.Context()) {
			testutil.Must(t, err)
			got = append(got, string(row.Key))
			if len(got)%8 == 0 { // in a shard that may have been asked already
				c.Split(t, []byte(keys[min(len(got)+3, len(keys)-1)]+"x"))
				succeeds(db.All().Put(t.Context(), []byte(keys[len(got)]+"y"), nil))(t)
			}
		}
		if !slices.Equal(got, keys) {
			t.Errorf("during splits and puts: %v", got)
		}
	})
}

func TestAScanReturnsRowsThatAreTooLargeToReadAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db, _ := startSmallShards(t)
		for shard := 2; shard < 18; shard++ {
			succeeds(db.All().Put(t.Context(), fmt.Appendf(nil, "%02d", shard), make([]byte, 200<<10)))(t)
		}
		for _, opts := range [][]client.ScanOption{nil, {client.Reverse()}} {
			large := 0
			for row, err := range db.All().Scan(t.Context(), opts...) {
				if testutil.Must(t, err); len(row.Value) == 200<<10 {
					large++
				}
			}
			if large != 16 {
				t.Errorf("a scan has returned %d of 16 large rows", large)
			}
		}
	})
}

func TestReadsOfOneShardCauseNoSyncAndNoEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		writePages(t, db)
		low := succeeds(db.Range([]byte("a"), []byte("m")))(t)
		cost := func(read func()) (syncs, entries float64) {
			syncs, entries = sumOver(t, c, "shardd_engine_synced_batches_total"), sumOver(t, c, "shardd_shard_proposals_total")
			for range 10 {
				read()
				time.Sleep(time.Second)
			}
			return sumOver(t, c, "shardd_engine_synced_batches_total") - syncs, sumOver(t, c, "shardd_shard_proposals_total") - entries
		}
		time.Sleep(time.Minute)
		idleSyncs, idleEntries := cost(func() {})
		syncs, entries := cost(func() {
			got := keysOf(t, db.All().Scan(t.Context(), client.Limit(2))) + keysOf(t, low.Scan(t.Context())) +
				keysOf(t, low.Scan(t.Context(), client.AtFollower()))
			values := succeeds(low.MultiGet(t.Context(), [][]byte{[]byte("b"), []byte("g"), []byte("h")}))(t)
			if got != "bc"+"bcdefg"+"bcdefg" || !values[1].Exists() {
				t.Errorf("keys %q", got)
			}
		})
		const heatEntries, heatSyncs = 1, 2 * 3 // any load makes the driver store a column of the heat map every 15 s
		if syncs > idleSyncs+heatSyncs || entries > idleEntries+heatEntries {
			t.Errorf("%v syncs and %v entries, but %v and %v without reads", syncs, entries, idleSyncs, idleEntries)
		}
	})
}

func TestFollowersServeThePagesOfIdleShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		writePages(t, db)
		succeeds(db.All().Put(t.Context(), []byte("z"), nil))(t) // the low shard's log stays below the scan's version
		before := sumOver(t, c, "shardd_shard_follower_reads_total")
		keys := keysOf(t, db.All().Scan(t.Context(), client.AtFollower()))
		if served := sumOver(t, c, "shardd_shard_follower_reads_total") - before; keys != pagedKeys+"z" || served < 6 {
			t.Errorf("followers have served %v pages of %q, want 6", served, keys)
		}
	})
}

// A read at a version removes no rows, and the sweeper comes later.
func TestAScanShowsNoRowThatHadExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		writePages(t, db)
		for _, hi := range []string{"m", "z"} {
			succeeds(db.All().PutWith(t.Context(), []byte("h"), nil, client.TTL(10*time.Millisecond)))(t)
			succeeds(db.All().PutWith(t.Context(), []byte("i"), nil, client.TTL(time.Hour)))(t)
			time.Sleep(11 * time.Millisecond)
			var keys string
			for row, err := range succeeds(db.Range([]byte("a"), []byte(hi)))(t).Scan(t.Context(), client.Limit(7)) {
				if testutil.Must(t, err); !row.Expires.IsZero() {
					t.Errorf("%q has an expiry that was not asked for", row.Key)
				}
				keys += string(row.Key)
			}
			if keys != "bcdefgi" {
				t.Errorf("up to %s: %q", hi, keys)
			}
		}
	})
}

func TestAHandleIsEnoughToNarrowAndToPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, db := t.Context(), clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		longest := append([]byte("u/"), bytes.Repeat([]byte{0xff}, 4094)...)
		for _, key := range []string{"t", "u/", "u/a1", "u/a2", "u/b", string(longest), "v"} {
			succeeds(db.All().Put(ctx, []byte(key), nil))(t)
		}
		users := db.Prefix([]byte("u/"))
		if got := keysOf(t, succeeds(users.Prefix([]byte("u/a")))(t).Scan(ctx)); got != "u/a1u/a2" {
			t.Errorf("by a prefix: %q", got)
		}
		if got := keysOf(t, succeeds(users.Range(nil, []byte("u/a2")))(t).Scan(ctx)); got != "u/u/a1" {
			t.Errorf("by bounds: %q", got)
		}
		_, relative := users.Prefix([]byte("a"))
		_, empty := users.Prefix(nil)
		_, wider := users.Range(nil, []byte("w"))
		outside := errors.New("no error")
		for _, outside = range users.Scan(ctx, client.After([]byte("t"))) {
		}
		for _, err := range []error{relative, empty, wider, outside} {
			if !errors.Is(err, client.ErrOutOfRange) {
				t.Errorf("%v, want ErrOutOfRange", err)
			}
		}

		snapshot, tx := succeeds(db.Snapshot(ctx))(t), succeeds(db.Begin(ctx))(t)
		defer snapshot.Close()
		defer tx.Rollback()
		for name, scan := range map[string]func(...client.ScanOption) iter.Seq2[client.Row, error]{
			"range": func(opts ...client.ScanOption) iter.Seq2[client.Row, error] { return users.Scan(ctx, opts...) },
			"snapshot": func(opts ...client.ScanOption) iter.Seq2[client.Row, error] {
				return snapshot.Scan(ctx, users, opts...)
			},
			"transaction": func(opts ...client.ScanOption) iter.Seq2[client.Row, error] { return tx.Scan(users, opts...) },
		} {
			for _, order := range []client.ScanOption{client.KeysOnly(), client.Reverse()} {
				var all, last string
				for pages := 0; pages == 0 || (last != "" && pages < 10); pages++ {
					last = keysOf(t, scan(order, client.Limit(1), client.After([]byte(last))))
					all += last
				}
				if want := keysOf(t, users.Scan(ctx, order)); all != want {
					t.Errorf("%s: the pages have %.40q, want %.40q", name, all, want)
				}
			}
		}
	})
}

func TestScannedKeysBelongToTheCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		writePages(t, db)
		var keys []byte
		for row, err := range db.All().Scan(t.Context(), client.Reverse()) {
			testutil.Must(t, err)
			keys = append(keys, row.Key...)
			row.Key[0] = 'a'
		}
		if slices.Reverse(keys); string(keys) != pagedKeys {
			t.Errorf("keys %q", keys)
		}
		runs := 0
		testutil.Must(t, db.Update(t.Context(), func(tx *client.Txn) error {
			if runs++; runs > 1 {
				return fmt.Errorf("run %d without another writer", runs)
			}
			for row, err := range tx.Scan(db.All()) {
				testutil.Must(t, errors.Join(err, tx.Delete(row.Key)))
				row.Key[0] = 'z'
				return tx.Put(row.Key, nil)
			}
			return nil
		}))
	})
}
