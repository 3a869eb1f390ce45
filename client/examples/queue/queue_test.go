package main

import (
	"errors"
	"fmt"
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

func TestQueue(t *testing.T) {
	t.Run("the program runs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			dial := client.WithDialOptions(grpc.WithContextDialer(c.Dial))
			var out strings.Builder
			const want = "working on: resize a.png\nworking on: resize b.png\nworking on: send mail\n"
			if err := run(t.Context(), c.Endpoints(), &out, dial); err != nil || out.String() != want {
				t.Fatalf("printed %q: %v", out.String(), err)
			}
		})
	})

	t.Run("lost messages neither lose nor double a job", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			db, ctx := c.Client(t), t.Context()
			q := NewQueue(db, "lost/", time.Hour)
			for _, lose := range []func(int){c.LoseAnswers, c.LoseWrites} {
				lose(1)
				check(t, q.Enqueue(ctx, []byte("job")))
				lose(1)
				job, err := q.Claim(ctx)
				check(t, err)
				lose(1)
				check(t, q.Ack(ctx, job))
				for row, err := range q.rows.Scan(ctx) {
					t.Fatalf("%s is left: %v", row.Key, err)
				}
			}
		})
	})

	t.Run("a job comes again after its lease", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			db, ctx := clienttest.Start(t).Client(t), t.Context()
			q := NewQueue(db, "lease/", time.Hour)
			check(t, q.Enqueue(ctx, []byte("job")))
			first, err := q.Claim(ctx)
			check(t, err)
			if _, err := q.Claim(ctx); !errors.Is(err, ErrEmpty) {
				t.Fatalf("within the lease: %v", err)
			}
			q.now = func() time.Time { return time.Now().Add(2 * time.Hour) }
			second, err := q.Claim(ctx)
			check(t, err)
			if err := q.Ack(ctx, first); !errors.Is(err, ErrLeaseLost) {
				t.Fatalf("the late worker: %v", err)
			}
			check(t, q.Ack(ctx, second))
		})
	})

	t.Run("workers share the jobs over a split and a crash", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			db, ctx := c.Client(t), t.Context()
			q := NewQueue(db, "shared/", time.Hour)
			var deliveries [40]atomic.Int32
			var middle []byte
			for i := range deliveries {
				if i == len(deliveries)/2 {
					middle = fmt.Appendf(nil, "shared/%016x", time.Now().UnixNano())
				}
				check(t, q.Enqueue(ctx, []byte{byte(i)}))
			}
			c.Split(t, middle)
			c.LoseAnswers(5)
			var workers sync.WaitGroup
			for range 4 {
				workers.Go(func() {
					for {
						job, err := q.Claim(ctx)
						if err == nil {
							deliveries[job.Body[0]].Add(1)
							err = q.Ack(ctx, job)
						}
						if err != nil {
							if !errors.Is(err, ErrEmpty) {
								t.Error(err)
							}
							return
						}
					}
				})
			}
			c.Leader(t, middle).Crash(t)
			workers.Wait()
			for i := range deliveries {
				if n := deliveries[i].Load(); n != 1 {
					t.Errorf("job %d was delivered %d times", i, n)
				}
			}
		})
	})
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
