package main

import (
	"encoding/json"
	"log/slog"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/testcluster"
)

// Every command that asks a cluster exits with 7 if there is none, says so in JSON, and refuses an unknown -o with 2.
func TestAllCommandsFailAlike(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		gone, v := s.refusing(), &vault{t: t, dir: t.TempDir()}
		words := map[string]string{"NODE": "n1", "SHARD": "s2", "JOB": "j1", "VERSION": "1", "PRINCIPAL": "ops",
			"FILE": v.file("f", "principals: [{name: ops, grants: [{admin: true}]}]\n")}
		special := map[string][]string{
			"why": {"s2"}, "move": {"s2", "--from=n1", "--to=n2"}, "split": {"s2"}, "scatter": {"s2"}, "recover-quorum": {"--failed=n2"},
			"zip": {filepath.Join(v.dir, "a.zip")}, "import": {v.file("rows", `{"key":"a","value":"b"}`)}, "top": {"--once"},
			"txn": {"del", "a"}, "etcd": {"http://" + refusing(t)},
		}
		var wg sync.WaitGroup
		var visit func(c *cobra.Command)
		visit = func(c *cobra.Command) {
			if c.Hidden || strings.Contains(" certs context completion splits ", " "+c.Name()+" ") {
				return // they need no cluster
			}
			for _, sub := range c.Commands() {
				visit(sub)
			}
			if !c.Runnable() {
				return
			}
			args := append(strings.Fields(c.CommandPath())[1:], special[c.Name()]...)
			if required, _, _ := strings.Cut(c.Use, "["); special[c.Name()] == nil {
				for _, w := range strings.Fields(required)[1:] {
					args = append(args, orElse(words[w], w))
				}
			}
			wg.Go(func() {
				code, _, stderr := s.execute(gone, append(args, "-o", "json", "--timeout", "300ms")...)
				var failure struct{ ExitCode int }
				if err := json.Unmarshal([]byte(stderr), &failure); err != nil || code != cli.ExitUnreachable || failure.ExitCode != code {
					t.Errorf("%v -o json: exit code %d, %s", args, code, stderr)
				}
				if code, _, stderr := s.execute(gone, append(args, "-o", "xml", "--timeout", "1s")...); code != cli.ExitUsage {
					t.Errorf("%v -o xml: exit code %d, %s", args, code, stderr)
				}
			})
		}
		visit(newRoot(func(string) string { return "" }, network{}))
		wg.Wait()
	})
}

func TestOnlyATerminalGetsValuesQuoted(t *testing.T) {
	for value, want := range map[string][2]string{ // in a pipe, on a terminal
		"ada": {"ada\n", "ada\n"}, `{"a":1}`: {`{"a":1}` + "\n", `"{\"a\":1}"` + "\n"}, "\x1b\xff": {"\x1b\xff", `"\x1b\xff"` + "\n"},
	} {
		if got := [2]string{string(encoding{}.value([]byte(value), false)), string(encoding{}.value([]byte(value), true))}; got != want {
			t.Errorf("%q is written as %q, want %q", value, got, want)
		}
	}
}

func TestANameMeansOneMember(t *testing.T) {
	nodes := []*sharddv1.NodeInfo{
		{NodeId: 1, Name: "replaced", Commission: "removed"}, {NodeId: 2, Name: "replaced"}, {NodeId: 3, Name: "twin"},
		{NodeId: 4, Name: "Twin", Alive: true}, {NodeId: 5, Name: "gone", Commission: "removed"},
	}
	for name, want := range map[string][2]int{"REPLACED": {2, 0}, "gone": {5, 0}, "twin": {0, cli.ExitUsage}, "other": {0, cli.ExitUsage}} {
		if id, err := nodeNamed(nodes, name); [2]int{int(id), cli.ExitCode(err)} != want {
			t.Errorf("%s is n%d, %v; want id and exit code %v", name, id, err, want)
		}
	}
}

func TestCompletionGivesUpOnAnEndpointThatHangs(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		if code, out, _ := s.execute(s.listen().Addr().String(), "__complete", "why", ""); code != 0 || out != "shard\nnode\noperator\nkey\nwrites\n:36\n" {
			t.Errorf("exit code %d, %q", code, out)
		}
	})
}

func TestWarningsOfTheClientAreShownAtOnceOrKeptForJSON(t *testing.T) {
	var out strings.Builder
	text, asJSON := &notices{w: &out}, &notices{}
	for _, n := range []*notices{text, asJSON} {
		slog.New(n).Warn("stream broke", "err", "EOF")
		slog.New(n).Warn("cannot reach n2", "remedy", "open the way")
	}
	if out.String() != "shardctl: cannot reach n2: open the way\n" || text.unshown() != "" || asJSON.unshown() != "\ncannot reach n2: open the way" {
		t.Errorf("shown %q, kept %q", out.String(), asJSON.unshown())
	}
}
