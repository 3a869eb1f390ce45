package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

// logPrefix lies in the shard of lowKey.
func logPrefix() []byte { return []byte("log/") }

// readLog returns the keys and values of the log after a key, which may be nil.
func readLog(t *testing.T, db *client.DB, after []byte) (keys [][]byte, values string) {
	t.Helper()
	start := logPrefix()
	if after != nil {
		start = append(bytes.Clone(after), 0)
	}
	for row, err := range succeeds(db.Range(start, base.PrefixEnd(logPrefix())))(t).Scan(t.Context()) {
		testutil.Must(t, err)
		keys, values = append(keys, bytes.Clone(row.Key)), values+string(row.Value)
	}
	return keys, values
}

func wantLog(t *testing.T, db *client.DB, wantValues string, wantKeys ...[]byte) {
	t.Helper()
	if keys, values := readLog(t, db, nil); values != wantValues || !slices.EqualFunc(keys, wantKeys, bytes.Equal) {
		t.Errorf("the log has %q under %q, want %q under %q", values, keys, wantValues, wantKeys)
	}
}

func TestEveryStampedPutReturnsItsKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		ctx, keys, version := t.Context(), make([][]byte, 7), uint64(0)
		keys[0] = succeeds(db.All().PutStamped(ctx, logPrefix(), []byte("a"), client.ReturnVersion(&version)))(t)
		if want := fmt.Sprintf("log/%020d", version); !strings.HasPrefix(string(keys[0]), want) || len(keys[0]) != len("log/")+client.StampSize {
			t.Errorf("the key is %q, want %s and a suffix", keys[0], want)
		}
		b := client.NewBatch().PutStamped(logPrefix(), []byte("b"), client.ReturnKey(&keys[2])).Put(highKey(), nil)
		succeeds(db.All().Batch(ctx, b))(t)
		keys[1] = keys[2]
		succeeds(db.All().Batch(ctx, b))(t)

		var dropped, other []byte
		testutil.Must(t, db.Update(ctx, func(tx *client.Txn) error {
			succeeds(tx.Get(highKey()))(t)
			err := errors.Join(
				tx.PutStamped([]byte("gone/"), nil, client.ReturnKey(&dropped)),
				tx.PutStamped(logPrefix(), []byte("c"), client.ReturnKey(&keys[3])),
				tx.PutStamped([]byte("other/"), nil, client.ReturnKey(&other)),
				tx.DeleteAll(db.Prefix([]byte("gone/"))),
				tx.PutStamped(logPrefix(), []byte("d"), client.ReturnKey(&keys[4])),
			)
			if rows := listRows(tx.Scan(db.Prefix(logPrefix()))); len(rows) != 3 {
				t.Errorf("the transaction sees %q", rows)
			}
			return err
		}))
		if versionOf(t, db, other) != versionOf(t, db, keys[3]) || !bytes.HasPrefix(dropped, []byte("gone/")) ||
			listRows(db.Prefix([]byte("gone/")).Scan(ctx)) != nil {
			t.Errorf("the other keys of the transaction are %q and %q", other, dropped)
		}

		for i, b := range []*client.Batch{client.NewBatch(), client.NewBatch().Put(highKey(), nil)} {
			err := ambiguously(t, c, db, c.LoseAnswers, func(ctx context.Context) error {
				return second(db.All().Batch(ctx, b.PutStamped(logPrefix(), []byte("e"))))
			})
			keys[5+i] = succeeds(db.Resolve(ctx, err))(t).StampedKeys()[0]
		}
		wantLog(t, db, "abbcdee", keys...)
	})
}

func TestARepeatedRequestGetsTheSameStampedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		put := func(value string) *pb.BatchStep {
			return &pb.BatchStep{Step: &pb.BatchStep_PutStamped{PutStamped: &pb.PutStampedStep{Prefix: logPrefix(), Value: []byte(value)}}}
		}
		kv, high := unaryClient(t, c), &pb.BatchStep{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: highKey()}}}
		var keys [][]byte
		for range 2 {
			batch := succeeds(kv.Batch(t.Context(), &pb.BatchRequest{RequestId: "1", Steps: []*pb.BatchStep{put("a"), put("b")}}))(t)
			commit := succeeds(kv.Commit(t.Context(), &pb.CommitRequest{RequestId: "1", Steps: []*pb.BatchStep{high, put("c")}}))(t)
			keys = append(batch.StampedKeys, commit.StampedKeys...)
			wantLog(t, db, "abc", keys...)
			c.Split(t, keys[2])
		}
		succeeds(kv.Claim(t.Context(), &pb.ClaimRequest{Steps: []*pb.BatchStep{put("")}, HoldMs: 5000}))(t)
		last := succeeds(kv.Batch(within(t, time.Second), &pb.BatchRequest{Steps: []*pb.BatchStep{put("d")}}))(t)
		wantLog(t, db, "abcd", append(keys, last.StampedKeys...)...)

		empty := &pb.BatchStep{Step: &pb.BatchStep_PutStamped{}}
		if _, err := kv.Batch(t.Context(), &pb.BatchRequest{Steps: []*pb.BatchStep{empty}}); status.Code(err) != codes.InvalidArgument {
			t.Errorf("a put without a prefix: %v", err)
		}
	})
}

