package figures

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/transport"
)

// Snapshots of all shards of three processes, as often as the shards allow, while 64 clients put 1 KiB values as fast as they
// can. "writes held" is the longest time for which any node held its leaders, by that node's clock, also in tries
// that were given up.
func TestFiguresOfSnapshots(t *testing.T) {
	begin(t)
	if !fullSize() {
		measureSnapshots(t, 8, 200*time.Millisecond)
		return
	}
	t.Run("100 shards", func(t *testing.T) {
		if p99 := measureSnapshots(t, 100, 40*time.Second); p99 > 30*time.Millisecond {
			t.Errorf("writes are held for %s at the 99th percentile, want at most 30ms", p99)
		}
	})
	t.Run("1000 shards", func(t *testing.T) { measureSnapshots(t, 1000, 25*time.Second) })
}

func measureSnapshots(t *testing.T, shards int, length time.Duration) (heldP99 time.Duration) {
	c := newCluster(t, 3)
	c.StartAll()
	var splits [][]byte
	for i := 1; i < shards; i++ {
		splits = append(splits, fmt.Appendf(nil, "%04d", i))
	}
	c.Init(splits)
	c.WaitHealthy()
	cc, err := grpc.NewClient(c.Addrs()[0], transport.DialOptions()...)
	if err != nil {
		t.Fatal(err)
	}
	defer cc.Close()
	views, all := sharddv1.NewViewServiceClient(cc), c.DB().All()

	var mu sync.Mutex
	times := make(map[string][]time.Duration)
	note := func(what string, d time.Duration) {
		mu.Lock()
		defer mu.Unlock()
		times[what] = append(times[what], d)
	}
	// loaded calls f again and again for some time, while the clients write.
	loaded := func(what string, length time.Duration, f func(ctx context.Context)) {
		ctx, cancel := context.WithTimeout(t.Context(), length)
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		for range sized(4, 64) {
			wg.Go(func() {
				random, value := rand.NewChaCha8([32]byte{byte(rand.Int())}), make([]byte, 1<<10)
				for first := true; first || ctx.Err() == nil; first = false {
					_, _ = random.Read(value)
					began := time.Now()
					if _, err := all.Put(t.Context(), fmt.Appendf(nil, "%04d/%d", rand.N(shards), rand.N(100_000/shards)), value); err != nil {
						t.Error(err)
						return
					}
					note(what, time.Since(began))
				}
			})
		}
		for first := true; first || ctx.Err() == nil; first = false {
			f(ctx)
		}
		mu.Lock()
		defer mu.Unlock()
		t.Logf("%s: %.0f a second", what, float64(len(times[what]))/length.Seconds())
	}
	loaded("puts, alone", min(4*time.Second, length), func(ctx context.Context) { <-ctx.Done() })
	tries := 0
	loaded("puts, with snapshots", length, func(context.Context) {
		v, err := views.OpenView(t.Context(), &sharddv1.OpenViewRequest{})
		if err == nil {
			_, err = views.CloseView(t.Context(), &sharddv1.CloseViewRequest{ViewId: v.ViewId})
		}
		if err != nil || int(v.Shards) != shards {
			t.Fatalf("%v, %v", v, err)
		}
		tries += int(v.Tries)
		note("writes held", time.Duration(v.HeldUs)*time.Microsecond)
		for phase, us := range v.PhaseUs {
			note(phase, time.Duration(us)*time.Microsecond)
		}
	})
	t.Logf("%d snapshots in %d holds; survey includes the wait for the shards' rest", len(times["writes held"]), tries)
	for _, what := range []string{"writes held", "survey", "hold", "pin", "release", "publish", "puts, alone", "puts, with snapshots"} {
		ms := func(q float64) float64 { return workload.Quantile(times[what], q).Seconds() * 1000 }
		t.Logf("%-20s  p50 %7.1f  p90 %7.1f  p99 %7.1f  max %7.1f ms", what, ms(0.5), ms(0.9), ms(0.99), ms(1))
	}
	return workload.Quantile(times["writes held"], 0.99)
}
