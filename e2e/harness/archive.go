package harness

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/testutil"
)

// StartMinIO runs the S3 server `minio` on loopback until the test ends. It returns the URL of an empty bucket, and the flags with
// which a node reaches it. The server asks no other host anything.
func StartMinIO(t testing.TB) (url string, flags []string) {
	t.Helper()
	const user, password, bucket = "tester", "password-of-the-test", "backups"
	dir, addr := t.TempDir(), FreePorts(t, 1)[0]
	data, keys := filepath.Join(dir, "data"), filepath.Join(dir, "keys")
	testutil.Must(t, os.MkdirAll(filepath.Join(data, bucket), 0o700))
	testutil.WriteFile(t, keys, fmt.Sprintf("[%s]\naws_access_key_id = %s\naws_secret_access_key = %s\n",
		cmp.Or(os.Getenv("AWS_PROFILE"), "default"), user, password))
	cmd := exec.CommandContext(t.Context(), "minio", "server", "--quiet", "--address", addr, data)
	cmd.Env = []string{"HOME=" + dir, "MINIO_ROOT_USER=" + user, "MINIO_ROOT_PASSWORD=" + password,
		"MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", "MINIO_BROWSER=off"}
	cmd.Stderr = t.Output()
	testutil.Must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test kills it
	workload.MustUntil(t, "MinIO is ready", func(ctx context.Context) error {
		_, err := Fetch(ctx, "http://"+addr+"/minio/health/cluster")
		return err
	})
	return "s3://" + bucket, []string{"--backup-s3-endpoint", "http://" + addr, "--backup-s3-region", "us-east-1", "--backup-s3-credentials-file", keys}
}

// AwaitRestorePoint waits until the destination of the cluster's archive has a restore point that is later than a time, and returns
// its time. An idle cluster makes only one a minute.
func (c *Cluster) AwaitRestorePoint(after time.Time) time.Time {
	c.t.Helper()
	var point time.Time
	c.Until("a restore point", func(ctx context.Context) error {
		status, err := c.Admin.BackupStatus(ctx)
		if err != nil {
			return err
		}
		a := status.GetArchive()
		point = time.UnixMilli(int64(a.GetMomentMs()))
		if a.GetBase() == "" || !point.After(after) {
			return fmt.Errorf("the archive is %v", a)
		}
		return nil
	})
	return point
}

// KillAll ends all nodes with SIGKILL, at the same time.
func (c *Cluster) KillAll() {
	var wg sync.WaitGroup
	for _, n := range c.Nodes {
		if n.Proc != nil {
			wg.Go(n.Proc.Kill)
		}
	}
	wg.Wait()
}
