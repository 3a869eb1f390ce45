package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/ctxutil"
)

func jobsCommand() *cobra.Command {
	var p programs
	var work string
	var shards []int
	var records int
	c := &cobra.Command{Use: "jobs", Short: "Time to start a watch of all keys and to verify, by the number of shards", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return p.withShardd(cmd.Context(), work, func(binary, dir string) error {
				fmt.Println("| shards | seconds to start a watch, three times | seconds to verify |\n|--:|--:|--:|")
				for _, n := range shards {
					if err := timeJobs(cmd.Context(), sharddCluster{binary: binary, dir: fmt.Sprint(dir, "/", n)}, n, records); err != nil {
						return err
					}
				}
				return nil
			})
		}}
	c.Flags().IntSliceVar(&shards, "shards", []int{16, 1024, 8192}, "numbers of shards")
	c.Flags().IntVar(&records, "records", 30_000, "records of 1 KiB")
	p.sharddFlag(c)
	workFlag(c, &work)
	return c
}

func timeJobs(ctx context.Context, cluster sharddCluster, shards, records int) (err error) {
	load, err := properties(cellSpec{"a", 1}, config{Records: records, Duration: time.Second})
	if err != nil {
		return err
	}
	s, err := cluster.startLoaded(ctx, shards, load)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	var starts []float64
	for range 3 {
		began, rows := time.Now(), 0
		for ev, err := range s.shardd.All().Watch(ctx) {
			if err != nil {
				return err
			}
			if ev.Kind != client.EventRow {
				break
			}
			rows++
		}
		if rows != records {
			return fmt.Errorf("the watch began with %d rows instead of %d", rows, records)
		}
		starts = append(starts, time.Since(began).Seconds())
	}
	began := time.Now()
	job, err := s.admin.StartJob(ctx, &sharddv1.JobSpec{Kind: admin.KindVerify}, false)
	for err == nil && !admin.Ended(job) {
		ctxutil.Sleep(ctx, 50*time.Millisecond)
		job, err = s.admin.GetJob(ctx, job.JobId)
	}
	if err != nil {
		return err
	}
	if job.Error != "" {
		return fmt.Errorf("verify: %s", job.Error)
	}
	fmt.Printf("| %d | %s | %.1f |\n", shards, statOf(starts).inWords(), time.Since(began).Seconds())
	return nil
}
