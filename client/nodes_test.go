package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func splitAt(keys ...string) clienttest.Option {
	splits := make([][]byte, len(keys))
	for i, k := range keys {
		splits[i] = []byte(k)
	}
	return clienttest.WithSplits(splits...)
}

// TestClusterLosesANodeUnderLoad writes through three real nodes while one of them stops, and checks that what was
// acknowledged is there and that nothing fails but, possibly, with an unknown outcome.
func TestClusterLosesANodeUnderLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
		defer cancel()
		c := clienttest.Start(t, splitAt("d", "h", "m", "q"))
		all := c.Client(t).All()

		const clients, each = 8, 120
		half := make(chan struct{}, clients)
		var mu sync.Mutex
		acked := map[string]string{}
		unknown := 0
		var wg sync.WaitGroup
		for g := range clients {
			wg.Go(func() {
				for i := range each {
					if i == each/3 {
						half <- struct{}{}
					}
					k, v := fmt.Sprintf("%c-%d-%d", 'a'+(i*7+g)%26, g, i), fmt.Sprint(g, ".", i)
					_, err := all.Put(ctx, []byte(k), []byte(v))
					mu.Lock()
					switch {
					case err == nil:
						acked[k] = v
					case errors.Is(err, client.ErrAmbiguous):
						unknown++
					default:
						t.Errorf("put %s: %v", k, err)
					}
					mu.Unlock()
				}
			})
		}
		for range clients {
			<-half
		}
		c.Nodes()[0].Stop(t)
		wg.Wait()
		t.Logf("%d writes acknowledged, %d of unknown outcome", len(acked), unknown)

		found := map[string]string{}
		for row, err := range all.Scan(ctx, client.Prefetch()) {
			if err != nil {
				t.Fatal(err)
			}
			found[string(row.Key)] = string(row.Value)
		}
		for k, v := range acked {
			if found[k] != v {
				t.Errorf("%s is %q, acknowledged as %q", k, found[k], v)
			}
		}
		if len(found) > len(acked)+unknown {
			t.Errorf("%d rows, %d acknowledged and %d unknown", len(found), len(acked), unknown)
		}
		wide := client.NewBatch().Put([]byte("a"), nil).Put([]byte("z"), nil)
		if _, err := all.Batch(ctx, wide); err != nil {
			t.Errorf("batch over two shards: %v", err)
		}
		if err := all.DeleteAll(ctx); err != nil {
			t.Error(err)
		}
		for row, err := range all.Scan(ctx) {
			t.Errorf("after DeleteAll: %s, %v", row.Key, err)
		}
	})
}
