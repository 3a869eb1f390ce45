package node

import (
	"context"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/shard/changelog"
)

func TestAFirstPageKeepsItsStateWhileItWaitsInTheQueue(t *testing.T) {
	const wait = 2 * changelog.Window
	inVirtualTime(t, func(t *testing.T) {
		p := startSettled(t, 1, 3)[0]
		c := unaryCaller{t, nil, p.kv(), p.kv()}
		for _, limit := range []uint32{1, 3} { // within one shard, and over two
			c.writeState("1")
			until := time.Now().Add(wait)
			for i := range 1000 { // they occupy all workers of both classes
				p.n.requests.Scans().Submit(scanqueue.Page{
					Caller: scanqueue.Caller{Owner: 1}, Wide: i%2 == 0, Again: true,
					Read: func(int) scanqueue.Result {
						time.Sleep(time.Until(until))
						return scanqueue.Result{}
					},
				})
			}
			time.AfterFunc(time.Second, func() { c.writeState("2") })
			ctx, cancel := context.WithTimeout(t.Context(), 2*wait)
			defer cancel()
			first, err := c.reader.Scan(ctx, &pb.ScanRequest{Start: []byte("k001/"), Limit: limit})
			testutil.Must(t, err)
			if time.Now().Before(until) {
				t.Fatal("the page has not waited")
			}
			time.Sleep(wait)
			rest := c.page(&pb.ScanRequest{Start: first.Next, Read: &pb.ReadOptions{StateToken: first.StateToken}})
			if got := valuesIn(first.Rows) + valuesIn(rest.Rows); got != "1111" {
				t.Errorf("with pages of %d rows, the values are %s", limit, got)
			}
		}
	})
}
