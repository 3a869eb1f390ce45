package node

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/api/etcdserverpb"
)

// Concurrent gets read their rows together. A get at a given revision reads alone, and is the reference.
func TestConcurrentGetsReturnTheStateAtTheirRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const clients, rounds, keys = 36, 8, 12
		ps, ctx := startEtcd(t, 3, nil), testContext(t)
		key := func(i int) []byte { return fmt.Appendf(nil, "key%d", i%keys) }
		step := func(client, round int) error {
			p, k := ps[client%3], key(client+round)
			var written int64
			if n := client + 5*round; n%7 == 0 {
				resp, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: k})
				if written = resp.GetHeader().GetRevision(); err != nil {
					return err
				}
			} else if n%2 == 0 {
				value := strings.Repeat(fmt.Sprint(n), 1+n%3*10_000) // two of three are too large to be read together
				resp, err := p.Put(ctx, &etcdpb.PutRequest{Key: k, Value: []byte(value)})
				if written = resp.GetHeader().GetRevision(); err != nil {
					return err
				}
			}
			got, err := ps[round%3].Range(ctx, &etcdpb.RangeRequest{Key: k})
			if err != nil {
				return err
			}
			rev := got.Header.Revision
			want, err := p.Range(ctx, &etcdpb.RangeRequest{Key: k, Revision: rev})
			if err != nil {
				return err
			}
			if got.Header, want.Header = nil, nil; rev < written || !proto.Equal(got, want) {
				return fmt.Errorf("after revision %d, a get at revision %d returns %.100v, want %.100v", written, rev, got.String(), want.String())
			}
			return nil
		}
		var wg sync.WaitGroup
		for client := range clients {
			wg.Go(func() {
				for round := range rounds {
					if err := step(client, round); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
	})
}

func TestInterleavedListsCountTheRestPastDeletedKeys(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const keys, deleted = 100, 30
		p, ctx := startEtcd(t, 1, nil)[0], testContext(t)
		name := func(i int) string { return fmt.Sprintf("k%03d", i) }
		p.putMany(keys, name, "listed", 0)
		if _, err := p.DeleteRange(ctx, &etcdpb.DeleteRangeRequest{Key: []byte(name(20)), RangeEnd: []byte(name(20 + deleted))}); err != nil {
			t.Fatal(err)
		}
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
				resp, err := p.Range(ctx, &etcdpb.RangeRequest{Key: []byte(l.start(l.seen)), RangeEnd: allKeys, Limit: int64(l.page)})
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
