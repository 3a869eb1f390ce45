package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/cli"
)

func TestARestoredClusterEqualsTheMomentOfItsBackup(t *testing.T) {
	parallel(t)
	dir, l := t.TempDir(), &workload.TransferLedger{Shards: [][]byte{[]byte("a"), []byte("b"), []byte("c"), []byte("d")}}
	source := harness.StartWithBackups(t, binaries(t), 3, dir, l.Shards[1:])
	stop := l.Start(t, source.DB(), time.Millisecond)
	source.Backup("create", "bank")
	before := l.Counts()
	source.Backup("create", "bank", "--incremental")
	after := l.Counts()

	if _, errOut, code := source.Ctl("backup", "restore", "bank"); code != cli.ExitConflict || !strings.Contains(errOut, "--to-prefix") {
		t.Fatalf("a restore over live rows: exit code %d, %s", code, errOut)
	}
	source.Backup("restore", "bank", "--to-prefix", "copy/")
	stop()
	l.Check(t, source.DB(), "copy/", before, after)
	source.Verify()

	target := harness.StartWithBackups(t, binaries(t), 1, dir, nil)
	target.Backup("restore", "bank")
	l.Check(t, target.DB(), "", before, after)
}
