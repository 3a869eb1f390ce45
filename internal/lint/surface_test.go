package lint

import (
	"slices"
	"strings"
	"testing"
)

// importable lists the packages that another module can import. Only those of the first group are promised.
var importable = []string{
	"api/shardd/v1", "client", "client/admin", "client/clienttest", "client/lock", "embed", "node", // of node, only Config

	// Another top-level folder uses each of these.
	"backup", "backup/backups", "backup/errcode", "backup/restore", "backup/rowsort",
	"engine",
	"keyspace", "keyspace/budget", "keyspace/catalog", "keyspace/manage", "keyspace/rows", "keyspace/spool", "keyspace/users",
	"placement", "placement/fitness", "placement/jobs", "placement/plan", "placement/recoveryplan", "placement/rules", "placement/stores",
	"router", "router/mux",
	"shard", "shard/apply", "shard/changelog", "shard/liveness",
	"snapshotter", "transport",

	// Tests and measurements.
	"bench", "bench/figures", "bench/ycsb", "e2e/harness", "e2e/history", "e2e/simulator", "e2e/workload",
	"client/examples/queue/jobs", "node/testkeyspace", "shard/shardtest",
}

func TestOnlyTheListedPackagesCanBeImported(t *testing.T) {
	var found []string
	for _, p := range listPackages(t) {
		name := local(p.ImportPath)
		if p.Name == "main" || len(p.GoFiles) == 0 || slices.Contains(strings.Split(name, "/"), "internal") {
			continue
		}
		found = append(found, name)
		if !slices.Contains(importable, name) {
			t.Errorf("other modules can import %s: move it below a folder named internal, or add it to the list importable", name)
		}
	}
	for _, name := range importable {
		if !slices.Contains(found, name) {
			t.Errorf("%s cannot be imported any more: remove it from the list importable", name)
		}
	}
}
