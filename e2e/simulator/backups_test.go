package simulator

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The faults in this file try to make the cluster lose backups, or stop making them.

// backupWithin is how long a step of a backup may take while a storm goes on.
const backupWithin = 10 * time.Minute

// backupStorage is the folder and the S3 service of a cluster.
type backupStorage struct {
	s3     *s3test.Server
	access backup.Access
	// route, if it is set, returns the way of one node to S3.
	route func(*member) http.RoundTripper
}

// newBackupStorage encrypts in every second seed.
func newBackupStorage(t *testing.T, seed int64) backupStorage {
	s3, keys := new(s3test.Server), filepath.Join(t.TempDir(), "keys")
	s3test.WriteKeys(t, keys, "simulated")
	access := backup.Access{Dir: t.TempDir(), S3Endpoint: "http://s3.test", S3Region: "test", S3CredentialsFile: keys, KeyFile: "none"}
	if seed%2 == 0 {
		access.KeyFile = testutil.WriteFile(t, filepath.Join(t.TempDir(), "backup.keys"), fmt.Sprintf("%064x\n", uint64(seed)))
	}
	return backupStorage{s3: s3, access: backup.WithS3Transport(access, s3)}
}

// transfersTo returns a small backup to a URL that belongs to one fault of one storm.
func (in *incident) transfersTo(name string) *pb.BackupSpec {
	return &pb.BackupSpec{
		Url: fmt.Sprintf("s3://%s/%s%d", s3test.Bucket, name, in.storm.round), Incremental: true,
		StartKey: []byte(transferPrefix), EndKey: base.PrefixEnd([]byte(transferPrefix)),
	}
}

// eventually reports a failure unless try succeeds within backupWithin. It returns whether the simulation goes on.
func (in *incident) eventually(what string, try func(context.Context) error) bool {
	if err := in.retry(backupWithin, try); err != nil {
		in.timeline.Errorf("expected that %s: %v", what, err)
	}
	return !in.t.Failed()
}

// runBackupJob starts a job and waits for its end. It returns "" if the job was not accepted, or is not done.
func (in *incident) runBackupJob(what string, start func(context.Context) (*pb.BackupJob, error)) (id string) {
	var job *pb.BackupJob
	if !in.request(func(ctx context.Context) (err error) {
		job, err = start(ctx)
		return err
	}, "%s", what) {
		return ""
	}
	id = job.GetId()
	if !in.eventually("job "+id+" ends", func(ctx context.Context) (err error) {
		job, err = in.admin.WaitBackup(ctx, id, nil)
		return err
	}) {
		return ""
	}
	if job.GetState() != pb.BackupState_BACKUP_STATE_DONE {
		in.timeline.Errorf("job %s is not done: %v", id, job)
		return ""
	}
	return id
}

// hideBackupOnce makes S3 give one wrong response, which says that a backup does not exist.
func (in *incident) hideBackupOnce(url, id string) {
	folder := strings.TrimPrefix(url, "s3://"+s3test.Bucket+"/") + "/"
	how, struck := pick(in.dice, "the 404 page of a proxy", "NoSuchKey", "an empty listing"), false
	in.timeline.Logf("S3 will hide backup %s once, with %s", id, how)
	in.backups.s3.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
		switch {
		case struck:
			return false
		case how == "an empty listing" && r.URL.Query().Get("prefix") == folder:
			fmt.Fprint(w, "<ListBucketResult/>")
		case how == "an empty listing" || key != folder+id+"/manifest.json":
			return false
		case how == "NoSuchKey":
			s3test.Error(w, http.StatusNotFound, how)
		default:
			http.NotFound(w, r)
		}
		struck = true
		return true
	})
}

