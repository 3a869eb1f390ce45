package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// backupUser runs shardctl against a cluster of its own.
type backupUser struct {
	*testing.T
	site      site
	endpoints string
}

func newBackupUser(t *testing.T, tune func(*node.Config)) backupUser {
	s := newSite(t)
	u := backupUser{t, s, strings.Join(s.startNodes(3, tune), ",")}
	u.run("init --shards 4 "+u.endpoints, 0, "")
	u.run("health --wait --timeout 60s", 0, "")
	return u
}

// run checks the exit code of a command and a pattern in what it prints, and returns its output.
func (u backupUser) run(line string, code int, pattern string, more ...string) string {
	u.Helper()
	got, out, errOut := u.site.execute(u.endpoints, append(strings.Fields(line+" --timeout 2m"), more...)...)
	if got != code || !regexp.MustCompile(pattern).MatchString(out+errOut) || strings.Contains(out+errOut, "SECRET") {
		u.Fatalf("%s: exit code %d, want %d and %q:\n%s%s", line, got, code, pattern, out, errOut)
	}
	return out
}

func (u backupUser) list(url string) (list []struct{ ID, Base string }) {
	if err := json.Unmarshal([]byte(u.run("backup list -o json "+url, 0, "")), &list); err != nil {
		u.Fatal(err)
	}
	return list
}

func (u backupUser) until(what string, holds func() bool) {
	u.Helper()
	testutil.Poll{Limit: 2 * time.Minute, Every: pollInterval}.Until(u.T, what, holds)
}

// tour goes through the life cycle of backups at a URL, and leaves those of a schedule.
func (u backupUser) tour(url string) {
	u.run("backup verify "+url, cli.ExitNotFound, "no complete backup")
	u.run("txn put 0 a put user/1 b put user/2 c put user/3 d", 0, "")
	u.run("backup create "+url, 0, "full backup .* is done: 4 rows")
	u.run("del user/2", 0, "")
	u.run("backup create --incremental "+url, 0, "incremental backup .* is done: 3 rows")
	u.run("backup cancel", cli.ExitConflict, "too late")
	list := u.list(url)
	u.run("backup delete --yes "+url, 0, "is deleted", list[0].ID)
	u.run("backup verify "+url, 0, "is intact: 3 rows")
	u.run("backup restore "+url+" user/ --prefix --to-prefix old/", 0, "restored 2 rows")
	u.run("get old/3", 0, "d")
	u.run("txn del old/1 del old/3", 0, "")
	u.run("backup delete --yes "+url, 0, "is deleted", list[1].ID)
	u.run("backup list "+url, 0, "no backups")

	u.run("backup schedule set s "+url+" user/ --prefix --incremental --keep 1", 0, "is set", "--cron", "@every 1s")
	u.until("retention", func() bool {
		list := u.list(url)
		return len(list) > 0 && list[0].Base != ""
	})
	u.run("backup schedule list", 0, `s +@every 1s +incremental +newest 1 +(now|.* ago)`)
	u.run("backup schedule remove s", 0, "its backups are kept")
	u.run("backup watch", 0, "is done")
	u.run("backup verify "+url, 0, "is intact: 2 rows")
	u.run("backup status", 0, "incremental +done")
}

func TestBackupsInAFolder(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir, audit := t.TempDir(), t.TempDir()
		u := newBackupUser(t, func(c *node.Config) {
			c.Settings.Backup.Dir, c.Audit.Log = dir, filepath.Join(audit, filepath.Base(c.DataDir))
		})
		u.run("backup create "+audit, cli.ExitUsage, "backup-dir")
		u.run("backup create s3://id:SECRET@bucket", cli.ExitUsage, "must not contain credentials")
		u.run("backup delete --yes s3://id:SECRET@bucket 20300101-000000.000", cli.ExitUsage, "must not contain credentials")
		u.run("backup create s3:bucket/b", cli.ExitUsage, "mistyped")
		u.run("backup list s3//bucket/b", cli.ExitUsage, "mistyped")
		u.run("backup create b --start b --end a", cli.ExitUsage, "less than the end")
		u.run("backup schedule set s b --cron daily", cli.ExitUsage, "@daily")
		u.tour("b")
		u.until("line in the audit log, or one with a secret", func() bool {
			text, _ := exec.Command("sh", "-c", `cat "$0"/*`, audit).Output()
			return strings.Contains(string(text), `"schedule":"s"`) && !strings.Contains(string(text), "SECRET")
		})

		files, _ := filepath.Glob(dir + "/b/*/data/*.rows")
		for _, f := range files {
			if err := os.Truncate(f, 9); err != nil {
				t.Fatal(err)
			}
		}
		u.run("backup verify b", cli.ExitFailed, `\.rows is damaged`)
		backupUser{t, u.site, u.site.refusing()}.run("backup verify --direct -o json "+dir+"/b", cli.ExitFailed, `"ok": false`)
	})
}

