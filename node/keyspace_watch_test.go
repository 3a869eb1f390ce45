package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/test/memnet"
)

func TestAWatcherThatDoesNotReadLosesNothingAndDelaysNobody(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const puts = 40 // of 200 KB, which is more than the node keeps in memory
		p := startSplitEtcd(t, 1, func(c *Config) { c.Settings.MemoryBytes = 512 << 20 })[0]
		create := &etcdpb.WatchCreateRequest{Key: []byte("k"), PrevKv: true}
		slow, quick := p.openWatch(testContext(t), create), p.openWatch(testContext(t), create)
		value := func(i int) string { return fmt.Sprint(i, strings.Repeat("v", 200_000)) }
		for i := range puts {
			p.mustPut("k", value(i), 0)
			if resp, err := quick.Recv(); err != nil || len(resp.Events) != 1 {
				t.Fatalf("put %d: the other watch has got %d events: %v", i, len(resp.GetEvents()), err)
			}
		}
		for i := 0; i < puts; {
			resp, err := slow.Recv()
			if err != nil {
				t.Fatal(err)
			}
			for _, e := range resp.Events {
				if string(e.Kv.Value) != value(i) || i > 0 && string(e.PrevKv.GetValue()) != value(i-1) {
					t.Fatalf("event %d has %.8q after %.8q", i, e.Kv.Value, e.PrevKv.GetValue())
				}
				i++
			}
		}
	})
}

func TestProgressFollowsTheEventsThatItCovers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const keys = 1500 // more than one response holds
		sequencer, others := sequencerOf(startSplitEtcd(t, 3, nil))
		sequencer.putMany(keys, func(i int) string { return fmt.Sprint("k", i) }, strings.Repeat("v", 1000), 0)
		last := sequencer.mustPut("other", "", 0)
		watch := others[0].openWatch(testContext(t), &etcdpb.WatchCreateRequest{
			Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 1, ProgressNotify: true,
		})
		if err := watch.Send(&etcdpb.WatchRequest{RequestUnion: &etcdpb.WatchRequest_ProgressRequest{}}); err != nil {
			t.Fatal(err)
		}
		for events := 0; ; {
			resp, err := watch.Recv()
			if err != nil {
				t.Fatal(err)
			}
			if events += len(resp.Events); len(resp.Events) == 0 {
				if events != keys || resp.Header.Revision != last || resp.WatchId != -1 {
					t.Fatalf("after %d events comes %v", events, resp)
				}
				break
			}
		}
		last = sequencer.mustPut("other", "", 0)
		if resp, err := watch.Recv(); err != nil || resp.WatchId != 0 || resp.Header.Revision != last {
			t.Errorf("the periodic notification of revision %d is %v, %v", last, resp, err)
		}
	})
}

func TestANodeThatIsCutOffEndsItsWatches(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, ctx := startSplitEtcd(t, 3, nil), testContext(t)
		create := &etcdpb.WatchCreateRequest{Key: []byte("k")}
		strict := ps[0].openWatch(metadata.AppendToOutgoingContext(ctx, etcdpb.RequireLeaderKey, etcdpb.RequireLeaderValue), create)
		plain := ps[0].openWatch(ctx, create)
		for _, other := range ps[1:] {
			clusterOf(t).Net.ChangeLink(ps[0].Host, other.Host, func(l *memnet.Link) { l.Cut = true })
			clusterOf(t).Net.ChangeLink(other.Host, ps[0].Host, func(l *memnet.Link) { l.Cut = true })
		}
		began := time.Now()
		if _, err := strict.Recv(); !errors.Is(err, etcdpb.ErrNoLeader) || time.Since(began) > 20*time.Second {
			t.Errorf("the watch that requires a leader ends after %s with %v", time.Since(began), err)
		}
		if _, err := plain.Recv(); status.Code(err) != codes.Unavailable || errors.Is(err, etcdpb.ErrNoLeader) {
			t.Errorf("the other watch ends with %v", err)
		}
	})
}
