package httpapi_test

import (
	"errors"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestAFeedResumesUntilItsTimelineEnds(t *testing.T) {
	dir := t.TempDir()
	run(t, options{tune: func(cfg *node.Config) { cfg.Settings.Backup.Dir = dir }}, func(t *testing.T, s *server) {
		const feed = "GET /v1/changes?prefix=a/"
		s.do(feed, "").want(409, "has no archive")
		s.do(feed+"&cursor=", "").want(400, "cursor")
		s.do(feed+"&after=2030-01-31T11:58", "").want(400, "no time zone")
		s.do(feed+"&after=latest&cursor=x", "").want(400, "cannot be combined")

		s.do("PUT /v1/kv/a/1?ttl=1h", "one").want(200)
		backups := pb.NewBackupServiceClient(s.conn)
		schedule := &pb.BackupSchedule{Name: "all", Cron: "@daily", Keep: 2, Continuous: true, Spec: &pb.BackupSpec{Url: "all"}}
		testutil.Result(backups.SetBackupSchedule(t.Context(), &pb.SetBackupScheduleRequest{Schedule: schedule}))(t)
		eventually(t, func() error {
			status, err := backups.BackupStatus(t.Context(), &pb.BackupStatusRequest{})
			if err == nil && status.GetCatalog().GetArchive().GetBase() == "" {
				return errors.New("the archive has no base")
			}
			return err
		})
		w := s.watch(feed, "")
		w.want("reset a/ a0")
		if row := w.want("row a/1 one"); row.Expires == "" || row.Version == "" {
			t.Errorf("the row is %+v", row)
		}
		cursor := w.want("mark").Cursor
		latest := s.watch(feed+"&after=latest", "")
		latest.want("mark")

		// A feed orders only the changes of one key, and a mark may come between any two. So each write waits for its mark.
		s.do("PUT /v1/kv/a/2", "two").want(200)
		w.want("put a/2 two")
		w.want("mark")
		s.do("DELETE /v1/kv/a/1", "").want(200)
		w.want("delete a/1")
		w.want("mark")
		for _, w := range []*watcher{latest, s.watch(feed+"&cursor="+cursor, "")} {
			for _, event := range []string{"put a/2 two", "mark", "delete a/1", "mark"} {
				w.want(event)
			}
		}
		testutil.Result(backups.RemoveBackupSchedule(t.Context(), &pb.RemoveBackupScheduleRequest{Name: "all"}))(t)
		w.want("lost OUT_OF_RANGE")
		w.wantEnd()
		s.do(feed, "").want(409, "has no archive")
	})
}
