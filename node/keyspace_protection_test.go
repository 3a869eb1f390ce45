package node

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

func wantRestoreNote(t *testing.T, resp *pb.RestoreResponse, text string) {
	t.Helper()
	if !strings.Contains(strings.Join(resp.Notes, "\n"), text) {
		t.Errorf("the notes are %q, want %q", resp.Notes, text)
	}
}

func TestARestoreUnderAnotherPrefixShowsNoRowsOfKeyspaces(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		storage := newArchiveStorage(t)
		p := startEtcd(t, 1, func(cfg *Config) { cfg.Settings.Backup, cfg.Settings.ArchiveInterval = storage.access, time.Second })[0]
		source, fresh := storage.connect(t, []*proc{p.proc}), storage.startCluster(t, "f", 1, 1, nil)
		p.mustPut("secret", "1", 0)
		usersAt(dialPort(t, p.etcdAddr, nil), t).addTenant("blue")
		for _, key := range []string{"_etcd/own/settings/a", "plain"} {
			testutil.Result(pb.NewKVServiceClient(p.conn).Put(testContext(t), &pb.PutRequest{Key: []byte(key), Value: []byte("v")}))(t)
		}
		sc := continuousSchedule()
		sc.Spec.StartKey, sc.Spec.EndKey = nil, nil
		source.startArchive(sc)
		mustCreateKeyspace(p, "later")
		p.mustPut("secret", "2", 0)
		source.awaitPoint()

		target := fresh.procs[0]
		id := testutil.Result(pb.NewBackupServiceClient(p.conn).ListBackups(testContext(t), &pb.ListBackupsRequest{Url: s3URL}))(t).Backups[0].Id
		_, err := target.tryRestore(&pb.RestoreRequest{
			Url: s3URL, BackupId: id, Prefix: base.KeyspacePrefix(testKeyspace), ToPrefix: []byte("named/"),
		})
		wantPortError(t, "a prefix that names the keyspace", err, codes.FailedPrecondition, "--to-keyspace")
		for _, c := range [][2]string{{"_etcd/absent/", "named/"}, {"_etcd/a", "_etcd/b"}} {
			_, err = target.tryRestore(&pb.RestoreRequest{Url: s3URL, Follow: true, Token: "t", Prefix: []byte(c[0]), ToPrefix: []byte(c[1])})
			wantPortError(t, "a standby of "+c[0], err, codes.FailedPrecondition, "trailing slash")
		}
		for i, c := range []struct {
			req  *pb.RestoreRequest
			rows int
		}{
			{&pb.RestoreRequest{BackupId: id, DryRun: true}, 0}, {&pb.RestoreRequest{BackupId: id}, 2}, {&pb.RestoreRequest{At: "latest"}, 2},
			{&pb.RestoreRequest{BackupId: id, Prefix: []byte("_e")}, 1}, {&pb.RestoreRequest{Follow: true, Token: "t"}, 1},
		} {
			c.req.Url, c.req.ToPrefix = s3URL, fmt.Appendf(nil, "old%d/", i)
			wantRestoreNote(t, target.mustRestore(c.req), "left out")
			got := fresh.scan(string(c.req.ToPrefix))
			delete(got, "kk000-tick") // awaitPoint has written it
			if len(got) != c.rows {
				t.Errorf("%v has restored %v, want %d rows", c.req, got, c.rows)
			}
		}
		second := storage.startCluster(t, "g", 1, 1, nil)
		second.procs[0].mustRestore(&pb.RestoreRequest{
			Url: s3URL, Follow: true, Token: "t", Prefix: []byte("_etcd/own/settings/"), ToPrefix: []byte("own/"),
		})
		if got := second.scan("own/"); len(got) != 1 {
			t.Errorf("a standby of a prefix that no keyspace can have holds %v, want one row", got)
		}
	})
}

func TestAReplacementSaysWhatHappensToTheUsers(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps, _ := startWithBackups(t, 1)
		p, nobody := ps[0], usersAt(dialPort(t, ps[0].etcdAddr, nil), t)
		p.backUpAll("open")
		nobody.addUser("root", "root", "root")
		nobody.enable()
		p.backUpAll("closed")
		for _, c := range [][2]string{{"closed", "repeat any later revocation"}, {"open", "without authentication"}} {
			for _, dryRun := range []bool{true, false} {
				var last *pb.RestoreResponse
				req := &pb.RestoreRequest{Url: c[0], ReplaceKeyspaces: true, DryRun: dryRun}
				// The ports would demand an admin with a name.
				testutil.Must(t, p.member().restores.Restore(testContext(t), req, func(r *pb.RestoreResponse) error { last = r; return nil }))
				wantRestoreNote(t, last, c[1])
			}
		}
	})
}
