package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/test/memnet"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

// interruptedWriter calls a function before its first write.
type interruptedWriter struct {
	text   strings.Builder
	before func()
}

func (w *interruptedWriter) Write(b []byte) (int, error) {
	if w.text.Len() == 0 {
		w.before()
	}
	return w.text.Write(b)
}

func TestAnExportIsOfOneStateOrFails(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		u := backupUser{t, s, s.startNodes(1)[0]}
		u.run("init --splits-file "+testutil.WriteFile(t, filepath.Join(t.TempDir(), "splits"), "c\ne\n"), 0, "")
		const keys = "abcdef"
		writeAll := func(fill string) {
			for _, key := range keys {
				u.run("put", 0, "", string(key), strings.Repeat(fill, 300<<10))
			}
		}
		// export changes all rows while it runs, and returns the first character of each value.
		export := func(flags string, wantCode int, wantErr string, meanwhile func()) (values string) {
			t.Helper()
			writeAll("1")
			out, errOut := &interruptedWriter{before: func() { writeAll("2"); meanwhile() }}, new(locked)
			vars := map[string]string{"SHARDCTL_ENDPOINTS": u.endpoints, "SHARDCTL_CONFIG": os.DevNull}
			root := newRoot(func(name string) string { return vars[name] }, networkOf(s.Dial))
			code := cli.Execute(t.Context(), root, strings.Fields("export "+flags), nil, out, errOut)
			if code != wantCode || !regexp.MustCompile("(?s)"+wantErr).MatchString(errOut.b.String()) {
				t.Errorf("export %s: exit code %d: %s", flags, code, &errOut.b)
			}
			for line := range strings.Lines(out.text.String()) {
				var row struct{ Key, Value string }
				if err := json.Unmarshal([]byte(line), &row); err != nil || row.Key != keys[len(values):][:1] {
					t.Fatalf("export %s: row %d has the key %q: %v", flags, len(values), row.Key, err)
				}
				values += row.Value[:1]
			}
			return values
		}
		for _, flags := range []string{"", "--parallel 1", "--require-snapshot"} {
			if got := export(flags, 0, "^exported 6 rows", func() {}); got != "111111" {
				t.Errorf("with %q: %s", flags, got)
			}
		}
		if got := export("--no-snapshot --parallel 1", 0, "^exported 6 rows", func() {}); !regexp.MustCompile(`^1+2+$`).MatchString(got) {
			t.Errorf("with --no-snapshot: %s", got)
		}
		restart := func() {
			testutil.Must(t, s.Machines()[0].Stop())
			s.start(s.Machines()[0])
		}
		if got := export("--parallel 1", cli.ExitFailed, "The export is incomplete", restart); strings.Contains(got, "2") {
			t.Errorf("after the loss of the state: %s", got)
		}

		file := filepath.Join(t.TempDir(), "rows")
		u.run("export -o json --resume", 0, `"one_moment": true`, file)
		whole := testutil.Result(os.ReadFile(file))(t)
		testutil.Must(t, os.Rename(file, file+".partial"), os.Truncate(file+".partial", int64(len(whole)/2+9)))
		u.run("export", cli.ExitUsage, "has not finished", file)
		u.run("export --resume", cli.ExitUsage, "(?s)later state.*--no-snapshot", file)
		u.run("export --resume --require-snapshot", cli.ExitUsage, "later state", file)
		u.run("export --no-snapshot --require-snapshot", cli.ExitUsage, "not both")
		u.run("export --resume --no-snapshot", 0, "exported 3 rows", file)
		if again, _ := os.ReadFile(file); string(again) != string(whole) {
			t.Errorf("the resumed file has %d bytes, want %d", len(again), len(whole))
		}
	})
}

func TestAnInterruptedExportLacksItsName(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		u := backupUser{t, s, s.startNodes(1)[0]}
		u.run("init --splits-file "+testutil.WriteFile(t, filepath.Join(t.TempDir(), "splits"), "c\ne\n"), 0, "")
		for _, key := range "abcdef" {
			u.run("put", 0, "", string(key), strings.Repeat("x", 300<<10))
		}
		s.Net.ChangeLink(s.Clients, s.Machines()[0].Host, func(l *memnet.Link) { l.Latency = 10 * time.Millisecond })
		// interrupt ends an export once it has written something, and returns the names of the files that are left.
		interrupt := func(file string) []string {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() {
				for ctxutil.Sleep(ctx, time.Millisecond) {
					if names, _ := filepath.Glob(file + "*"); len(names) > 0 {
						if info, err := os.Stat(names[0]); err == nil && info.Size() > 0 {
							cancel()
						}
					}
				}
			}()
			vars := map[string]string{"SHARDCTL_ENDPOINTS": u.endpoints, "SHARDCTL_CONFIG": os.DevNull}
			root := newRoot(func(name string) string { return vars[name] }, networkOf(s.Dial))
			if cli.Execute(ctx, root, []string{"export", file, "--parallel=1"}, nil, new(locked), new(locked)) == 0 {
				t.Fatal("the export has finished")
			}
			return testutil.Result(filepath.Glob(file + "*"))(t)
		}
		if left := interrupt(filepath.Join(t.TempDir(), "rows.csv")); len(left) > 0 {
			t.Errorf("an export that cannot be resumed has left %q", left)
		}
		file := filepath.Join(t.TempDir(), "rows")
		if left := interrupt(file); len(left) != 1 || left[0] != file+".partial" {
			t.Fatalf("the export has left %q", left)
		}
		u.run("export --resume --no-snapshot -o json", 0, `"one_moment": false`, file)
		if got := string(testutil.Result(os.ReadFile(file))(t)); got != u.run("export", 0, "") {
			t.Errorf("the resumed file has %d lines", strings.Count(got, "\n"))
		}
	})
}

func TestAPrincipalExportsASnapshotOfItsPrefix(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSecuredSite(t)
		s.apply("- {name: shop, grants: [{on: {prefix: shop/}, may: [read]}]}\n")
		s.run("ops", 0, "", "txn put a 0 put shop/1 1 put shop/7 7 put z 9")
		s.run("shop", 0, `"one_moment": true.*"rows": 2`, fmt.Sprintf("export %s/rows shop/ --prefix -o json", s.dir))
		s.run("shop", cli.ExitDenied, "shop", "export")
	})
}
