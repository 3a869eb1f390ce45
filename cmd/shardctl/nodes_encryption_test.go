package main

import (
	"archive/zip"
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestEncryptionSaysWhenAKeyMayBeDestroyed(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		oldKey, newKey := strings.Repeat("a1", 32)+"\n", strings.Repeat("b2", 32)+"\n"
		ids := testutil.Result(keyfile.Parse(oldKey + newKey))(t).IDs()
		file := testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), oldKey)
		backupKeys := testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), strings.Repeat("c3", 32))
		keyed := func(c *node.Config) {
			c.Settings.Backup.KeyFile = backupKeys
			c.Settings.StoreKeyFile, c.SettingsText = file, map[string]string{"store-key-file": file, "audit-keys": "plain"}
		}
		s := newSite(t)
		addrs := append(s.startNodes(1, func(c *node.Config) { c.Settings.StoreKeyFile = keyfile.None }), s.startNodes(2, keyed)...)
		run := func(line string, want int, pattern string) string {
			t.Helper()
			code, stdout, stderr := s.execute(addrs[0], strings.Fields(line)...)
			if code != want && want >= 0 || !regexp.MustCompile("(?s)"+pattern).MatchString(stdout+stderr) {
				t.Fatalf("%s: exit code %d, want %d and %q:\n%s%s", line, code, want, pattern, stdout, stderr)
			}
			return stdout
		}
		restart := func(i int, free uint64) {
			m := s.Machines()[i]
			testutil.Must(t, m.Stop())
			m.Disk().SetFree(free)
			s.start(m, keyed)
			time.Sleep(5 * time.Second)
		}
		keepsAll := func(want int, pattern string) {
			t.Helper()
			if out := run("nodes encryption", want, pattern); strings.Contains(out, "destroyed") {
				t.Fatalf("a key that is needed may be destroyed:\n%s", out)
			}
		}
		run("init "+strings.Join(addrs, " "), 0, "")
		run("put a 1", 0, "")
		keepsAll(0, fmt.Sprintf(`n1\s+none\s+current.*n2\s+%s\s+current`, ids[0]))

		for _, appended := range []string{"none", newKey} {
			testutil.WriteFile(t, file, oldKey+appended)
			keepsAll(cli.ExitUnhealthy, "n2 still writes with the key "+ids[0]+".*make it the first line")
		}
		restart(1, 1<<40)
		keepsAll(cli.ExitUnhealthy, "n2 still writes with the key "+ids[0]+", and is not known to have used the key "+ids[1])

		testutil.WriteFile(t, file, newKey)
		keepsAll(cli.ExitUnhealthy, "n2: the next start will fail: store-key-file no longer has the key "+ids[0])
		testutil.WriteFile(t, file, newKey+oldKey)
		keepsAll(cli.ExitUnhealthy, "n2: store-key-file now begins with the key "+ids[1])

		restart(1, 1<<40)
		restart(2, 100<<20)
		keepsAll(cli.ExitUnhealthy, fmt.Sprintf(`n2\s+%s\s+unused.*n3\s+%[1]s\s+converting.*n3 cannot go on: .*too little disk space`, ids[0]))
		run("health", -1, "encryption.*under the key "+ids[0]+".*the conversion is blocked")
		s.Machines()[2].Disk().SetFree(1 << 40)
		time.Sleep(time.Minute)
		restart(1, 1<<40) // the nodes remember which key is the old one
		restart(2, 1<<40)
		run("nodes encryption", 0, "No node needs the key "+ids[0])
		run("nodes encryption -o json", 0, `"unused_keys":\s*\[\s*"`+ids[0]+`"\s*\]`)
		run("doctor disk.encryption", 0, "under the key "+ids[1]+".*the audit log has keys")
		run("get a", 0, "1")

		report := filepath.Join(t.TempDir(), "report.zip")
		run("debug zip "+report, 0, "")
		archive, all := testutil.Result(zip.OpenReader(report))(t), ""
		defer archive.Close()
		for _, f := range archive.File {
			all += string(testutil.Result(io.ReadAll(testutil.Result(f.Open())(t)))(t))
		}
		if strings.Contains(all, oldKey[:16]) || strings.Contains(all, newKey[:16]) || !strings.Contains(all, `key_bytes{key="`+ids[1]) {
			t.Error("the debug archive has a key, or lacks the metric with its id")
		}

		testutil.WriteFile(t, backupKeys, oldKey)
		keepsAll(0, "Remove the key "+ids[0]+" from store-key-file, but keep it")
		testutil.WriteFile(t, backupKeys, "")
		keepsAll(cli.ExitUnhealthy, "n2: backup-key-file: .*has no key")

		testutil.Must(t, s.Machines()[2].Stop())
		keepsAll(cli.ExitUnreachable, `n3\s+-\s+unknown`)
	})
}
