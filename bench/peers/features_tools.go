package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sync/errgroup"
)

// findTools fails before a run that would lack a program.
func findTools(cfg featuresConfig, rows []featureRow) error {
	for _, row := range rows {
		if _, ok := row.through.ours.zero.(*packageAPI); ok && os.Getenv(packagesEnv) == "" {
			return fmt.Errorf("the row %s needs the packages: run make bench-features, or select other rows with --only", row)
		}
		var tools []string
		if isShardctl := row.through.name == "shardctl"; isShardctl && row.instead == nil {
			tools = []string{cfg.Shardctl, "etcdctl", "etcdutl"}
		} else if isShardctl || row.table == archivedTable {
			tools = []string{cfg.Shardctl}
		}
		for _, tool := range tools {
			if _, err := exec.LookPath(tool); err != nil {
				return fmt.Errorf("the row %s needs %s: %w; install it, or select other rows with --only", row, tool, err)
			}
		}
	}
	return nil
}

// runTool returns the standard output of a program.
func runTool(ctx context.Context, input []byte, program string, args ...string) ([]byte, error) {
	var problems bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), &problems
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", cmd, err, problems.Bytes())
	}
	return out, nil
}

// withoutOutput returns only the error of a program.
func withoutOutput(_ []byte, err error) error { return err }

func lineBytes(out []byte, err error) (int, error) {
	return len(bytes.TrimSuffix(out, []byte("\n"))), err
}
func countLines(out []byte, err error) (int, error) { return bytes.Count(out, []byte("\n")), err }

// putLines returns the puts of a transaction, which both tools spell alike.
func putLines(keys []string, value []byte) (lines []byte) {
	for _, key := range keys {
		lines = fmt.Appendf(lines, "put %s v%s\n", key, value[1:]) // etcdctl would take a leading dash for a flag
	}
	return lines
}

// shardctl runs a process for each operation.
type shardctl struct{ store *store }

func openShardctl(_ context.Context, s *store) (shardctl, error) { return shardctl{s}, nil }

func (t shardctl) run(ctx context.Context, input []byte, args ...string) ([]byte, error) {
	return runTool(ctx, input, t.store.config.Shardctl, append(args, "--endpoints", strings.Join(t.store.endpoints, ","))...)
}

func (t shardctl) get(ctx context.Context, key string) (int, error) {
	return lineBytes(t.run(ctx, nil, "get", key))
}

func (t shardctl) scan(ctx context.Context, lo, hi string, reverse bool) (int, error) {
	return countLines(t.run(ctx, nil, "scan", lo, hi, fmt.Sprint("--reverse=", reverse)))
}

func (t shardctl) put(ctx context.Context, key string, value []byte) error {
	return withoutOutput(t.run(ctx, value, "put", key, "-"))
}

func (t shardctl) delete(ctx context.Context, key string) error {
	return withoutOutput(t.run(ctx, nil, "del", key))
}

func (t shardctl) deletePrefix(ctx context.Context, prefix string) error {
	return withoutOutput(t.run(ctx, nil, "del", prefix, "--prefix"))
}

func (t shardctl) batch(ctx context.Context, keys []string, value []byte) error {
	return withoutOutput(t.run(ctx, putLines(keys, value), "txn"))
}

func (t shardctl) export(ctx context.Context, prefix, name string) error {
	return withoutOutput(t.run(ctx, nil, "export", filepath.Join(t.store.dir, name), prefix, "--prefix"))
}

func (t shardctl) importFile(ctx context.Context, name string, flags ...string) error {
	return withoutOutput(t.run(ctx, nil, append([]string{"import", filepath.Join(t.store.dir, name)}, flags...)...))
}

func (t shardctl) backup(ctx context.Context, prefix, name string) error {
	return withoutOutput(t.run(ctx, nil, "backup", "create", name, prefix, "--prefix"))
}

func (t shardctl) restore(ctx context.Context, prefix, name string) error {
	return withoutOutput(t.run(ctx, nil, "backup", "restore", name, prefix, "--prefix", "--to-prefix", newName()+"/"))
}

// etcdctl runs a process for each operation.
type etcdctl struct{ store *store }

func openEtcdctl(_ context.Context, s *store) (etcdctl, error) { return etcdctl{s}, nil }

func (t etcdctl) run(ctx context.Context, input []byte, args ...string) ([]byte, error) {
	return runTool(ctx, input, "etcdctl", append(args, "--endpoints", oneOf(t.store.etcdPorts))...)
}

func (t etcdctl) get(ctx context.Context, key string) (int, error) {
	return lineBytes(t.run(ctx, nil, "get", key, "--print-value-only"))
}

func (t etcdctl) scan(ctx context.Context, lo, hi string, reverse bool) (int, error) {
	args := []string{"get", lo, hi}
	if reverse {
		args = append(args, "--order", "DESCEND")
	}
	lines, err := countLines(t.run(ctx, nil, args...))
	return lines / 2, err // a key and a value each have one
}

func (t etcdctl) put(ctx context.Context, key string, value []byte) error {
	return withoutOutput(t.run(ctx, value, "put", key))
}

func (t etcdctl) delete(ctx context.Context, key string) error {
	return withoutOutput(t.run(ctx, nil, "del", key))
}

func (t etcdctl) deletePrefix(ctx context.Context, prefix string) error {
	return withoutOutput(t.run(ctx, nil, "del", prefix, "--prefix"))
}

// batch gives no conditions, the puts and no alternative, each followed by an empty line.
func (t etcdctl) batch(ctx context.Context, keys []string, value []byte) error {
	return withoutOutput(t.run(ctx, fmt.Appendf(nil, "\n%s\n\n", putLines(keys, value)), "txn"))
}

func (t etcdctl) export(ctx context.Context, prefix, name string) error {
	rows, err := t.run(ctx, nil, "get", prefix, "--prefix", "--write-out", "json", "--command-timeout", "1m")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(t.store.dir, name), rows, 0o644)
}

func (t etcdctl) backup(ctx context.Context, _, name string) error {
	return withoutOutput(t.run(ctx, nil, "snapshot", "save", filepath.Join(t.store.dir, name)))
}

// restore makes the data directories of three members. It does not start them, whereas Shardd's restore ends with rows that are served.
func (t etcdctl) restore(ctx context.Context, _, name string) error {
	return inScratch(t.store.dir, func(dir string) error {
		var members errgroup.Group
		for range 3 {
			members.Go(func() error {
				snapshot, data := filepath.Join(t.store.dir, name), filepath.Join(dir, newName())
				return withoutOutput(runTool(ctx, nil, "etcdutl", "snapshot", "restore", snapshot, "--data-dir", data))
			})
		}
		return members.Wait()
	})
}