func TestADeletionAfterAStampedPutHasOneResultInEveryInterface(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		ctx, kv, end := t.Context(), unaryClient(t, c), base.PrefixEnd(logPrefix())
		// Each way puts a stamped row, deletes [lo, hi), writes one more key, and puts another stamped row. It returns the stamped keys.
		ways := map[string]func(lo, hi, key []byte) [][]byte{
			"Batch": func(lo, hi, key []byte) [][]byte {
				keys := make([][]byte, 2)
				succeeds(db.All().Batch(ctx, client.NewBatch().PutStamped(logPrefix(), []byte("a"), client.ReturnKey(&keys[0])).
					DeleteRange(lo, hi).Put(key, []byte("p")).PutStamped(logPrefix(), []byte("b"), client.ReturnKey(&keys[1]))))(t)
				return keys
			},
			"Update": func(lo, hi, key []byte) [][]byte {
				keys := make([][]byte, 2)
				testutil.Must(t, db.Update(ctx, func(tx *client.Txn) error {
					return errors.Join(tx.PutStamped(logPrefix(), []byte("a"), client.ReturnKey(&keys[0])), tx.DeleteAll(succeeds(db.Range(lo, hi))(t)),
						tx.Put(key, []byte("p")), tx.PutStamped(logPrefix(), []byte("b"), client.ReturnKey(&keys[1])))
				}))
				return keys
			},
			"gRPC Commit": func(lo, hi, key []byte) [][]byte {
				return succeeds(kv.Commit(ctx, &pb.CommitRequest{Steps: []*pb.BatchStep{
					{Step: &pb.BatchStep_PutStamped{PutStamped: &pb.PutStampedStep{Prefix: logPrefix(), Value: []byte("a")}}},
					{Step: &pb.BatchStep_DeleteRange{DeleteRange: &pb.DeleteRangeStep{Start: lo, End: hi}}},
					{Step: &pb.BatchStep_Put{Put: &pb.PutStep{Key: key, Value: []byte("p")}}},
					{Step: &pb.BatchStep_PutStamped{PutStamped: &pb.PutStampedStep{Prefix: logPrefix(), Value: []byte("b")}}},
				}}))(t).StampedKeys
			},
		}
		for name, write := range ways {
			for i := range 5 {
				testutil.Must(t, db.Prefix(logPrefix()).DeleteAll(ctx))
				old := succeeds(db.All().PutStamped(ctx, logPrefix(), []byte("o")))(t)
				tc := []struct {
					lo, hi, key []byte
					want        string
				}{
					{old, end, lowKey(), "b"},
					{old, end, highKey(), "b"}, // a commit in two shards
					{old, end, old, "pb"},
					{logPrefix(), end, lowKey(), "b"},
					{logPrefix(), append(bytes.Clone(old), 0), lowKey(), "ab"},
				}[i]
				returned := write(tc.lo, tc.hi, tc.key)
				keys, values := readLog(t, db, nil)
				if values != tc.want || len(returned) != 2 || returned[0] == nil || !bytes.Equal(returned[1], keys[len(keys)-1]) {
					t.Errorf("%s, case %d: the log has %q, want %q; the keys are %q", name, i, values, tc.want, returned)
				}
			}
		}
	})
}

func TestStampedRowsExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		var kept []byte
		for _, b := range []*client.Batch{client.NewBatch(), client.NewBatch().Put(highKey(), nil)} {
			b.PutStamped(logPrefix(), []byte("a"), client.TTL(time.Second))
			b.PutStamped(logPrefix(), []byte("b"), client.ExpireAt(time.Now().Add(time.Second)))
			succeeds(db.All().Batch(t.Context(), b.PutStamped(logPrefix(), []byte("c"), client.ReturnKey(&kept))))(t)
			if _, values := readLog(t, db, nil); values != "abc" {
				t.Errorf("the log has %q", values)
			}
			time.Sleep(2 * time.Second)
			wantLog(t, db, "c", kept)
			testutil.Must(t, db.All().Delete(t.Context(), kept))
		}
	})
}

func TestMistakesInStampedPutsAreRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, ctx := clienttest.Start(t, clienttest.WithNodes(1)).Client(t), t.Context()
		longest := bytes.Repeat([]byte("p"), base.MaxKeySize-client.StampSize)
		succeeds(db.All().Get(ctx, succeeds(db.Prefix(longest).PutStamped(ctx, longest, nil))(t)))(t)
		for _, c := range []struct {
			scope         *client.Range
			prefix, value []byte
			want          error
		}{
			{db.All(), nil, nil, client.ErrInvalid},
			{db.All(), append(longest, 'p'), nil, client.ErrInvalid},
			{db.All(), logPrefix(), make([]byte, base.MaxValueSize+1), client.ErrInvalid},
			{db.Prefix([]byte("other/")), logPrefix(), nil, client.ErrOutOfRange},
			{db.Prefix([]byte("log/009")), logPrefix(), nil, client.ErrOutOfRange},
		} {
			_, alone := c.scope.PutStamped(ctx, c.prefix, c.value)
			inTxn := c.scope.Update(ctx, func(tx *client.Txn) error { return tx.PutStamped(c.prefix, c.value) })
			if !errors.Is(alone, c.want) || !errors.Is(inTxn, c.want) {
				t.Errorf("prefix %.8q: %v, and in a transaction %v, want %v", c.prefix, alone, inTxn, c.want)
			}
		}
		inView := db.View(ctx, func(tx *client.Txn) error { return tx.PutStamped(logPrefix(), nil) })
		if _, err := db.All().PutWith(ctx, lowKey(), nil, client.ReturnKey(new([]byte))); !errors.Is(err, client.ErrInvalid) || !errors.Is(inView, client.ErrInvalid) {
			t.Errorf("ReturnKey in a put: %v; a stamped put in a View: %v", err, inView)
		}
	})
}

// The other participant's clock is ahead, so the batch gets a version that the shard of the log has not reached.
func TestAStampedKeyFollowsThoseThatWereAcknowledged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		c.SetPeerLatency(time.Millisecond)
		var keys [][]byte
		for range 5 {
			var key []byte
			succeeds(db.All().Batch(t.Context(), client.NewBatch().Put(highKey(), nil).PutStamped(logPrefix(), []byte("a"), client.ReturnKey(&key))))(t)
			keys = append(keys, key, succeeds(db.All().PutStamped(t.Context(), logPrefix(), []byte("b")))(t))
			time.Sleep(time.Second)
		}
		wantLog(t, db, "ababababab", keys...)
	})
}

func TestWritersOfAStampedPrefixDoNotTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, 0)
		old := succeeds(db.All().PutStamped(t.Context(), logPrefix(), nil))(t)
		c.SetPeerLatency(10 * time.Millisecond)
		write := func(writers int) time.Duration {
			return timed(func() {
				var wg sync.WaitGroup
				for i := range writers {
					wg.Go(func() {
						b := client.NewBatch().PutStamped(logPrefix(), []byte("x")).Delete(fmt.Append(bytes.Clone(old[:len(old)-20]), i))
						if i%2 == 0 {
							b.Put(fmt.Append(highKey(), i), nil)
						}
						succeeds(db.All().Batch(t.Context(), b))(t)
					})
				}
				wg.Wait()
			})
		}
		if one, many := write(1), write(64); many > 3*one {
			t.Errorf("one writer takes %s, and 64 take %s", one, many)
		}
		if keys, _ := readLog(t, db, old); len(keys) != 65 {
			t.Errorf("the log has %d new rows", len(keys))
		}
	})
}

func TestAReaderOfStampedKeysMissesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		c.SetPeerLatency(time.Millisecond)
		var stops []func() time.Duration
		for i := range 4 {
			b := client.NewBatch().PutStamped(logPrefix(), nil)
			if i%2 == 0 {
				b.Put(fmt.Append(highKey(), i), nil)
			}
			stops = append(stops, keepWriting(t, time.Duration(17+i)*time.Millisecond, func() (uint64, error) { return db.All().Batch(t.Context(), b) }))
		}
		var mu sync.Mutex
		seen := [][]byte{nil}
		follow := func() (uint64, error) {
			mu.Lock()
			last := seen[len(seen)-1]
			mu.Unlock()
			keys, _ := readLog(t, db, last)
			mu.Lock()
			defer mu.Unlock()
			seen = append(seen, keys...)
			return 0, nil
		}
		stops = append(stops, keepWriting(t, 11*time.Millisecond, follow))
		for i := range 3 {
			time.Sleep(300 * time.Millisecond)
			mu.Lock()
			last := seen[len(seen)-1]
			mu.Unlock()
			c.Split(t, last)
			c.TransferLeader(t, last, c.Nodes()[(i+2)%3])
		}
		shards := succeeds(db.Prefix(logPrefix()).Shards(t.Context()))(t)
		left, right := shards[len(shards)-2], shards[len(shards)-1]
		job := succeeds(c.Admin().StartJob(t.Context(), &pb.JobSpec{Kind: admin.KindMerge, ShardId: left.ID, RightShardId: right.ID}, false))(t)
		for !admin.Ended(job) {
			time.Sleep(100 * time.Millisecond)
			job = succeeds(c.Admin().GetJob(t.Context(), job.JobId))(t)
		}
		time.Sleep(300 * time.Millisecond)
		for _, stop := range stops {
			stop()
		}
		succeeds(follow())(t)
		if all, _ := readLog(t, db, nil); job.Error != "" || len(all) < 100 || !slices.EqualFunc(seen[1:], all, bytes.Equal) {
			t.Errorf("the reader has seen %d of %d rows; the merge: %v", len(seen)-1, len(all), job)
		}
	})
}

// The two logs are never without a prepared put. Each batch has one in both, so draining them could deadlock.
func TestSnapshotsFollowBusyLogsAndDelayTheirWritersBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startSkewed(t, maxSkew)
		c.SetPeerLatency(time.Millisecond)
		var stops []func() time.Duration
		for i := range 6 {
			b := client.NewBatch().PutStamped(logPrefix(), nil)
			if i > 0 {
				b.PutStamped(highKey(), nil)
			}
			stops = append(stops, keepWriting(t, time.Duration(1+i)*time.Millisecond, func() (uint64, error) { return db.All().Batch(t.Context(), b) }))
		}
		var seen [][]byte
		for rest, n := db.Prefix(logPrefix()), 0; n < 8; n++ {
			time.Sleep(23 * time.Millisecond)
			s := succeeds(db.Snapshot(t.Context()))(t)
			for row, err := range s.Scan(t.Context(), rest) {
				testutil.Must(t, err)
				seen = append(seen, bytes.Clone(row.Key))
			}
			testutil.Must(t, s.Close())
			rest = succeeds(db.Range(append(bytes.Clone(seen[len(seen)-1]), 0), base.PrefixEnd(logPrefix())))(t)
		}
		var longest time.Duration
		for _, stop := range stops {
			longest = max(longest, stop())
		}
		t.Logf("the longest write took %s", longest)
		if all, _ := readLog(t, db, nil); longest > 100*time.Millisecond || !slices.EqualFunc(seen, all[:len(seen)], bytes.Equal) {
			t.Errorf("a write took %s, or the %d rows of the snapshots are not the first of the log", longest, len(seen))
		}
	})
}

func TestASnapshotHasTheStampedRowOfAnUnresolvedBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, db := startSkewed(t, 0)
		var key []byte
		succeeds(db.All().Batch(t.Context(), client.NewBatch().Put(highKey(), nil).PutStamped(logPrefix(), []byte("a"), client.ReturnKey(&key))))(t)
		s := succeeds(db.Snapshot(t.Context()))(t) // the Resolve waits for the shard's next write
		defer s.Close()
		if v, err := s.Get(t.Context(), key); err != nil || string(v.Bytes) != "a" {
			t.Errorf("the snapshot has %q: %v", v.Bytes, err)
		}
	})
}

func TestNoShardBeginsAmongTheNextStampedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1), splitAt("early/005"))
		db := c.Client(t)
		succeeds(db.All().PutStamped(t.Context(), logPrefix(), nil))(t)
		job := succeeds(c.Admin().StartJob(t.Context(), &pb.JobSpec{Kind: admin.KindSplit, Keys: [][]byte{base.UserKey([]byte("log/005"))}}, false))(t)
		for !admin.Ended(job) {
			time.Sleep(100 * time.Millisecond)
			job = succeeds(c.Admin().GetJob(t.Context(), job.JobId))(t)
		}
		if !strings.Contains(job.Error, `among the next stamped keys of the prefix "log/"`) {
			t.Errorf("the split: %v", job)
		}
		c.Split(t, []byte("log/m"))
		succeeds(db.All().PutStamped(t.Context(), logPrefix(), nil))(t)

		_, err := db.All().PutStamped(t.Context(), []byte("early/"), nil)
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), `begins at "early/005", among the next stamped keys`) {
			t.Errorf("a put to a prefix that was split before: %v", err)
		}
	})
}
