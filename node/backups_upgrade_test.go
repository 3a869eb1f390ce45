package node

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
)

// startAtVersion8 starts a cluster of one node, and returns the function that upgrades it.
func (c archiveCluster) startAtVersion8(t *testing.T, name string) (_ archiveCluster, upgrade func()) {
	p := newProc(t, name)
	p.tune = func(cfg *Config) {
		cfg.Settings.Backup, cfg.Settings.ArchiveInterval, cfg.Settings.UpgradeSettle = c.access, time.Second, time.Second
	}
	p.made = func(n *Node) {
		n.versions.Supported = clusterversion.Range{Least: clusterversion.V8, Greatest: clusterversion.V8}
	}
	procs := []*proc{p.start()}
	initAll(t, p, procs, 1)
	reached(t, procs, clusterversion.V8)
	return c.connect(t, procs), func() {
		testutil.Must(t, p.term())
		p.made = nil
		p.start()
		reached(t, procs, clusterversion.Latest)
	}
}

func TestBackupsGetListsAfterTheUpgradeAndTheStandbyKeepsFollowing(t *testing.T) {
	if testing.Short() {
		t.Skip("needs a shard with two files of 16 MiB; not with -short")
	}
	inVirtualTime(t, func(t *testing.T) {
		storage, sc := newArchiveStorage(t), continuousSchedule()
		source, upgradeSource := storage.startAtVersion8(t, "p")
		standby, upgradeStandby := storage.startAtVersion8(t, "s")
		const valueBytes = 1 << 19
		for i := range backup.FileBytes/valueBytes + 2 {
			source.put(0, fmt.Sprintf("large%02d", i), strings.Repeat("x", valueBytes))
		}
		manifest := func(id string) *backup.Manifest {
			return testutil.Result(backup.ReadManifest(testContext(t), source.storage(), id))(t)
		}
		follows := func(what string) {
			t.Helper()
			source.put(0, "large00", what)
			point := source.awaitPoint()
			standby.awaitStatus(what, func(s *pb.BackupCatalog) bool { return s.Standby.GetCut() >= point.Round && s.Standby.Error == "" })
			wantRows(t, what, standby.scan("k"), source.scan("k"))
		}
		old := manifest(source.startArchive(sc).Base)
		if old.IsIndexed() || len(old.Shards[0].Files) != 2 || len(source.objects(".list")) > 0 {
			t.Fatalf("before the upgrade, a backup is %+v", old)
		}
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)

		upgradeSource()
		follows("after the upgrade of the source")
		sc.Cron = "@every 10s"
		testutil.Result(source.admin.SetBackupSchedule(testContext(t), sc))(t)
		time.Sleep(35 * time.Second)
		follows("after retention has deleted the old backup")
		m := manifest("")
		manifests := source.objects("/manifest")
		if !m.IsIndexed() || slices.ContainsFunc(manifests, func(name string) bool { return strings.Contains(name, old.ID) }) {
			t.Fatalf("the newest of %q is %+v", manifests, m)
		}
		for f, err := range m.Files(testContext(t), source.storage(), backup.Span{}) {
			if source.check(err); f.Data.Backup() != old.ID {
				t.Errorf("%s does not come from the old backup", f.Data.Path)
			}
		}
		source.wantRestored("latest", "r/", source.scan("k"))

		upgradeStandby()
		follows("after the upgrade of the standby")
	})
}
