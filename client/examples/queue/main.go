// Queue shows a work queue on Shardd. It enqueues three jobs under examples/queue/ and processes them.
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

	q := NewQueue(db, "examples/queue/", 30*time.Second)
	for _, body := range []string{"resize a.png", "resize b.png", "send mail"} {
		if err := q.Enqueue(ctx, []byte(body)); err != nil {
			return err
		}
	}
	for {
		job, err := q.Claim(ctx)
		if errors.Is(err, ErrEmpty) {
			return nil
		}
		if err != nil {
			return err
		}
		fmt.Fprintf(out, "working on: %s\n", job.Body)
		if err := q.Ack(ctx, job); err != nil {
			return err
		}
	}
}