// wrongResponseOfS3 hides a backup once while another one is deleted, and once while the newest is looked for.
func (in *incident) wrongResponseOfS3() bool {
	if !in.storm.once("a wrong response of S3") {
		return false
	}
	defer in.backups.s3.SetHook(nil)
	spec := in.transfersTo("hidden")
	var ids []string
	for range 2 {
		id := in.runBackupJob("back up to "+spec.Url, func(ctx context.Context) (*pb.BackupJob, error) { return in.admin.CreateBackup(ctx, spec) })
		if id == "" {
			return false
		}
		ids = append(ids, id)
	}
	verify := func(id, want string) bool {
		var resp *pb.VerifyBackupResponse
		if !in.eventually("a backup at "+spec.Url+" is verified", func(ctx context.Context) (err error) {
			resp, err = in.admin.VerifyBackup(ctx, spec.Url, id, nil)
			return err
		}) {
			return false
		}
		if resp.GetBackup().GetId() != want || len(resp.GetProblems()) > 0 {
			in.timeline.Errorf("backup %s should be found and be whole: %v", want, resp)
		}
		return !in.t.Failed()
	}
	if in.hideBackupOnce(spec.Url, ids[1]); !verify("", ids[1]) {
		return true
	}
	ids = shuffled(in.dice, ids)
	kept, dropped := ids[0], ids[1]
	in.hideBackupOnce(spec.Url, kept)
	in.runBackupJob("delete backup "+dropped, func(ctx context.Context) (*pb.BackupJob, error) {
		return in.admin.DeleteBackup(ctx, spec.Url, dropped)
	})
	in.backups.s3.SetHook(nil)
	verify(kept, kept)
	return true
}

// clockAheadOfSchedule puts the clock of the coordinator ahead while a schedule runs, and then right again. The schedule must go
// on, and must delete no backup, since all are young.
func (in *incident) clockAheadOfSchedule() bool {
	const period, keepFor = 10 * time.Second, 55 * time.Minute
	// The workloads allow for no larger jump than clockError. And a clock that has been wrong for as long as keepFor is believed.
	if in.scenario.clockError <= keepFor || slices.ContainsFunc(in.all(), func(m *member) bool { return m.Clock.Boot() > keepFor/2 }) ||
		!in.storm.once("a schedule of backups") {
		return false
	}
	sc := &pb.BackupSchedule{
		Name: "often", Cron: "@every " + period.String(), Keep: 1, KeepMs: uint64(keepFor.Milliseconds()), Spec: in.transfersTo("scheduled"),
	}
	in.timeline.Logf("backups to %s are scheduled", sc.Spec.Url)
	defer in.eventually("the schedule is removed", func(ctx context.Context) error {
		if err := in.admin.RemoveBackupSchedule(ctx, sc.Name); !errors.Is(err, admin.ErrNotFound) {
			return err
		}
		return nil
	})
	var seen []string
	awaitBackups := func(more int) bool {
		want := -1
		return in.eventually("the schedule makes backups", func(ctx context.Context) error {
			list, err := in.admin.ListBackups(ctx, sc.Spec.Url)
			if err != nil {
				return err
			}
			var ids []string
			for _, b := range list {
				ids = append(ids, b.GetId())
			}
			if i := slices.IndexFunc(seen, func(id string) bool { return !slices.Contains(ids, id) }); i >= 0 {
				in.timeline.Errorf("retention has deleted backup %s, which is younger than %s", seen[i], keepFor)
			}
			if seen = ids; want < 0 {
				want = len(ids) + more
			}
			if len(ids) < want {
				return fmt.Errorf("there are only %v", ids)
			}
			return nil
		})
	}
	if !in.eventually("the schedule is set", func(ctx context.Context) error {
		_, err := in.admin.SetBackupSchedule(ctx, sc)
		return err
	}) || !awaitBackups(1) {
		return false
	}
	in.target = in.storm.knownShards()[0].GetLeader()
	m := in.victim()
	if m == nil {
		return false
	}
	in.strike("the clock of %s is ahead by %s, for %s", m, in.scenario.clockError, 2*period)
	m.Clock.SetOffset(in.scenario.clockError)
	time.Sleep(2 * period)
	in.strike("the clock of %s is right again", m)
	m.Clock.SetOffset(0)
	in.release(in.victims...)
	in.victims = nil
	awaitBackups(2) // one may have been in flight
	return true
}
