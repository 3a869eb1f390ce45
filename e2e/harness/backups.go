package harness

import (
	"encoding/json"
	"testing"
	"time"
)

// StartWithBackups starts a cluster whose nodes keep backups in dir.
func StartWithBackups(t testing.TB, bin Binaries, nodes int, dir string, splits [][]byte) *Cluster {
	c := New(t, bin, nodes)
	for _, n := range c.Nodes {
		n.Args = append(n.Args, "--backup-dir", dir, "--pprof")
	}
	c.StartAll()
	c.Init(splits)
	c.WaitHealthy()
	return c
}

// BackupMoved is how much a backup or a restore has moved.
type BackupMoved struct {
	Rows, Bytes  int64
	ReadBytes    int64 `json:"read_bytes"`
	WrittenBytes int64 `json:"written_bytes"`
}

// Backup runs `shardctl backup`, and returns how much it has moved.
func (c *Cluster) Backup(args ...string) (moved BackupMoved, took time.Duration) {
	c.t.Helper()
	began := time.Now()
	out, errOut, code := c.Ctl(append([]string{"backup", "-o", "json"}, args...)...)
	if err := json.Unmarshal([]byte(out), &moved); code != 0 || err != nil || moved.Rows == 0 {
		c.t.Fatalf("backup %q: exit code %d, %v\n%s%s", args, code, err, out, errOut)
	}
	return moved, time.Since(began)
}
