package keyspace_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/internal/watch"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/testkeyspace"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testKeyspace = testkeyspace.Name

// allKeys is the key and the end of the range of all keys.
var allKeys = []byte{0}

// compact compacts the keyspace, and waits for the purge.
func compact(f *testkeyspace.Fixture, revision int64) {
	f.T.Helper()
	_, err := f.Service.Compact(f.Ctx, testKeyspace, &etcdpb.CompactionRequest{Revision: revision, Physical: true})
	f.Must(err)
}

// rowsByTable counts the rows of the keyspace by the letter of their table.
func rowsByTable(f *testkeyspace.Fixture) map[string]int {
	prefix, counts := f.Info().Prefix, map[string]int{}
	for _, row := range f.Rows(prefix) {
		counts[string(row.Key[len(prefix)])]++
	}
	return counts
}

// oneResponse is a watch.Client that keeps the first response after the watch was created, and then ends the stream.
type oneResponse struct {
	watch.Client // nil: no response is large enough for a file
	resp         *etcdpb.WatchResponse
}

func (c *oneResponse) Send(resp *etcdpb.WatchResponse) error {
	if resp.Created && !resp.Canceled {
		return nil
	}
	c.resp = resp
	return context.Canceled
}

// firstResponse returns the first response of a watch.
func firstResponse(f *testkeyspace.Fixture, create *etcdpb.WatchCreateRequest) *etcdpb.WatchResponse {
	f.T.Helper()
	requests, client := make(chan *etcdpb.WatchRequest, 1), &oneResponse{}
	requests <- &etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_CreateRequest{CreateRequest: create}}
	if err := f.Service.Watch(f.Ctx, testKeyspace, requests, client); client.resp == nil {
		f.T.Fatalf("the watch has ended with %v", err)
	}
	return client.resp
}

// A sort target without an order means ascending order. A stream in key order would be the wrong response.
func TestRangeStreamRejectsASortTargetWithoutAnOrder(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		req := &etcdpb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), SortTarget: etcdpb.RangeRequest_MOD}
		err := f.Service.RangeStream(f.Ctx, testKeyspace, req, func(*etcdpb.RangeResponse) error { return nil })
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("got %v, want Unimplemented", err)
		}
	})
}

// A transaction may put a key that its deletion up to the last key has removed. etcd 3.7 loses the put in such a compaction.
func TestACompactionKeepsBothChangesOfAKeyInItsRevision(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		key := []byte("a")
		revision := f.Put("a", "old", 0) + 1
		f.Txn(
			&etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestDeleteRange{RequestDeleteRange: &etcdpb.DeleteRangeRequest{Key: key, RangeEnd: []byte{0}}}},
			&etcdpb.RequestOp{Request: &etcdpb.RequestOp_RequestPut{RequestPut: &etcdpb.PutRequest{Key: key, Value: []byte("new")}}},
		)
		compact(f, revision)
		if resp, err := f.Range(testKeyspace, &etcdpb.RangeRequest{Key: key}); len(resp.GetKvs()) != 1 || string(resp.Kvs[0].Value) != "new" {
			t.Errorf("the key reads as %v, %v", resp, err)
		}
		resp := firstResponse(f, &etcdpb.WatchCreateRequest{Key: key, StartRevision: revision})
		if events := resp.GetEvents(); len(events) != 2 || events[0].Kv.Version != 0 || string(events[1].Kv.Value) != "new" {
			t.Errorf("the watch has got %v", resp)
		}
	})
}

