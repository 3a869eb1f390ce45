package watch

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
)

func TestThePollsOfAStartNameEachShardAFewTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct{ shards, perPoll int }{{512, 1}, {512, maxStarts}, {8192, maxStarts}} {
			var all []*feed.Piece[piece]
			for i := range c.shards {
				all = append(all, &feed.Piece[piece]{Start: fmt.Sprintf("%05d", i), End: fmt.Sprintf("%05d", i+1)})
			}
			started, named := 0, 0
			poll := func(pieces []*feed.Piece[piece]) (answers []*pb.WatchPiece) {
				limit := started + c.perPoll
				for _, p := range pieces {
					a := &pb.WatchPiece{Start: []byte(p.Start), End: []byte(p.End), Outcome: later}
					if p.Value.served {
						a.Outcome = served
					} else if started < limit && p.Start == all[started].Start {
						a.Outcome, all[started].Value.served = served, true
						started++
					}
					answers = append(answers, a)
				}
				named += len(pieces)
				time.Sleep(100 * time.Microsecond)
				return answers
			}
			for b := (backlog{}); started < c.shards; {
				if few := b.narrow(all); few != nil {
					b = b.afterNarrow(poll(few))
				} else {
					b = afterFull(poll(all), events{})
				}
			}
			if named > 16*c.shards {
				t.Errorf("%+v: the polls have named each shard %d times", c, named/c.shards)
			}
		}
	})
}

func TestChangesGoBeforeTheStartOfFurtherShards(t *testing.T) {
	answers := make([]*pb.WatchPiece, narrowFrom)
	for i := range answers {
		answers[i] = &pb.WatchPiece{Outcome: later}
	}
	for _, e := range []feed.Event{{Kind: feed.Row}, {Kind: feed.Put}} {
		e.Key, e.Value, e.Version, e.Stamp = []byte("k"), make([]byte, pollBytes), 1, 1
		if b := afterFull(answers, events{parts: [][]byte{e.Append(nil)}}); (b.width > 0) != (e.Kind == feed.Row) {
			t.Errorf("after a full response of kind %d, a narrow poll has %d shards", e.Kind, b.width)
		}
	}
}
