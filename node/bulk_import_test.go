package node

import (
	"errors"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup/rowsort"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestABulkImportNeedsVersion9AndReachesTheArchiveAndTheStandby(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		source, upgrade := storage.startAtVersion8(t, "p")
		standby, _ := storage.startAtVersion8(t, "s")
		source.startArchive(continuousSchedule())
		testutil.Result(standby.admin.Restore(testContext(t), &pb.RestoreRequest{Url: s3URL, Follow: true}, nil))(t)

		rows := testutil.Result(rowsort.New(t.Context(), t.TempDir(), 1<<10))(t)
		defer rows.Close()
		testutil.Must(t, rows.Add(1, []byte("k2"), []byte("b"), 0), rows.Add(2, []byte("k1"), []byte("a"), 0))
		plan := testutil.Result(rows.Finish(0, func(float64) {}))(t)
		_, err := source.admin.BulkImport(testContext(t), plan, rows.Rows, nil)
		if !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "upgrade finalize") {
			t.Errorf("at version 8: %v", err)
		}

		upgrade()
		testutil.Result(source.admin.BulkImport(testContext(t), plan, rows.Rows, nil))(t)
		point := source.awaitPoint()
		want := source.scan("k")
		if want["k1"] != "a" || want["k2"] != "b" {
			t.Errorf("the source has %v", want)
		}
		standby.awaitStatus("the standby follows", func(s *pb.BackupCatalog) bool { return s.Standby.GetCut() >= point.Round })
		wantRows(t, "the standby", standby.scan("k"), want)
		source.wantRestored("latest", "r/", want)
	})
}