func TestInterleavedListsCountTheRestPastDeletedKeys(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys, deleted = 100, 30
		name := func(i int) string { return fmt.Sprintf("k%03d", i) }
		f.PutMany(keys, name, "listed")
		f.Delete(name(20), name(20+deleted))
		live := func(i int) string { return name(i + deleted*min(i/20, 1)) }
		// The lists differ in the size of their pages, and in how they name the start of the next page.
		lists := []struct {
			page, seen int
			start      func(seen int) string
		}{
			{7, 1, func(seen int) string { return live(seen-1) + "\x00" }},
			{3, 1, func(seen int) string { return live(seen-1) + "\x00\x00" }},
			{5, 1, live},
		}
		for range keys / 3 {
			for i := range lists {
				l := &lists[i]
				left := keys - deleted - l.seen
				resp, err := f.Range(testKeyspace, &etcdpb.RangeRequest{Key: []byte(l.start(l.seen)), RangeEnd: allKeys, Limit: int64(l.page)})
				if err != nil || resp.Count != int64(left) || len(resp.Kvs) != min(l.page, left) || resp.More != (left > l.page) {
					t.Fatalf("list %d with %d keys left: %v, %v", i, left, resp, err)
				}
				for _, kv := range resp.Kvs {
					if string(kv.Key) != live(l.seen) {
						t.Fatalf("key %d of list %d is %q", l.seen, i, kv.Key)
					}
					l.seen++
				}
			}
		}
	})
}

func TestAValueAboveTheLimitOfARowIsStoredWhole(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		value := strings.Repeat("0123456", 200_000)
		f.Put("k", value, 0)
		if resp, err := f.Range(testKeyspace, &etcdpb.RangeRequest{Key: []byte("k")}); err != nil || string(resp.Kvs[0].Value) != value {
			t.Fatalf("the value has not come back: %v", err)
		}
		_, err := f.Service.Put(f.Ctx, testKeyspace, &etcdpb.PutRequest{Key: []byte("k"), Value: make([]byte, base.KeyspaceDefaultRequestBytes)})
		if !errors.Is(err, etcdpb.ErrRequestTooLarge) {
			t.Errorf("a request above etcd's limit gets %v", err)
		}
		if _, err := f.Service.Put(f.Ctx, testKeyspace, &etcdpb.PutRequest{Key: make([]byte, rows.MaxKeyBytes)}); status.Code(err) != codes.InvalidArgument {
			t.Errorf("a key that is too long gets %v", err)
		}
		compact(f, f.Put("k", "", 0))
		if rows := rowsByTable(f); rows["w"] != 0 || rows["v"] != 1 {
			t.Errorf("the rows after a compaction are %v", rows)
		}
	})
}

func TestSpaceReturnsAndTheAlarmEndsAfterACompaction(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.Put("kept", "v", 0)
		small := f.Info().Bytes
		for range 2 {
			f.PutMany(1000, func(i int) string { return fmt.Sprint("old", i) }, strings.Repeat("v", 100))
		}
		f.SetLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(200_000))}) // the live keys alone exceed this quota
		if _, err := f.Service.Put(f.Ctx, testKeyspace, &etcdpb.PutRequest{Key: []byte("more")}); !errors.Is(err, etcdpb.ErrNoSpace) {
			t.Fatalf("a put at the quota gets %v", err)
		}
		deleted := f.Delete("old", "ole")
		compact(f, deleted)
		// The deletions at the compacted revision are still there for a watch.
		resp := firstResponse(f, &etcdpb.WatchCreateRequest{Key: allKeys, RangeEnd: allKeys, StartRevision: deleted})
		if len(resp.Events) != 1000 {
			t.Fatalf("a watch of the compacted revision has got %d events", len(resp.Events))
		}
		compact(f, f.Put("kept", "w", 0))
		want := map[string]int{"c": 1, "v": 1, "x": 1, "y": 1, "z": 1}
		if rows, bytes := rowsByTable(f), f.Info().Bytes; !maps.Equal(rows, want) || bytes != small {
			t.Errorf("the keyspace has the rows %v and %d bytes, want %v and %d", rows, bytes, want, small)
		}
	})
}

