package backup

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestAFolderOfAGroupStaysOpenToTheGroup(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o077)) // as in the systemd unit
	for mode, want := range map[fs.FileMode]struct{ dirs, files fs.FileMode }{
		0o775 | fs.ModeSetgid: {0o770, 0o640},
		0o770:                 {0o770, 0o640},
		0o755:                 {0o700, 0o600},
	} {
		root := t.TempDir()
		if os.Geteuid() == 0 {
			check(os.Chown(root, -1, 64000))
		}
		check(os.Chmod(root, mode))
		rows, _ := sample()
		rows.backUp(t, must(Open("a/b", Access{Dir: root})), 1, 4, nil)
		group := groupOf(must(os.Stat(root)))
		check(filepath.WalkDir(filepath.Join(root, "a"), func(path string, e fs.DirEntry, err error) error {
			info, perm := must(e.Info()), want.files
			if e.IsDir() {
				perm = want.dirs
			}
			if info.Mode().Perm() != perm || perm&0o070 != 0 && groupOf(info) != group || strings.HasSuffix(path, ".tmp") {
				t.Errorf("in a folder of mode %s, %s has mode %s and group %d", mode, path, info.Mode(), groupOf(info))
			}
			return err
		}))
	}
	if err := explainDenial(syscall.EACCES); !strings.Contains(err.Error(), "same user id") {
		t.Errorf("a denial names no remedy: %v", err)
	}
}
