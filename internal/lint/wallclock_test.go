package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"slices"
	"strings"
	"testing"
)

// The reasons for which a file may read the wall clock. An age that decides anything is not among them.
const (
	forPeople   = "it stores or shows a time for people to read"
	forVersions = "it makes versions, ids or revisions, which rise whatever the clock says"
	forDeadline = "it compares the clock with a calendar deadline that a user has set, such as a TTL, a schedule or a token's end"
	forIssue    = "it makes a time that is compared with the dates in certificates"
	forSkew     = "it measures or aligns the clocks of nodes"
	viaAges     = "it passes the time to clock.ApparentAge or clock.IsFuture, or makes the same check"
)

// wallClockReaders lists the files of a node that read the wall clock.
var wallClockReaders = map[string]string{
	"node/internal/audit/log.go":                        forPeople,
	"internal/etcd/write.go":                            forDeadline,
	"node/internal/traffic/meter.go":                    forSkew,
	"internal/wire/past.go":                             forVersions,
	"backup/backups/archive.go":                         forPeople,
	"backup/backups/backups.go":                         forPeople,
	"backup/backups/serve.go":                           forDeadline,
	"node/internal/port/console/backups.go":             forPeople,
	"node/internal/port/admin/load.go":                  forPeople,
	"node/internal/port/authz/apply.go":                 forPeople,
	"node/internal/port/authz/authorizer.go":            forDeadline,
	"node/internal/port/authz/keyspace.go":              forDeadline,
	"node/internal/port/authz/stream.go":                forDeadline,
	"node/internal/cluster/control/driver.go":           viaAges,
	"node/internal/cluster/control/driver_heat.go":      forPeople,
	"node/internal/cluster/control/driver_operators.go": forPeople,
	"node/internal/cluster/control/driver_status.go":    forPeople,
	"node/internal/cluster/control/pod_certificates.go": forIssue,
	"node/internal/kv/watch/changes.go":                 viaAges,
	"node/internal/port/diagnose/locks.go":              viaAges,
	"node/internal/port/diagnose/measure.go":            forSkew,
	"node/internal/call/eventlog/log.go":                forPeople,
	"keyspace/manage/origin.go":                         forVersions,
	"keyspace/users.go":                                 forDeadline,
	"node/internal/cluster/membership/init.go":          forPeople,
	"node/internal/cluster/recovery/coordinator.go":     forPeople,
	"node/internal/cluster/shardops/quorum.go":          forPeople,
	"node/internal_service.go":                          forSkew,
	"node/metrics.go":                                   forSkew,
	"backup/restore/standby.go":                         forPeople,
	"backup/restore/piece.go":                           forVersions,
	"node/internal/kv/serve/spans.go":                   forPeople,
	"node/internal/kv/txn/batch.go":                     forVersions,
	"node/internal/kv/views/cut.go":                     forPeople,
	"node/internal/kv/watch/origin.go":                  viaAges,
	"placement/jobs/start.go":                           forPeople,
	"placement/jobs/task.go":                            forPeople,
	"shard/read_ceiling.go":                             forVersions,
	"shard/upkeep_expiry.go":                            forDeadline,
	"shard/internal/isolation/floor.go":                 forVersions,
	"shard/internal/isolation/opening.go":               forDeadline,
	"shard/read_versions.go":                            forVersions,
}

// readsWallClock reports whether a file uses Clock.Wall, takes the calendar time from time.Now, or gives time.Since or time.Until a
// time that it has just decoded.
func readsWallClock(t *testing.T, name string, src []byte) (reads bool) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), name, src, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	called := func(e ast.Expr) string {
		if call, ok := e.(*ast.CallExpr); ok {
			if sel, ok := call.Fun.(*ast.SelectorExpr); ok {
				return sel.Sel.Name
			}
		}
		return ""
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			calendar := strings.HasPrefix(n.Sel.Name, "Unix") || n.Sel.Name == "UTC"
			reads = reads || n.Sel.Name == "Wall" || calendar && called(n.X) == "Now"
		case *ast.CallExpr:
			if f := called(n); (f == "Since" || f == "Until") && len(n.Args) == 1 {
				from := called(n.Args[0])
				reads = reads || strings.HasPrefix(from, "Unix") || from == "TimeOf" || from == "AsTime"
			}
		}
		return true
	})
	return reads
}

func TestOnlyKnownFilesReadTheWallClock(t *testing.T) {
	inNodes := []string{"backup", "embed", "engine", "internal", "keyspace", "node", "placement", "shard", "snapshotter", "transport"}
	unseen := maps.Clone(wallClockReaders)
	for _, name := range files(t) {
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") || strings.Contains(name, "/testdata/") ||
			!below(inNodes, name) || below([]string{"internal/clock", "internal/test/testcluster"}, name) {
			continue
		}
		if src := read(t, name); src == nil || !readsWallClock(t, name, src) {
			continue
		}
		delete(unseen, name)
		if wallClockReaders[name] == "" {
			t.Errorf("%s reads the wall clock, which can jump either way. Take a duration from Clock.Boot, and the age of a stored time "+
				"from internal/clock/ages.go. For any other use, add the file to wallClockReaders", name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(unseen)) {
		t.Errorf("%s does not read the wall clock: remove it from wallClockReaders", name)
	}
}

func TestReadsOfTheWallClockAreFound(t *testing.T) {
	for expr, want := range map[string]bool{
		"cfg.Clock.Wall().Unix() - stored":   true,
		"c.Wall":                             true,
		"time.Now().UnixMilli()":             true,
		"time.Since(time.UnixMilli(stored))": true,
		"time.Until(wire.TimeOf(version))":   true,
		"time.Since(began)":                  false,
		"time.Now().Add(timeout)":            false,
		"c.Boot() - began":                   false,
	} {
		if got := readsWallClock(t, "a.go", []byte("package a\nvar v = "+expr)); got != want {
			t.Errorf("%s: found %t", expr, got)
		}
	}
}
