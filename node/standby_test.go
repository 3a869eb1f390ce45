package node

import (
	"context"
	"encoding/binary"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/manage"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// archiveKeyspace creates testKeyspace, and archives all keys.
func (c archiveCluster) archiveKeyspace() *pb.BackupSchedule {
	c.check(c.procs[0].member().keyspaceManager().Create(testContext(c.t), testKeyspace, catalog.Limits{}))
	schedule := continuousSchedule()
	schedule.Spec.StartKey, schedule.Spec.EndKey = nil, nil
	c.startArchive(schedule)
	return schedule
}

// makeBaseOld rewrites a manifest as 0.4.0 would have written it.
func (c archiveCluster) makeBaseOld(id string) {
	ctx, storage := c.t.Context(), c.storage()
	m := testutil.Result(backup.ReadManifest(ctx, storage, id))(c.t)
	m.Archive = backup.ArchiveStart{}
	testutil.Must(c.t, backup.DeleteManifest(ctx, storage, id), backup.WriteManifest(ctx, storage, m))
}

// awaitFinding waits until the text of a health check contains want. It begins with "ok " or "failed ", or is "absent".
func (c archiveCluster) awaitFinding(name, want string) {
	c.t.Helper()
	eventually(c.t, "the check "+name, func(ctx context.Context) error {
		health, err := c.admin.Findings(ctx)
		got := "absent"
		for _, check := range health.GetFindings() {
			if check.Name == name {
				got = map[bool]string{true: "ok ", false: "failed "}[check.Ok] + check.Detail
			}
		}
		if err == nil && !strings.Contains(got, want) {
			err = fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}

func TestAStandbySaysWhatElseWouldKeepItFromTakingOver(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, standby := storage.startCluster(t, "p", 1, 1, nil), storage.startCluster(t, "s", 1, 1, nil)
		source.archiveKeyspace()
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)
		m, k := source.procs[0].member(), source.procs[0].locateKeyspace()

		m.keyspaces.Catalog().NoteDamage(testContext(t), k.Catalog, true)
		standby.awaitFinding("standby", "failed the standby could not take over: keyspace test is damaged")

		laterLayout := wire.Sub{Code: wire.OpPut, Key: k.Rows.HeadKey(), Value: binary.AppendVarint(nil, 99)}
		source.check(cluster.MetaKV{Router: m.router}.Apply(testContext(t), []wire.Sub{laterLayout}))
		standby.awaitFinding("standby", "failed the standby could not take over: keyspace test cannot be read: the keyspace has layout 99")
		standby.awaitFinding("keyspaces", "failed some keyspaces cannot be read")

		editRecord(standby, placement.StandbyKey(), new(pb.ReplayState), func(s *pb.ReplayState) {
			*s = pb.ReplayState{Phase: pb.StandbyPhase_STANDBY_PHASE_SEEDING, Url: s3URL}
		})
		standby.awaitFinding("standby", "ok warning: the standby has not reached a restore point")
	})
}

func TestAKeyspaceThatIsBeingFilledIsNoObstacle(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p, ctx := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil).procs[0], testContext(t)
		keyspaces := manage.Restorer{Manager: p.member().keyspaceManager()}
		testutil.Must(t, keyspaces.Manager.Create(ctx, testKeyspace, catalog.Limits{}))
		k := p.locateKeyspace()
		for _, state := range []rows.State{rows.Loading, rows.Creating, rows.Damaged} {
			k.Head.State = state
			testutil.Must(t, (&rows.Batch{Rows: k.Rows}).Commit(ctx, &k.Head))
			obstacle := testutil.Result(keyspaces.Obstacle(ctx, rows.PrefixSpan(base.KeyspacePrefix(testKeyspace))))(t)
			if (obstacle != "") != (state == rows.Damaged) {
				t.Errorf("in state %v, the obstacle is %q", state, obstacle)
			}
		}
	})
}

func TestAnUpgradeExpiresNoTimelineThatWasMadeToStay(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, sc := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil), continuousSchedule()
		old := c.startArchive(sc)
		c.makeBaseOld(old.Base)
		sc.Cron, sc.Continuous = "@every 20s", false
		testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
		time.Sleep(65 * time.Second)
		if left := c.objects("/manifest"); len(left) != 1+int(sc.Keep) {
			t.Errorf("the manifests are %q", left)
		}
		c.wantRestored(backup.Timeline(old.Timeline).String(), "r/", c.scan("k"))
	})
}

// Rule B5. The location looks empty for both listings of a folder, and then comes back.
func TestRetentionBelievesNoEmptyListing(t *testing.T) {
	for name, folder := range map[string]string{"of backups": "", "of timelines": "archive/"} {
		runInVirtualTime(t, name, func(t *testing.T) {
			c, sc := newArchiveStorage(t).startCluster(t, "p", 1, 1, nil), continuousSchedule()
			c.startArchive(sc)
			sc.Spec.EndKey = []byte("k5") // the first timeline stays, because it has more keys
			c.startArchive(sc)
			if folder != "" { // only then would the backup of the first timeline count with the later ones
				sc.Spec.EndKey, sc.Continuous = []byte("l"), false
				editRecord(c, placement.BackupsKey(), new(pb.BackupCatalog), func(s *pb.BackupCatalog) { s.PastTimelines = nil })
				testutil.Result(c.admin.SetBackupSchedule(testContext(t), sc))(t)
			}
			time.Sleep(20 * time.Second)
			before, lies := slices.Concat(c.objects("/bases/"), c.objects("/manifest")), 2
			c.s3.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
				_, listed, _ := strings.Cut(r.URL.Query().Get("prefix"), "/")
				if !r.URL.Query().Has("list-type") || listed != folder || lies == 0 {
					return false
				}
				lies--
				fmt.Fprint(w, "<ListBucketResult/>")
				return true
			})
			editRecord(c, placement.BackupsKey(), new(pb.BackupCatalog), func(s *pb.BackupCatalog) { s.Schedules[0].Keep = 1 })
			time.Sleep(20 * time.Second)
			c.s3.SetHook(nil)
			if after := slices.Concat(c.objects("/bases/"), c.objects("/manifest")); lies > 0 || !slices.Equal(before, after) {
				t.Errorf("with %d empty listings to go, %q have become %q", lies, before, after)
			}
		})
	}
}
