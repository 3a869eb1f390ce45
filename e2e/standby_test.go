package e2e

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAStandbyTakesOverFromAKilledSource(t *testing.T) {
	parallel(t)
	failOver(t, "prod", "--backup-dir", t.TempDir())
}

func TestAStandbyTakesOverThroughAnEncryptedArchiveInS3(t *testing.T) {
	parallel(t)
	if _, err := exec.LookPath("minio"); err != nil {
		t.Skip("needs the server `minio` on PATH")
	}
	bucket, flags := harness.StartMinIO(t)
	keyFile := filepath.Join(t.TempDir(), "key")
	testutil.WriteFile(t, keyFile, strings.Repeat("5a", 32))
	failOver(t, bucket+"/prod", append(flags, "--backup-key-file", keyFile)...)
}

// failOver kills all nodes of a source while it takes transfers between shards, and promotes its standby. Every node gets the flags.
func failOver(t *testing.T, url string, flags ...string) {
	start := func(nodes int, splits [][]byte) *harness.Cluster {
		c := harness.New(t, binaries(t), nodes)
		for _, n := range c.Nodes {
			n.Args = append([]string{"--archive-interval", "1s"}, flags...)
		}
		c.StartAll()
		c.Init(splits)
		return c
	}
	expect := func(c *harness.Cluster, want string, args ...string) {
		t.Helper()
		out := c.MustCtl(args...)
		t.Logf("shardctl %s\n%s", strings.Join(args, " "), out)
		if !strings.Contains(out, want) {
			t.Fatalf("the output lacks %q", want)
		}
	}
	l := &workload.TransferLedger{Shards: [][]byte{[]byte("a"), []byte("b"), []byte("c"), []byte("d")}}
	source, standby := start(3, l.Shards[1:]), start(scale(1, 3), nil)
	stop := l.Start(t, source.DB(), pause(4))
	expect(source, "is set", "backup", "schedule", "set", "prod", url, "--continuous")
	source.AwaitRestorePoint(time.Time{})
	expect(standby, "standby", "backup", "restore", url, "--follow")
	expect(standby, "following", "backup", "status")
	if _, errOut, code := standby.Ctl("put", "a", "x"); code == 0 || !strings.Contains(errOut, "backup promote") {
		t.Fatalf("a write to the standby: exit code %d, %s", code, errOut)
	}

	before := l.Counts()
	source.AwaitRestorePoint(source.AwaitRestorePoint(time.Now())) // the first may have its cut before the transfers were counted
	expect(source, "the newest restore point is", "backup", "status")
	source.KillAll()
	stop()
	after := l.Counts()

	expect(standby, "the standby is promoted", "backup", "promote", "--yes")
	l.Check(t, standby.DB(), "", before, after)
	standby.MustCtl("put", "a", "x")
	expect(standby, "promoted", "backup", "status")
	expect(standby, "restore --at", "backup", "list", url)
	expect(standby, "archive", "backup", "verify", url)
	standby.Verify()
}
