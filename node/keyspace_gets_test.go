package node

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

// Concurrent gets read their rows together. A get at a given revision reads alone, and is the reference.
func TestConcurrentGetsReturnTheStateAtTheirRevision(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const clients, rounds, keys = 36, 8, 12
		ps, ctx := startSplitEtcd(t, 3, nil), testContext(t)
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

// A round of gets may read from the local replica, which here often lacks the revision that the leader has just reported.
func TestGetsReadNothingFromAReplicaThatIsBehind(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		ctx, keys := testContext(t), []string{"a", "b", "c", "d"}
		putAll := func() { sequencer.putMany(len(keys), func(i int) string { return keys[i] }, "v", 0) }
		putAll()
		clusterOf(t).Net.ChangeLink(sequencer.Host, others[0].Host, func(l *memnet.Link) { l.Latency = 20 * time.Millisecond })
		var readers sync.WaitGroup
		until := time.Now().Add(500 * time.Millisecond)
		for _, key := range keys {
			readers.Go(func() {
				for time.Now().Before(until) {
					resp, err := others[0].Range(ctx, &etcdpb.RangeRequest{Key: []byte(key)})
					if err != nil || len(resp.Kvs) != 1 || resp.Kvs[0].ModRevision != resp.Header.Revision {
						t.Errorf("every revision writes %q, but a get returns %v, %v", key, resp, err)
						return
					}
				}
			})
		}
		for time.Now().Before(until) {
			putAll()
			time.Sleep(7 * time.Millisecond)
		}
		readers.Wait()
	})
}
