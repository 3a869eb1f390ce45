package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/seeds"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-worker") {
		main()
		return
	}
	m.Run()
}

// The workers are real processes, so the cluster runs on the real clock.
func TestEightProcessesReadOneStateDuringTransfers(t *testing.T) {
	const accounts, balance = 2000, 100
	key := func(i int) []byte { return fmt.Appendf(nil, "accounts/%04d", i) }
	c := clienttest.Start(t, clienttest.WithNodes(1), clienttest.WithSplits(key(300), key(1500)))
	all, opening := c.Client(t).All(), client.NewBatch()
	for i := range accounts {
		opening.Add(key(i), balance)
	}
	testutil.Result(all.Batch(t.Context(), opening))(t)

	var transfers sync.WaitGroup
	defer transfers.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	rng := seeds.Rand(t)
	transfers.Go(func() {
		for ctxutil.Sleep(ctx, time.Millisecond) {
			amount := 1 + rng.Int64N(balance)
			transfer := client.NewBatch().Add(key(rng.IntN(accounts)), -amount).Add(key(rng.IntN(accounts)), amount)
			if _, err := all.Batch(t.Context(), transfer); err != nil {
				t.Error(err)
			}
		}
	})

	results := testutil.Result(coordinate(t.Context(), c.Endpoints(), "accounts/"))(t)
	var total result
	for _, r := range results {
		total.Rows += r.Rows
		total.Sum += r.Sum
		if share := float64(r.Rows) * workers / accounts; share < 0.8 || share > 1.2 {
			t.Errorf("the parts are uneven: %v", results)
		}
	}
	if want := (result{accounts, accounts * balance}); total != want || len(results) != workers {
		t.Errorf("%d processes have read %v, want %v", len(results), total, want)
	}
}
