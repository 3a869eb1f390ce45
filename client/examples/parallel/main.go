// Command parallel reads one state of a prefix with eight processes (docs/howto/scan.md). It sums the values, which are numbers.
//
//	go run ./client/examples/parallel -endpoints 127.0.0.1:7400 -prefix accounts/
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
)

const workers = 8

// task is what a worker reads from its standard input. It could as well run on another machine.
type task struct {
	Endpoints  []string
	Version    uint64
	Start, End []byte
}

// result is what a worker prints.
type result struct{ Rows, Sum int64 }

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:7400", "addresses of nodes, separated by commas")
	prefix := flag.String("prefix", "", "the keys to read")
	isWorker := flag.Bool("worker", false, "read one part, as the task on standard input says")
	flag.Parse()
	ctx := context.Background()
	if *isWorker {
		if err := work(ctx); err != nil {
			log.Fatal(err)
		}
		return
	}
	results, err := coordinate(ctx, strings.Split(*endpoints, ","), *prefix)
	if err != nil {
		log.Fatal(err)
	}
	var total result
	for _, r := range results {
		total.Rows += r.Rows
		total.Sum += r.Sum
	}
	fmt.Printf("%d processes have read %d rows, whose sum is %d\n", len(results), total.Rows, total.Sum)
}

// coordinate fixes a state, and has each part of it read by a process.
func coordinate(ctx context.Context, endpoints []string, prefix string) ([]result, error) {
	db, err := client.Open(ctx, endpoints)
	if err != nil {
		return nil, err
	}
	defer db.Close()
	keys := db.Prefix([]byte(prefix))
	parts, err := keys.Divide(ctx, workers)
	if err != nil {
		return nil, err
	}
	tx, err := keys.Begin(ctx)
	if err != nil {
		return nil, err
	}
	defer tx.Rollback() // the nodes keep the state until then

	results := make([]result, len(parts))
	group, ctx := errgroup.WithContext(ctx)
	for i, part := range parts {
		start, end := part.Bounds()
		group.Go(func() error { return runWorker(ctx, task{endpoints, tx.ReadVersion(), start, end}, &results[i]) })
	}
	return results, group.Wait()
}

// runWorker starts this program again, and waits for its result.
func runWorker(ctx context.Context, t task, into *result) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	input, err := json.Marshal(t)
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, program, "-worker")
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), os.Stderr
	output, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("read from %q: %w", t.Start, err)
	}
	return json.Unmarshal(output, into)
}

// work reads one part at the version of the coordinator.
func work(ctx context.Context) error {
	var t task
	if err := json.NewDecoder(os.Stdin).Decode(&t); err != nil {
		return err
	}
	db, err := client.Open(ctx, t.Endpoints)
	if err != nil {
		return err
	}
	defer db.Close()
	part, err := db.Range(t.Start, t.End)
	if err != nil {
		return err
	}
	tx, err := part.BeginAt(ctx, t.Version)
	if err != nil {
		return err
	}
	defer tx.Rollback()

	var r result
	for row, err := range tx.Scan(part) {
		if err != nil {
			return err
		}
		n, err := strconv.ParseInt(string(row.Value), 10, 64)
		if err != nil {
			return fmt.Errorf("the value of %q: %w", row.Key, err)
		}
		r.Rows++
		r.Sum += n
	}
	return json.NewEncoder(os.Stdout).Encode(r)
}
