package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

// showing has each way in which a command only shows something about a cluster. DIR stands for a directory with the input files.
var showing = []string{
	"access explain ops a", "access show", "access usage",
	"backup list all", "backup schedule list", "backup status", "backup verify all", "backup watch",
	"balance limits", "balance simulate --add-node zone=west", "balance status", "balance wait",
	"debug latency", "debug zip DIR/report.zip", "doctor", "health", "status", "top --once", "version",
	"export DIR/export.jsonl --skip-keyspaces", "get a", "scan", "du", "ttl a", "watch a --limit 1", "changes",
	"hot keys s2", "hot map", "hot shards", "locks", "views list", "watches",
	"jobs list", "jobs show j1", "jobs watch j1",
	"keyspace check prod", "keyspace list", "keyspace show prod",
	"nodes encryption", "nodes list", "nodes liveness", "snapshots limits", "snapshots list", "upgrade status", "unsafe recover-quorum --status",
	"shards list", "shards locate a", "shards log s2", "shards show s2",
	"why s2", "why n1", "why j1", "why key a", "why keyspace prod", "why writes", "zones explain s2", "zones show",

	"access apply DIR/access.yaml --dry-run", "zones apply DIR/rules.yaml --dry-run",
	"backup restore all a --prefix --to-prefix b --dry-run", "import DIR/rows.csv --dry-run", "txn put a 2 --dry-run", "verify --dry-run",
	"nodes decommission n4 --dry-run", "nodes drain n1 --dry-run", "unsafe recover-quorum --failed n4 --dry-run",
	"shards add-replica s2 --to n4 --dry-run", "shards remove-replica s2 --from n1 --dry-run", "shards promote s2 --on n4 --dry-run",
	"shards move s2 --from n1 --to n4 --dry-run", "shards merge s2 --dry-run", "shards split --at c --dry-run", "shards scatter s2 --dry-run",
}

// obstructed has the dry runs that find an obstacle in a sound cluster without learners.
var obstructed = []string{"unsafe recover-quorum --failed n4 --dry-run", "shards promote s2 --on n4 --dry-run"}

// changing has the commands that always change something.
var changing = []string{
	"add", "cas", "del", "put", "init", "bench ycsb load", "bench ycsb run",
	"backup abandon", "backup cancel", "backup create", "backup delete", "backup promote", "backup schedule remove", "backup schedule set",
	"balance pause", "balance resume", "jobs cancel", "views close", "shards thaw", "shards transfer-leader",
	"keyspace activate", "keyspace create", "keyspace delete", "keyspace set",
	"nodes reclaim", "nodes recommission", "nodes remove", "nodes shrink", "nodes undrain",
	"upgrade finalize", "upgrade pause", "upgrade resume",
}

func TestEveryCommandIsKnownToShowOrToChange(t *testing.T) {
	needsNoCluster := []string{"certs", "context", "completion", "splits"}
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		needsEtcd := c.Name() == "etcd"
		if c.Hidden || slices.Contains(needsNoCluster, c.Name()) || needsEtcd {
			return
		}
		for _, sub := range c.Commands() {
			visit(sub)
		}
		path := strings.TrimPrefix(c.CommandPath(), "shardctl ")
		hasDryRun := c.Flags().Lookup("dry-run") != nil
		shows := slices.ContainsFunc(showing, func(line string) bool {
			return strings.HasPrefix(line+" ", path+" ") && hasDryRun == strings.HasSuffix(line, " --dry-run")
		})
		changes := !hasDryRun && slices.Contains(changing, path)
		if c.Runnable() && !shows && !changes {
			t.Errorf("add %q to the list showing or changing", path)
		}
	}
	visit(newRoot(func(string) string { return "" }, env.Network{}))
}

func TestCommandsThatOnlyShowChangeNothingAndAreNotAudited(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s, _ := newSiteIn(t, 4, "east", t.TempDir())
		for _, command := range []string{"put a 1", "shards split --at m --wait", "keyspace create prod", "backup create all"} {
			s.run("ops", 0, "", command)
		}
		s.document("- {name: eve, grants: [{admin: true}]}\n")
		s.file("rules.yaml", "rules:\n- {name: shop, prefix: shop/, replicas: 1}\n")
		s.file("rows.csv", "key,value\nb,1\n")
		before := s.state()

		for _, line := range showing {
			code := 0
			if slices.Contains(obstructed, line) {
				code = cli.ExitConflict
			} else if line == "balance wait" { // the driver is off
				code = cli.ExitUnhealthy
			} else if line == "changes" { // an archive would change the state of the backups all the time
				code = cli.ExitUsage
			}
			s.run("ops", code, "", strings.ReplaceAll(line, "DIR", s.dir))
		}

		if after := s.state(); after != before {
			t.Errorf("the state was\n%s\nand is now\n%s", before, after)
		}
		for _, m := range s.Machines() { // that completes the audit logs
			testutil.Must(t, m.Stop())
		}
		want := []string{"Init", "StartJob", "CreateKeyspace", "CreateBackup"}
		if got := s.auditedCalls(); !slices.Equal(got, want) {
			t.Errorf("the audit logs have %v, want only the calls of the set-up, %v", got, want)
		}
	})
}

// state returns the rows, the jobs, the open views and the configuration of the cluster as text.
func (s *securedSite) state() string {
	var all strings.Builder
	for _, command := range []string{
		"scan -o json", "jobs list -o json", "views list", "keyspace list", "backup schedule list",
		"zones show", "access show", "balance limits", "snapshots limits", "upgrade status",
	} {
		code, stdout, stderr := s.execute(s.node, s.args("ops", command)...)
		if code != 0 {
			s.site.t.Fatalf("%s: exit code %d: %s", command, code, stderr)
		}
		settings, _, _ := strings.Cut(stdout, "the largest store has") // balance limits ends with a size that changes by itself
		all.WriteString(settings)
	}
	return all.String()
}

// auditedCalls returns the calls in the audit logs of all nodes, without the nodes' own starts and stops.
func (s *securedSite) auditedCalls() (calls []string) {
	t := s.site.t
	for _, name := range testutil.Result(filepath.Glob(filepath.Join(s.dir, "n*.log")))(t) {
		for line := range bytes.Lines(testutil.Result(os.ReadFile(name))(t)) {
			var event struct{ Call string }
			testutil.Must(t, json.Unmarshal(line, &event))
			if event.Call != "start" && event.Call != "stop" {
				calls = append(calls, event.Call)
			}
		}
	}
	return calls
}