func TestHistoryIsCompactedByItsAge(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		f.SetLimits(&pb.KeyspaceLimits{HistoryAgeMs: new(int64(20_000))})
		f.Put("k", "1", 0)
		old := f.Put("k", "2", 0)
		time.Sleep(15 * time.Second)
		young := f.Put("k", "3", 0)
		for _, want := range []int64{-1, old, young} {
			if got := f.Info().Compacted; got != want {
				t.Fatalf("the keyspace is compacted at %d, want %d", got, want)
			}
			time.Sleep(13 * time.Second)
		}
	})
}

func TestAKeyspaceShortensItsHistoryBeforeItsQuota(t *testing.T) {
	const quota, value = 1 << 20, 2000
	for _, livePercent := range []int{0, 94} {
		t.Run(fmt.Sprintf("%d%% live", livePercent), func(t *testing.T) {
			testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
				f.SetLimits(&pb.KeyspaceLimits{QuotaBytes: new(int64(quota))})
				f.Put("live", strings.Repeat("v", quota/100*livePercent), 0)
				room := int64((quota - quota/100*livePercent) / (value + 100)) // in revisions
				for i := range 3 * room {
					revision := f.Put("busy", strings.Repeat("v", value), 0)
					time.Sleep(20 * time.Millisecond)
					if i%5 != 0 {
						continue
					}
					info := f.Info()
					if kept := revision - info.Compacted; info.Compacted > 0 && i > room && kept < room/4 {
						t.Fatalf("put %d: only %d revisions are kept, although %d fit", i, kept, room)
					} else if info.Compacted > 0 && livePercent == 0 && i < room*8/10 {
						t.Fatalf("put %d: the history is compacted at %d bytes", i, info.Bytes)
					}
				}
			})
		})
	}
}

func TestAGetNeverReturnsAnOlderValueForALostVersion(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		tables := rows.Tables{Prefix: base.UserKey(f.Info().Prefix)}
		getWithout := func(key string, revision int64) (*etcdpb.RangeResponse, error) {
			_, err := f.Router.Do(f.Ctx, wire.Op{Code: wire.OpDelete, Key: tables.VersionKey([]byte(key), rows.Position{Rev: revision})})
			f.Must(err)
			newTerm(f)
			return f.Range(testKeyspace, &etcdpb.RangeRequest{Key: []byte(key)})
		}
		f.Put("deleted", "old", 0)
		f.Put("replaced", "old", 0)
		if resp, err := getWithout("deleted", f.Delete("deleted", "")); err != nil || len(resp.Kvs) > 0 {
			t.Errorf("without the tombstone: got %v, %v, want no key", resp, err)
		}
		if resp, err := getWithout("replaced", f.Put("replaced", "new", 0)); !rows.IsDamage(err) {
			t.Errorf("without the newest value: got %v, %v, want DataLoss", resp, err)
		}
	})
}

func TestOnlyAShortListOfOverwrittenKeysIsCached(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		value := strings.Repeat("v", 1000)
		for range 4 {
			f.PutMany(1100, func(i int) string { return fmt.Sprintf("a%04d", i) }, value)
		}
		f.PutMany(5000, func(i int) string { return fmt.Sprint("b", i) }, value) // displaces the cached versions
		rowsForList := func(from, to int) int {
			before := f.RowsRead(rows.TableVersions)
			resp, err := f.Range(testKeyspace, &etcdpb.RangeRequest{Key: fmt.Appendf(nil, "a%04d", from), RangeEnd: fmt.Appendf(nil, "a%04d", to)})
			if f.Must(err); len(resp.Kvs) != to-from || string(resp.Kvs[to-from-1].Value) != value {
				t.Fatalf("a list has %d of %d keys, or a wrong value", len(resp.Kvs), to-from)
			}
			return f.RowsRead(rows.TableVersions) - before
		}
		if first, second := rowsForList(0, 100), rowsForList(0, 100); second >= first {
			t.Errorf("a short list has read %d version rows, and then %d", first, second)
		}
		if first, second := rowsForList(100, 1100), rowsForList(100, 1100); second != first {
			t.Errorf("a long list has read %d version rows, and then %d", first, second)
		}
	})
}
