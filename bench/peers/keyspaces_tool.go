package main

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/shardd/shardd/e2e/harness"
)

// etcd's own load generator, the program benchmark, runs against a new keyspace and a new etcd. The time of a run includes the start of
// the program and its preparations, because its loads report different things.

// toolLoad is one command line of etcd's benchmark.
type toolLoad struct {
	name string
	ops  int // the requests, events or watches of one run
	args string
}

func toolLoads() []toolLoad {
	const many, few = "--conns 30 --clients 300 ", "--conns 10 --clients 10 "
	return []toolLoad{
		{"put", 15_000, many + "put --key-size 8 --sequential-keys --key-space-size 20000 --total 15000 --val-size 256"},
		{"txn-put", 2500, many + "txn-put --txn-ops 16 --key-space-size 20000 --total 2500 --val-size 256"},
		{"range", 15_000, many + "range foo --total 15000"},
		{"range-serializable", 20_000, many + "range foo --consistency s --total 20000"},
		{"txn-mixed", 2000, many + "txn-mixed --key-space-size 20000 --limit 100 --total 2000 --val-size 256"},
		{"stm", 4000, many + "stm --keys 10000 --keys-per-txn 2 --total 4000"},
		{"stm-locks", 300, "--conns 10 --clients 30 stm --keys 100 --stm-locker lock-rpc --total 300"},
		{"lease-keepalive", 15_000, "--conns 30 --clients 100 lease-keepalive --total 15000"},
		{"watch-one-key", 180_000, few + "watch --streams 30 --watch-per-stream 30 --put-total 200"},
		{"watch-many-keys", 9000, few + "watch --streams 30 --watch-per-stream 300 --watched-key-total 9000 --key-space-size 9000 " +
			"--sequential-keys --put-total 3000"},
		{"watch-latency", 30_000, few + "watch-latency --streams 10 --watchers-per-stream 10 --put-total 300 --val-size 2000 --prevkv"},
		{"watch-get", 3000, few + "watch-get --streams 10 --watchers 3000"},
	}
}

func (l toolLoad) cell() string { return "tool-" + l.name }

func toolCellNames() (names []string) {
	for _, l := range toolLoads() {
		names = append(names, l.cell())
	}
	return names
}

// measureTool runs the loads, and then prints the lowest ratio of their rates and the geometric mean of their ratios of CPU time.
func (r *keyspacesRun) measureTool(ctx context.Context, dir string) error {
	tool := filepath.Join(r.Programs.Bin, toolName)
	if r.Programs.Bin == "" {
		var err error
		if tool, err = buildTool(ctx, dir); err != nil {
			return err
		}
	}
	return r.withSides(ctx, dir, 1, nil, func(sides pair) error {
		var rates []float64
		var logSum float64
		for _, l := range toolLoads() {
			c := comparison{cell: l.cell(), title: "etcd's benchmark, " + l.name, format: "%.0f/s", duration: time.Second}
			c.turn = func(side int, d time.Duration, t *samples) (float64, error) {
				return l.turn(ctx, tool, sides[side].tenants[0].endpoints, d, t)
			}
			if err := r.compare(ctx, sides, c); err != nil {
				return err
			}
			if cpu, ok := r.rows[l.cell()+"-cpu"]; ok {
				rates = append(rates, r.rows[l.cell()].Ratio.Median)
				logSum += math.Log(cpu.Ratio.Median)
			}
		}
		if len(rates) > 0 {
			note("etcd's benchmark: the lowest ratio of rates is %.2f, and the geometric mean of the ratios of CPU time is %.2f",
				slices.Min(rates), math.Exp(logSum/float64(len(rates))))
		}
		return nil
	})
}

// turn runs the load at least once, and again until a time has passed. It returns the rate.
func (l toolLoad) turn(ctx context.Context, tool string, endpoints []string, d time.Duration, t *samples) (float64, error) {
	args := append([]string{"--endpoints", strings.Join(endpoints, ",")}, strings.Fields(l.args)...)
	began, ops := time.Now(), 0
	for ops == 0 || time.Since(began) < d {
		out, err := exec.CommandContext(ctx, tool, args...).CombinedOutput()
		if err != nil {
			return 0, fmt.Errorf("%s: %w\n%s", tool, err, out)
		}
		if _, failures, failed := bytes.Cut(out, []byte("Error distribution:")); failed { // it exits with 0 all the same
			return 0, fmt.Errorf("requests have failed: %s", failures)
		}
		ops += l.ops
	}
	t.latencies = make([]time.Duration, ops) // they only count the operations
	return float64(ops) / time.Since(began).Seconds(), nil
}

const toolName = "benchmark"

// buildTool builds etcd's benchmark into dir.
func buildTool(ctx context.Context, dir string) (string, error) {
	root, err := harness.ModuleRoot()
	if err != nil {
		return "", fmt.Errorf("%w; run this in bench/peers, or give --shardd and --bin", err)
	}
	out, err := filepath.Abs(filepath.Join(dir, toolName))
	if err != nil {
		return "", err
	}
	return out, harness.GoBuild(ctx, filepath.Join(root, "bench", "peers"), "-o", out, "go.etcd.io/etcd/v3/tools/benchmark")
}
