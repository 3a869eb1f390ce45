package transfer

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/node"
)

func TestImportsHaveLowPriorityUnlessTheFlagSaysNormal(t *testing.T) {
	for _, c := range []*cobra.Command{newImport(nil), newImportEtcd(nil)} {
		flag := c.Flags().Lookup("priority").Value
		if flag.String() != "low" {
			t.Errorf("%s: the default is %s", c.Name(), flag)
		}
		if err := c.ParseFlags([]string{"--priority", "normal"}); err != nil || flag.String() != "normal" {
			t.Errorf("%s: --priority normal gives %s, %v", c.Name(), flag, err)
		}
		if err := c.ParseFlags([]string{"--priority", "high"}); err == nil || !strings.Contains(err.Error(), "want low or normal") {
			t.Errorf("%s: --priority high: %v", c.Name(), err)
		}
	}
}

func TestAnImportOutlastsOverloadWhileItMakesProgress(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		const timeout = 300 * time.Millisecond
		const slow = 40 * time.Millisecond // delays the puts for most of the time, so no trial takes that for a baseline
		c := clienttest.Start(t, clienttest.WithSplits([]byte("m")), clienttest.WithNodeConfig(func(_ int, cfg *node.Config) {
			cfg.Settings.NoBalance = true // a new leader would measure the base latency again
		}))
		db, low := c.Client(t), client.LowPriority(t.Context())
		put := func(ctx context.Context, key string) {
			if _, err := db.All().Put(ctx, []byte(key), nil); err != nil && ctx.Err() == nil {
				t.Error(err)
			}
		}

		// Slower links look like long queues, so low-priority writes beside delayed puts get their lowest pace.
		put(low, "a")
		put(low, "a")
		put(low, "z")
		c.SetPeerLatency(slow)
		for range 8 {
			put(low, "a")
		}
		ctx, stop := context.WithCancel(t.Context())
		var writing sync.WaitGroup
		defer writing.Wait()
		defer stop()
		writing.Go(func() {
			for ctxutil.Sleep(ctx, 20*time.Millisecond) {
				c.SetPeerLatency(0) // or the slow puts would soon count as usual
				put(ctx, "z")
				c.SetPeerLatency(slow)
				put(ctx, "z")
			}
		})
		time.Sleep(time.Second)

		value := make([]byte, batchBytes) // takes about a second at that pace
		rows := []importRow{{key: []byte("a"), value: value}, {key: []byte("b"), value: value}}
		im := &importer{ctx: ctx, db: c.Client(t, client.WithTimeout(timeout))}
		for _, p := range []priority{normalPriority, lowPriority} {
			im.flags = &importFlags{parallel: len(rows), priority: p, overwrite: true}
			began := time.Now()
			if err := im.store(rows); err != nil || (time.Since(began) > timeout) != (p == lowPriority) {
				t.Fatalf("%s priority: %v after %s", p, err, time.Since(began))
			}
		}
		im.moved = time.Now().Add(-importRetryTimeout)
		if err := im.write(low, rows[:1]); !errors.Is(err, client.ErrOverloaded) {
			t.Errorf("an import that has made no progress for %s: %v", importRetryTimeout, err)
		}
	})
}
