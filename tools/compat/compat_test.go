package main

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// released is a small release, beside the reference pages of this checkout.
var released = map[string]string{
	"go.mod": "module example.test/small\n\ngo 1.26\n",
	"client/client.go": `package client

import "example.test/small/client/internal/x"

type Moved = x.Moved

type Options struct{ Limit int }

type Hook interface{ Done() }

func Open(Options) error { return nil }
`,
	"internal/cli/exit.go":            "package cli\n\nconst ExitConflict = 6\n\nconst Width = 80\n",
	"transport/transport.go":          "package transport\n\nimport \"example.test/small/internal/rpc\"\n\ntype Held = rpc.Held\n\ntype Conn struct{ Addr string }\n",
	"internal/rpc/rpc.go":             "package rpc\n\ntype Held struct{ Size int }\n\ntype Conn struct{ Addr string }\n",
	"internal/other/other.go":         "package other\n\nfunc Gone() {}\n",
	"client/internal/x/x.go":          "package x\n\nfunc Gone() {}\n\ntype Moved struct{ Size int }\n\ntype Options struct{ Limit int }\n",
	"cmd/shardctl/internal/kv/get.go": "package kv\n\ntype getJSON struct {\n\tValue string `json:\"value\"`\n}\n",
	"api/buf.yaml":                    "version: v2\nbreaking:\n  use:\n    - FILE\n",
	"api/small/v1/small.proto": `syntax = "proto3";

package small.v1;

message Row {
  bytes key = 1;
  uint64 version = 2;
}
`,
	"cmd/shardctl/rows.go": "package main\n\n" +
		"type rowJSON struct {\n\tKey string `json:\"key\"`\n\tSize int `json:\"size,omitempty\"`\n}\n",
	"cmd/shardctl/status.go": "package main\n\nfunc status() any { return map[string]any{\"shards\": 1, \"nodes\": 2} }\n",
	"cmd/shardd/version.go":  "package main\n",
	"internal/intake/export.go": `package intake

import "github.com/prometheus/client_golang/prometheus"

var _ = prometheus.CounterOpts{Name: "shardd_intake_full_total"}
`,
}

