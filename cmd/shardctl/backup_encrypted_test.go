package main

import (
	"archive/zip"
	"bytes"
	"encoding/hex"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

func TestEncryptedBackups(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		oldKey, newKey := strings.Repeat("5ec4e701", 8), strings.Repeat("5ec4e702", 8)
		dir, own, s3 := t.TempDir(), t.TempDir(), new(s3test.Server)
		s3test.WriteKeys(t, own+"/s3", "tester")
		var keyFiles []string
		var log locked
		u := newBackupUser(t, func(c *node.Config) {
			file := testutil.WriteFile(t, filepath.Join(t.TempDir(), "keys"), oldKey)
			keyFiles = append(keyFiles, file)
			c.Settings.Backup = backup.WithS3Transport(
				backup.Access{Dir: dir, KeyFile: file, S3Endpoint: "http://s3.test", S3CredentialsFile: own + "/s3"}, s3)
			c.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
			c.Audit.Log = filepath.Join(own, filepath.Base(c.DataDir))
		})
		setKeys := func(files []string, keys ...string) (ids []string) {
			for _, file := range files {
				testutil.WriteFile(t, file, strings.Join(keys, "\n"))
			}
			ids, err := backup.KeyIDs(files[0])
			if err != nil {
				t.Fatal(err)
			}
			return ids
		}
		u.tour("s3://" + s3test.Bucket + "/b")

		// A rotation.
		oldID := setKeys(keyFiles, oldKey)[0]
		u.run("backup create b", 0, "is done: 3 rows.*, encrypted with the key "+oldID)
		newID := setKeys(keyFiles[:1], newKey, oldKey)[0]
		u.run("backup create b", cli.ExitUsage, "backup-key-file of n. lacks the key "+newID)
		setKeys(keyFiles, newKey, oldKey)
		u.run("backup create --incremental b", 0, "full backup .* the key "+newID)
		u.run("put user/1 changed", 0, "")
		u.run("backup create --incremental b", 0, "incremental backup .* the key "+newID)
		u.run("backup list b", 0, "(?s)ENCRYPTION.*"+oldID+".*"+newID)
		first := u.list("b")[0].ID
		u.run("backup restore b --to-prefix first/", 0, "restored 3 rows", first)
		u.run("backup restore b --to-prefix last/", 0, "restored 3 rows")
		u.run("get last/user/1", 0, "changed")

		// The old key is removed too early, first at one node.
		missing := "needs the encryption key " + oldID + ", but backup-key-file has only " + newID
		setKeys(keyFiles[2:], newKey)
		u.run("backup restore b --to-prefix again/ --dry-run", cli.ExitUsage, missing, first)
		setKeys(keyFiles, newKey)
		u.run("backup list b", 0, "(?s)unusable.*"+missing)
		for _, command := range []string{"verify", "restore", "delete --yes"} {
			u.run("backup "+command+" b", cli.ExitUsage, missing, first)
		}
		u.run("backup schedule set s b --keep 1", 0, "")
		u.run("backup watch", 0, "is done")
		u.run("backup schedule list", 0, "ENCRYPTED\n.* yes")
		u.run("backup schedule remove s", 0, "")
		setKeys(keyFiles, newKey, oldKey)
		u.run("backup verify b", 0, "is intact: 3 rows", first)

		u.run("backup verify --direct "+dir+"/b", cli.ExitUsage, "(?s)backup-key-file is not set.*SHARDD_BACKUP_KEY_FILE")
		var out bytes.Buffer
		root := newRoot(func(name string) string {
			return map[string]string{"SHARDD_BACKUP_KEY_FILE": keyFiles[0], "SHARDCTL_CONFIG": os.DevNull}[name]
		}, networkOf(u.site.Dial))
		if code := cli.Execute(t.Context(), root, []string{"backup", "verify", "--direct", dir + "/b"}, nil, &out, &out); code != 0 {
			t.Errorf("verify --direct with the key file: %d: %s", code, &out)
		}

		files, _ := filepath.Glob(dir + "/b/" + first + "/data/*.rows")
		if err := os.Truncate(files[0], 60); err != nil {
			t.Fatal(err)
		}
		u.run("backup verify b", cli.ExitFailed, `\.rows is damaged`, first)
		u.run("backup restore b --to-prefix damaged/", cli.ExitFailed, `\.rows is damaged`, first)

		u.run("debug zip "+own+"/debug.zip", 0, "")
		bundle, err := zip.OpenReader(own + "/debug.zip")
		if err != nil {
			t.Fatal(err)
		}
		defer bundle.Close()
		log.mu.Lock()
		seen := log.b.String()
		log.mu.Unlock()
		seen += u.run("backup status -o json", 0, newID)
		for _, tree := range []fs.FS{bundle, os.DirFS(own), os.DirFS(dir)} {
			_ = fs.WalkDir(tree, ".", func(name string, _ fs.DirEntry, _ error) error {
				text, _ := fs.ReadFile(tree, name) // a directory has none
				seen += string(text)
				return nil
			})
		}
		for _, key := range []string{oldKey, newKey} {
			if raw, _ := hex.DecodeString(key); strings.Contains(seen, key) || strings.Contains(seen, string(raw)) {
				t.Error("a key is in a log, the debug bundle, a backup or the status")
			}
		}
		if !strings.Contains(seen, "backup job ended") {
			t.Error("the logs were not searched")
		}
	})
}
