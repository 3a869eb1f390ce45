package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"sync/atomic"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/shardd/shardd/client"
)

// Full scans run in a process of their own, so that their garbage and their goroutines do not delay the measuring client.

// scannerCommand is the process that scans. For each line of its input, it prints how many bytes it has read so far.
func scannerCommand() *cobra.Command {
	var n int
	c := &cobra.Command{Use: "scanner ENDPOINT...", Hidden: true, RunE: func(cmd *cobra.Command, endpoints []string) error {
		ctx, stop := context.WithCancel(cmd.Context())
		defer stop()
		db, err := client.Open(ctx, endpoints)
		if err != nil {
			return err
		}
		defer db.Close()
		var bytes atomic.Int64
		var scans errgroup.Group
		for range n {
			scans.Go(func() error { return scanAll(ctx, db, &bytes) })
		}
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			fmt.Println(bytes.Load())
		}
		stop()
		return scans.Wait()
	}}
	c.Flags().IntVar(&n, "scans", 1, "number of concurrent full scans")
	return c
}

// scanAll scans all rows again and again, until that fails or ctx ends.
func scanAll(ctx context.Context, db *client.DB, bytes *atomic.Int64) error {
	for ctx.Err() == nil {
		for row, err := range db.All().Scan(ctx) {
			if err != nil && ctx.Err() == nil {
				return err
			}
			bytes.Add(int64(len(row.Key) + len(row.Value)))
		}
	}
	return nil
}

// startScans starts n scans in a new process. read returns the bytes so far, and stop returns the first error of any scan.
func startScans(ctx context.Context, n int, endpoints []string) (read func() int64, stop func() error, err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, nil, err
	}
	cmd := exec.CommandContext(ctx, self, append([]string{"background", "scanner", "--scans", strconv.Itoa(n)}, endpoints...)...)
	cmd.Stderr = os.Stderr
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return nil, nil, err
	}
	var failure error
	read = func() (bytes int64) {
		_, asked := fmt.Fprintln(in)
		_, answered := fmt.Fscanln(out, &bytes)
		failure = errors.Join(failure, asked, answered)
		return bytes
	}
	return read, func() error { return errors.Join(failure, in.Close(), cmd.Wait()) }, cmd.Start()
}