// tree writes the release, with one text replaced in one file.
func tree(t *testing.T, file, from, to string) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.CopyFS(filepath.Join(dir, "docs", "reference"), os.DirFS("../../docs/reference")); err != nil {
		t.Fatal(err)
	}
	for name, text := range released {
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if file != "" {
		file = filepath.Join(dir, file)
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Contains(text, []byte(from)) {
			t.Fatalf("%s has no %q", file, from)
		}
		if err := os.WriteFile(file, bytes.Replace(text, []byte(from), []byte(to), 1), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func TestEveryKindOfBreakIsFound(t *testing.T) {
	const (
		settingsPage = "docs/reference/settings.md"
		shardctlPage = "docs/reference/shardctl.md"
		sharddPage   = "docs/reference/shardd.md"
	)
	old := tree(t, "", "", "")
	for _, tc := range []struct{ name, check, file, from, to, want string }{
		{"removed function", "Go API", "client/client.go", "func Open(Options) error { return nil }", "",
			"./client.Open: removed"},
		{"new parameter", "Go API", "client/client.go", "Open(Options)", "Open(Options, int)",
			"./client.Open: changed from func(Options) error to func(Options, int) error"},
		{"new method in an interface", "Go API", "client/client.go", "Done()", "Done(); More()", "./client.Hook.More: added"},
		{"removed package", "Go API", "client/client.go", "package client", "//go:build never\n\npackage client",
			"package example.test/small/client: removed"},
		{"other exit code", "Go API", "internal/cli/exit.go", "= 6", "= 7",
			"./internal/cli.ExitConflict: value changed from 6 to 7"},
		{"other constant of cli", "Go API", "internal/cli/exit.go", "= 80", "= 90", ""},
		{"removed function of an internal package", "Go API", "internal/other/other.go", "func Gone() {}", "", ""},
		{"removed function of a nested internal package", "Go API", "client/internal/x/x.go", "func Gone() {}", "", ""},
		{"type moved behind an alias", "Go API", "client/client.go", "Options struct{ Limit int }", "Options = x.Options", ""},
		{"removed field behind an alias", "Go API", "client/internal/x/x.go", "Size int", "size int",
			"./client.Moved.Size: removed"},
		{"type moved to a package that was split off", "Go API", "transport/transport.go", "Conn struct{ Addr string }", "Conn = rpc.Conn", ""},
		{"removed field in a package that was split off", "Go API", "internal/rpc/rpc.go", "Size int", "size int",
			"./transport.Held.Size: removed"},
		{"new field", "Go API", "client/client.go", "Limit int", "Limit, More int", ""},

		{"removed field", "protobuf", "api/small/v1/small.proto", "  uint64 version = 2;\n", "",
			`small.proto:5:1:Previously present field "2" with name "version" on message "Row" was deleted.`},
		{"new field", "protobuf", "api/small/v1/small.proto", "version = 2;", "version = 2;\n  bytes value = 3;", ""},

		{"removed flag", "commands and flags", shardctlPage, "- `--raw`", "- `--exact`", "shardctl get --raw: removed"},
		{"removed shared flag", "commands and flags", shardctlPage, "`--hex`, `--quoted`", "`--hex`", " --quoted: removed"},
		{"removed short form", "commands and flags", shardctlPage, "`-o, --output ", "`--output ",
			"shardctl --output: short form -o removed"},
		{"other default", "commands and flags", shardctlPage, "(default text)", "(default json)",
			"shardctl --output: default changed from text to json"},
		{"removed older command", "commands and flags", shardctlPage, "| `shardctl zones get` |", "|", "shardctl zones get: removed"},
		{"removed older flag", "commands and flags", shardctlPage, "| `--no-wait` |", "|", "shardctl backup create --no-wait: removed"},
		{"removed older form of a flag", "commands and flags", shardctlPage, "| `--wait VALUE` |", "|",
			"shardctl health --wait: default changed from 0s to false"},
		{"removed command", "commands and flags", sharddPage, "## shardd demo", "## shardd show", "shardd demo: removed"},
		{"one more argument", "commands and flags", shardctlPage, "`shardctl get KEY ", "`shardctl get KEY NODE ",
			"shardctl get: takes other arguments"},
		{"one argument less", "commands and flags", shardctlPage, "`shardctl scan [START [END]] ", "`shardctl scan [START] ",
			"shardctl scan: takes other arguments"},
		{"one more that may be left out", "commands and flags", shardctlPage, "`shardctl get KEY ", "`shardctl get KEY [NODE] ",
			""},

		{"removed setting", "settings", settingsPage, "| `tick` |", "| `beat` |", "tick: removed"},
		{"other default", "settings", settingsPage, "| duration | 100ms |", "| duration | 50ms |",
			"tick: default changed from 100ms to 50ms"},
		{"other type", "settings", settingsPage, "| duration | 100ms |", "| int | 100ms |",
			"tick: type changed from duration to int"},
		{"one choice less", "settings", settingsPage, "| fast or balanced |", "| fast or small |",
			"compression: type changed from fast or balanced to fast or small"},
		{"one choice more", "settings", settingsPage, "| fast or balanced |", "| fast or balanced or small |", ""},

		{"removed key", "JSON", "cmd/shardctl/rows.go", `json:"key"`, `json:"name"`,
			`cmd/shardctl: rowJSON: key "key" removed`},
		{"other type of a key", "JSON", "cmd/shardctl/rows.go", "Key string", "Key int",
			`cmd/shardctl: rowJSON: key "key" changed from string to number`},
		{"key that may be left out", "JSON", "cmd/shardctl/rows.go", `json:"key"`, `json:"key,omitempty"`,
			`cmd/shardctl: rowJSON: key "key" changed from string to string, if any`},
		{"key that is always there", "JSON", "cmd/shardctl/rows.go", `json:"size,omitempty"`, `json:"size"`, ""},
		{"removed key in a sub-package", "JSON", "cmd/shardctl/internal/kv/get.go", `json:"value"`, `json:"v"`,
			`cmd/shardctl: kv.getJSON: key "value" removed`},
		{"renamed type", "JSON", "cmd/shardctl/rows.go", "rowJSON", "row", ""},
		{"removed key of a map", "JSON", "cmd/shardctl/status.go", `"nodes": 2`, `"members": 2`,
			`cmd/shardctl: status: key "nodes" removed`},

		{"removed metric", "metrics", "internal/intake/export.go", "full_total", "busy_total",
			"shardd_intake_full_total: removed"},
	} {
		t.Run(tc.check+"/"+tc.name, func(t *testing.T) {
			t.Parallel()
			at := slices.IndexFunc(checks, func(c check) bool { return c.name == tc.check })
			found, err := checks[at].find(old, tree(t, tc.file, tc.from, tc.to))
			if err != nil {
				t.Fatal(err)
			}
			if got := strings.Join(found, "\n"); (tc.want == "") != (got == "") || len(found) > 1 || !strings.HasSuffix(got, tc.want) {
				t.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
}

func TestACommandHasTheFlagsOfTheTableThatItRefersTo(t *testing.T) {
	page := readCommands("## shardd check\nThe flags are those of [`shardd start`](#shardd-start).\n"+
		"## shardd start\n| `--tick` | 1s | text |\n", nil)
	if forms := page["shardd check"].flags["--tick"]; !slices.Equal(forms, []flagForm{{def: "1s"}}) {
		t.Errorf("the flag has the forms %v", forms)
	}
}

// commitAll commits everything in the repository at dir, and returns the commit.
func commitAll(t *testing.T, dir string) string {
	t.Helper()
	var out []byte
	for _, args := range [][]string{{"init"}, {"add", "."}, {"commit", "--no-gpg-sign", "-m", "release"}, {"rev-parse", "HEAD"}} {
		git := exec.Command("git", append([]string{"-C", dir, "-c", "user.name=test", "-c", "user.email=test@example.test"}, args...)...)
		var err error
		if out, err = git.CombinedOutput(); err != nil {
			t.Fatalf("git %s: %v: %s", args[0], err, out)
		}
	}
	return strings.TrimSpace(string(out))
}

func writeFile(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

// The first release has Open, the second one has Close in its place, and the checkout has neither.
func TestABreakIsReportedUntilItIsAllowedWithAReason(t *testing.T) {
	root := tree(t, "", "", "")
	first := commitAll(t, root)
	client := filepath.Join(root, "client", "client.go")
	writeFile(t, client, strings.Replace(released["client/client.go"], "Open", "Close", 1))
	second := commitAll(t, root)
	writeFile(t, client, strings.Replace(released["client/client.go"], "Open", "open", 1))

	const (
		allowOpen  = "./client.Open: removed  # nobody has it"
		allowClose = "./client.Close: removed  # nobody has it"
	)
	breaks := func(commit, name string) string {
		return "made for " + commit + ":\n\n    ./client." + name + ": removed\n\nBring it back"
	}
	works := func(commit string) string { return "What was made for " + commit + " works" }
	for _, tc := range []struct {
		name string
		list []string
		ok   bool
		want []string
	}{
		{"not allowed", []string{second, first}, false, []string{breaks(second, "Close"), breaks(first, "Open")}},
		{"allowed against the earlier release only", []string{second, first, allowOpen}, false,
			[]string{breaks(second, "Close"), works(first)}},
		{"allowed against the wrong release", []string{second, allowClose, allowOpen, first}, false,
			[]string{works(second), breaks(first, "Open"), `remove the line "./client.Open: removed"`}},
		{"allowed", []string{second, "", "# Why.", allowClose, first, "./client.*: removed  # nobody has it"}, true,
			[]string{works(second), works(first)}},
		{"allowed against every release", []string{second, first, everyRelease, allowClose, allowOpen}, true,
			[]string{works(second), works(first)}},
		{"allowed for nothing", []string{second, allowClose, everyRelease, "./x: removed  # nor this"}, false,
			[]string{`remove the line "./x: removed"`}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			writeFile(t, filepath.Join(root, "api", "released.txt"), strings.Join(tc.list, "\n"))
			var out bytes.Buffer
			if ok, err := run(&out, root); err != nil || ok != tc.ok {
				t.Errorf("got %v, %v, want %v:\n%s", ok, err, tc.ok, &out)
			}
			for _, want := range tc.want {
				if !strings.Contains(out.String(), want) {
					t.Errorf("want %q in\n%s", want, &out)
				}
			}
		})
	}
}

func TestAListWithoutReasonsIsRefused(t *testing.T) {
	file := filepath.Join(t.TempDir(), "released.txt")
	writeFile(t, file, "abc1234\n./client.Open: removed\n")
	if _, err := readReleases(file); err == nil || !strings.Contains(err.Error(), "has no reason") {
		t.Error(err)
	}
}

func TestAListMustBeginWithTheLatestRelease(t *testing.T) {
	file := filepath.Join(t.TempDir(), "released.txt")
	for _, list := range []string{"", "# Releases.\nabc1234\n", everyRelease + "\nabc1234\n"} {
		writeFile(t, file, list)
		if _, err := readReleases(file); err == nil || !strings.Contains(err.Error(), "the first line must be the commit") {
			t.Errorf("%q: %v", list, err)
		}
	}
}

func TestAHistoryWithoutTheReleaseSaysHowToGetIt(t *testing.T) {
	err := checkOut("../..", "0123456789abcdef", t.TempDir())
	if err == nil || !strings.Contains(err.Error(), "`git fetch --unshallow` brings it") {
		t.Error(err)
	}
}

// A metric that is put together from parts counts as exported if its whole name stands anywhere.
func TestAMetricMayLiveOnUnderItsWholeName(t *testing.T) {
	write := func(file, name string) string {
		dir := t.TempDir()
		file = filepath.Join(dir, file)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			t.Fatal(err)
		}
		text := "package x\n\nimport _ \"github.com/prometheus/client_golang/prometheus\"\n\nvar _ = \"" + name + "\"\n"
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		return dir
	}
	old := write("transport/metrics.go", "sent_bytes")
	for name, want := range map[string]int{"shardd_transport_sent_bytes": 0, "shardd_node_sent_bytes": 1} {
		if got, err := metrics(old, write("node/metrics.go", name)); err != nil || len(got) != want {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestNewExportsAreReportedUnlessTheyAreForUsers(t *testing.T) {
	old, today := tree(t, "", "", ""), tree(t, "client/client.go", "func Open(", "func New() {}\nfunc Open(")
	for root, text := range map[string]string{old: "package router", today: "package router\nfunc New() {}"} {
		if err := os.MkdirAll(filepath.Join(root, "router"), 0o755); err != nil {
			t.Fatal(err)
		}
		writeFile(t, filepath.Join(root, "router", "router.go"), text)
	}
	if added, err := newExports(old, today); len(added) != 1 || added[0] != "./router.New: added" {
		t.Errorf("got %q, %v", added, err)
	}
}
