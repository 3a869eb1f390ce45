// Queue shows a job queue on Shardd. It enqueues three jobs under examples/queue/, cancels one, and runs the others.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/examples/queue/jobs"
)

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:7400", "addresses of nodes, separated by commas")
	flag.Parse()
	if err := run(context.Background(), strings.Split(*endpoints, ","), os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "queue:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, endpoints []string, out io.Writer, opts ...client.Option) error {
	db, err := client.Open(ctx, endpoints, opts...)
	if err != nil {
		return err
	}
	defer db.Close()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	q := jobs.New(db, "examples/queue/")
	for _, job := range []jobs.Job{{ID: "a", Body: "resize a.png"}, {ID: "b", Body: "resize b.png"}, {ID: "c", Body: "send mail"}} {
		if err := q.Enqueue(ctx, job); err != nil {
			return err
		}
	}
	err = q.Cancel(ctx, "b")
	for err == nil {
		err = q.Work(ctx, func(_ *client.Txn, job jobs.Job) error {
			_, err := fmt.Fprintf(out, "working on: %s\n", job.Body)
			return err
		})
	}
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return err
}