func TestAScheduleKeepsWhatIsNotNamed(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		u := newBackupUser(t, func(c *node.Config) { c.Settings.Backup.Dir = dir })
		set := func(args string) (s map[string]any) {
			t.Helper()
			if err := json.Unmarshal([]byte(u.run("backup schedule set -o json s b "+args, 0, "")), &s); err != nil {
				t.Fatal(err)
			}
			maps.DeleteFunc(s, func(name string, _ any) bool { return name == "next" || name == "last_good" })
			return s
		}
		defaults := set("--cron @daily")
		if defaults["keep"] != 7.0 || defaults["keep_for_ms"] != 7*24*3600e3 {
			t.Errorf("a schedule without limits: %v", defaults)
		}
		want := set("user/ --prefix --keep 30 --keep-for 60d --incremental --continuous --full-every 2d --rate 1MiB")
		want["cron"] = "@weekly"
		if got := set("--cron @weekly"); !reflect.DeepEqual(got, want) {
			t.Errorf("a new time has made %v of %v", got, want)
		}
		defaults["keep_for_ms"] = 0.0
		got := set("--cron=@daily --keep=7 --keep-for=0 --incremental=false --continuous=false --full-every=7d --rate=0 --start=")
		if !reflect.DeepEqual(got, defaults) {
			t.Errorf("with everything named: %v, want %v", got, defaults)
		}

		u.run("backup schedule set s b --keep 30", 0, "", "--cron", "@every 1s")
		u.until("ten backups", func() bool { return len(u.list("b")) >= 10 })
		u.run("backup schedule remove s", 0, "")
		u.run("backup schedule set s b", cli.ExitUsage, "(?s)could delete some.*--keep")
		u.run("backup schedule set s b --keep 30", 0, "keeps the newest 30;")
	})
}

func TestAFolderThatIsNotSharedIsNoticed(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		u := newBackupUser(t, func(c *node.Config) { c.Settings.Backup.Dir = t.TempDir() })
		u.run("backup create b", cli.ExitFailed, "is not shared")
		u.run("backup schedule set s b", 0, "")
		u.until("finding", func() bool {
			code, out, _ := u.site.execute(u.endpoints, "health")
			return code == cli.ExitUnhealthy && strings.Contains(out, "backup schedule list")
		})
	})
}

// startMinIO runs a server on loopback that asks no other host anything, and returns its address.
func startMinIO(t *testing.T, user, password string) string {
	if _, err := exec.LookPath("minio"); err != nil || testing.Short() {
		t.Skip("backups in S3 are NOT tested: that needs the server `minio` on PATH, and no -short")
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
	cmd := exec.CommandContext(t.Context(), "minio", "server", "--quiet", "--address", l.Addr().String(), t.TempDir())
	cmd.Env = []string{"HOME=" + t.TempDir(), "MINIO_ROOT_USER=" + user, "MINIO_ROOT_PASSWORD=" + password,
		"MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", "MINIO_BROWSER=off"}
	cmd.Stderr = t.Output()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test kills it
	return l.Addr().String()
}

// This test runs on the real clock, because MinIO is a real process.
func TestBackupsInS3(t *testing.T) {
	const user, password = "tester", "SECRET#of/the+test"
	t.Setenv("AWS_PROFILE", "")
	addr, v := startMinIO(t, user, password), &vault{t: t, dir: t.TempDir()}
	keys := func(secret string) string {
		return v.file("keys", fmt.Sprintf("[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", user, secret))
	}
	access := node.BackupAccess{S3Endpoint: "http://" + addr, S3CredentialsFile: keys("wrong SECRET")}
	tune := func(c *node.Config) { c.Settings.Backup = access }
	u := newBackupUser(t, tune)
	s3, err := minio.New(addr, &minio.Options{Creds: credentials.NewStaticV4(user, password, "")})
	if err != nil {
		t.Fatal(err)
	}
	u.until("bucket", func() bool { return s3.MakeBucket(t.Context(), "backups", minio.MakeBucketOptions{}) == nil })
	u.run("backup create s3://backups", cli.ExitUsage, "check the credentials")
	keys(password)
	u.run("backup create s3://missing", cli.ExitUsage, "does not exist")
	u.tour("s3://backups/a/b+ü/")
	u.run("backup create s3://backups", 0, "is done: 3 rows")
	u.run("backup delete --yes s3://backups", 0, "", u.list("s3://backups")[0].ID)
	for o := range s3.ListObjectsIter(t.Context(), "backups", minio.ListObjectsOptions{Recursive: true}) {
		if !strings.HasPrefix(o.Key, "a/b+ü/") {
			t.Errorf("left over: %s, %v", o.Key, o.Err)
		}
	}
	u.noticesDeletionBy(newBackupUser(t, tune), "s3://backups/shared")
}

// noticesDeletionBy has another cluster delete the only backup of a schedule.
func (u backupUser) noticesDeletionBy(other backupUser, url string) {
	u.run("backup schedule set nightly "+url, 0, "is set")
	u.until("a backup", func() bool { return strings.Contains(u.run("backup status", 0, ""), " at "+url+"; taken") })
	u.run("health", 0, `backups +ok +the newest backup(?s:.*)checked`)
	other.run("backup delete --yes "+url, 0, "is deleted", u.list(url)[0].ID)
	u.until("the loss", func() bool { return strings.Contains(u.run("backup status", 0, ""), "is missing") })
	u.run("health", cli.ExitUnhealthy, `backups +BAD +the last backup of schedule(?s:.*)checked`)
	u.run("backup schedule list", 0, "nightly .* never")
	if status := u.run("backup status", 0, ""); strings.Contains(status, "newest backup of all keys") {
		u.Errorf("a backup is still named:\n%s", status)
	}
}

func TestABackupThatAnotherClusterDeletesIsMissed(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		tune := func(c *node.Config) { c.Settings.Backup.Dir = dir }
		newBackupUser(t, tune).noticesDeletionBy(newBackupUser(t, tune), "shared")
	})
}
