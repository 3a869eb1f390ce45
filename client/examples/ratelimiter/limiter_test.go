package main

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
)

func TestLimiter(t *testing.T) {
	t.Run("the program runs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			dial := client.WithDialOptions(grpc.WithContextDialer(c.Dial))
			var out strings.Builder
			const want = "request 1: allowed\nrequest 2: allowed\nrequest 3: allowed\nrequest 4: denied\n"
			if err := run(t.Context(), c.Endpoints(), &out, dial); err != nil || out.String() != want {
				t.Fatalf("printed %q: %v", out.String(), err)
			}
		})
	})

	t.Run("the window slides, and repeated writes count once", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			db, ctx := c.Client(t), t.Context()
			for subject, lose := range map[string]func(int){"answers": c.LoseAnswers, "writes": c.LoseWrites} {
				l := NewLimiter(db, "window/", 2, time.Minute)
				for _, step := range []struct {
					second int64
					want   bool
				}{{0, true}, {30, true}, {59, false}, {60, true}, {89, false}, {90, true}} {
					l.now = func() time.Time { return time.Unix(step.second, 0) }
					lose(1)
					if got, err := l.Allow(ctx, subject); err != nil || got != step.want {
						t.Fatalf("lost %s, second %d: allowed: %t, %v", subject, step.second, got, err)
					}
				}
			}
		})
	})

	t.Run("callers share the limit exactly over a split", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			db, ctx := c.Client(t), t.Context()
			l := NewLimiter(db, "shared/", 25, time.Hour)
			c.LoseAnswers(5)
			c.LoseWrites(5)
			var allowed atomic.Int32
			var callers sync.WaitGroup
			for range 4 {
				callers.Go(func() {
					for range 10 {
						if ok, err := l.Allow(ctx, "ada"); err != nil {
							t.Error(err)
						} else if ok {
							allowed.Add(1)
						}
					}
				})
			}
			c.Split(t, []byte("shared/"))
			callers.Wait()
			if n := allowed.Load(); n != 25 {
				t.Errorf("%d of 40 requests were allowed, want 25", n)
			}
		})
	})
}
