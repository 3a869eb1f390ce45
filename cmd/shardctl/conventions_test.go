package main

import (
	"cmp"
	"encoding/json"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
)

// Every command that asks a cluster exits with 7 if there is none, says so in JSON, and refuses an unknown -o with 2.
func TestAllCommandsFailAlike(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		gone, v := s.refusing(), &vault{t: t, dir: t.TempDir()}
		words := map[string]string{"NODE": "n1", "SHARD": "s2", "JOB": "j1", "VERSION": "1", "PRINCIPAL": "ops", "NAME": "prod", "KEYSPACE": "prod",
			"COUNT": "3", "FILE": v.file("f", "principals: [{name: ops, grants: [{admin: true}]}]\n")}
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
					args = append(args, cmp.Or(words[w], w))
				}
			}
			if c.CommandPath() == "shardctl keyspace set" {
				args = append(args, "--quota=1GiB")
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
		visit(newRoot(func(string) string { return "" }, env.Network{}))
		wg.Wait()
	})
}

func TestCompletionGivesUpOnAnEndpointThatHangs(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		code, out, _ := s.execute(s.listen().Addr().String(), "__complete", "why", "")
		if code != 0 || out != "shard\nnode\noperator\nkey\nkeyspace\nwrites\n:36\n" {
			t.Errorf("exit code %d, %q", code, out)
		}
	})
}
