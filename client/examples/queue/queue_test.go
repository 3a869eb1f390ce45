package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/client/examples/queue/jobs"
)

func TestQueue(t *testing.T) {
	t.Run("the program runs", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			dial := client.WithDialOptions(grpc.WithContextDialer(c.Dial))
			var out strings.Builder
			const want = "working on: resize a.png\nworking on: send mail\n"
			if err := run(t.Context(), c.Endpoints(), &out, dial); err != nil || out.String() != want {
				t.Fatalf("printed %q: %v", out.String(), err)
			}
		})
	})

	t.Run("a job that keeps failing is put aside", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			db, ctx := clienttest.Start(t, clienttest.WithNodes(1)).Client(t), t.Context()
			q, order := jobs.New(db, "q/"), ""
			for _, id := range []string{"x", "y", "x", "z"} {
				check(t, q.Enqueue(ctx, jobs.Job{ID: id}))
			}
			drain(t, q, func(_ *client.Txn, job jobs.Job) error {
				if order += job.ID; job.ID == "x" || job.ID == "y" && job.Failures == 0 {
					return errors.ErrUnsupported
				}
				return nil
			})
			if left := keysOf(t, db); order != "xyzxyx" || left != "q/failed/x" {
				t.Errorf("the jobs ran in the order %s, and have left %q", order, left)
			}
		})
	})

	t.Run("a running job delays only its cancellation", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			db, ctx := clienttest.Start(t, clienttest.WithNodes(1)).Client(t, client.WithTimeout(time.Minute)), t.Context()
			q := jobs.New(db, "q/")
			for result, want := range map[error]error{nil: client.ErrNotFound, errors.ErrUnsupported: nil} {
				check(t, q.Enqueue(ctx, jobs.Job{ID: "slow"}))
				var worker sync.WaitGroup
				worker.Go(func() {
					if err := q.Work(ctx, func(*client.Txn, jobs.Job) error { time.Sleep(8 * time.Second); return result }); err != nil {
						t.Error(err)
					}
				})
				time.Sleep(time.Second)
				began := time.Now()
				check(t, q.Enqueue(ctx, jobs.Job{ID: "quick"}))
				check(t, q.Work(ctx, func(*client.Txn, jobs.Job) error { return nil }))
				if took := time.Since(began); took > time.Second {
					t.Errorf("another job took %s", took)
				}
				if err := q.Cancel(ctx, "slow"); !errors.Is(err, want) || time.Since(began) < 6*time.Second || keysOf(t, db) != "" {
					t.Errorf("cancel: %v after %s, want %v; left: %q", err, time.Since(began), want, keysOf(t, db))
				}
				worker.Wait()
			}
		})
	})

	t.Run("each job commits once over lost messages, a split, a crash and a dead consumer", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := clienttest.Start(t)
			db, ctx := c.Client(t, client.WithTimeout(time.Minute)), t.Context()
			q := jobs.New(db, "q/")
			const total = 40
			for i := range total {
				check(t, q.Enqueue(ctx, jobs.Job{ID: strconv.Itoa(i)}))
			}
			dead := c.Client(t)
			err := jobs.New(dead, "q/").Work(context.Background(), func(*client.Txn, jobs.Job) error { return dead.Close() })
			if !errors.Is(err, client.ErrClosed) {
				t.Fatal(err)
			}
			count := func(tx *client.Txn, job jobs.Job) error {
				time.Sleep(300 * time.Millisecond)
				return tx.Add([]byte("done/"+job.ID), 1)
			}
			var workers sync.WaitGroup
			for range 4 {
				workers.Go(func() { drain(t, q, count) })
			}
			c.LoseAnswers(5)
			middle, err := db.All().Get(ctx, []byte("q/id/20"))
			check(t, err)
			c.Split(t, middle.Bytes)
			time.Sleep(time.Second)
			c.Leader(t, middle.Bytes).Crash(t)
			workers.Wait()
			time.Sleep(6 * time.Second)
			drain(t, q, count)
			for i := range total {
				if v, err := db.All().Get(ctx, fmt.Append(nil, "done/", i)); string(v.Bytes) != "1" {
					t.Errorf("job %d has committed %q times: %v", i, v.Bytes, err)
				}
			}
			if left := keysOf(t, db); left != "" {
				t.Errorf("left: %s", left)
			}
		})
	})
}

func drain(t *testing.T, q *jobs.Queue, handle func(*client.Txn, jobs.Job) error) {
	var err error
	for err == nil {
		err = q.Work(t.Context(), handle)
	}
	if !errors.Is(err, client.ErrNotFound) {
		t.Error(err)
	}
}

func keysOf(t *testing.T, db *client.DB) string {
	var keys []string
	for row, err := range db.Prefix([]byte("q/")).Scan(t.Context()) {
		check(t, err)
		keys = append(keys, string(row.Key))
	}
	return strings.Join(keys, " ")
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
