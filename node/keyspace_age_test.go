package node

import (
	"context"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

func TestTheHistoryAgeHoldsWhateverTheClocksDo(t *testing.T) {
	const age, month = 20 * time.Second, 30 * 24 * time.Hour
	for _, c := range []struct {
		name    string
		nodes   int
		offset  time.Duration // of the sequencer's clock, from the 10th second on
		lasts   bool          // otherwise the clock is right again after three seconds
		restart bool          // the sequencer's node stops for a moment every 15 seconds
	}{
		{name: "ahead for a moment", nodes: 1, offset: month},
		{name: "behind for a moment", nodes: 1, offset: -month},
		{name: "ahead from then on", nodes: 1, offset: month, lasts: true},
		{name: "behind from then on", nodes: 1, offset: -month, lasts: true},
		{name: "terms that are shorter than the age", nodes: 1, offset: month, lasts: true, restart: true},
		{name: "one node of three is behind", nodes: 3, offset: -month, lasts: true, restart: true},
	} {
		runInVirtualTime(t, c.name, func(t *testing.T) {
			ps := startEtcd(t, c.nodes, nil)
			p := ps[0]
			p.setKeyspaceLimits(&pb.KeyspaceLimits{HistoryAgeMs: new(age.Milliseconds())})
			wrong, _ := sequencerOf(ps)
			limit := age + 5*time.Second
			if c.restart {
				limit = 3 * age // the time between two terms does not count
			}
			sent, done := map[int64]time.Time{}, map[int64]time.Time{}
			for second := range 80 {
				switch {
				case second == 10:
					wrong.Clock.SetOffset(c.offset)
				case second == 13 && !c.lasts:
					wrong.Clock.SetOffset(0)
				case second%15 == 14 && c.restart:
					sequencer, _ := sequencerOf(ps)
					if err := sequencer.term(); err != nil {
						t.Fatal(err)
					}
					sequencer.start()
				}
				eventually(t, "put", func(ctx context.Context) error {
					began := time.Now()
					resp, err := p.Put(ctx, &etcdpb.PutRequest{Key: []byte("k")})
					if err == nil {
						sent[resp.Header.Revision], done[resp.Header.Revision] = began, time.Now()
					}
					return err
				})
				time.Sleep(time.Second)
				compacted := p.keyspaceInfo().Compacted
				for revision := range sent {
					if revision <= compacted && time.Since(sent[revision]) < age || revision > compacted && time.Since(done[revision]) > limit {
						t.Fatalf("second %d: revision %d is %s old, and the keyspace is compacted at %d", second, revision,
							time.Since(sent[revision]), compacted)
					}
				}
			}
		})
	}
}
