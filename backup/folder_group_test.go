package backup

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyTheNodesUserCanReadAFolderWithoutAGroup(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	root := t.TempDir()
	check(os.Chmod(root, 0o755))
	check(os.Mkdir(filepath.Join(root, "existing"), 0o755))
	for _, name := range []string{"new", "existing"} {
		rows, _ := sample()
		rows.backUp(t, must(Open(name, Access{Dir: root})), 1, 4, nil)
		check(filepath.Walk(filepath.Join(root, name), func(path string, info fs.FileInfo, err error) error {
			if err == nil && info.Mode()&0o077 != 0 {
				t.Errorf("%s has the mode %s", path, info.Mode())
			}
			return err
		}))
	}
}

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
	if err := explainDenial(syscall.EROFS); !strings.Contains(err.Error(), "ReadWritePaths") {
		t.Errorf("a read-only directory: %v", err)
	}
	if err := explainDenial(syscall.EACCES); !strings.Contains(err.Error(), "same user id") {
		t.Errorf("a denial names no remedy: %v", err)
	}
}

// restrictedFile is a file under systemd's RestrictSUIDSGID.
type restrictedFile struct{ *os.File }

func (f restrictedFile) Chmod(mode fs.FileMode) error {
	if mode&fs.ModeSetgid != 0 {
		return syscall.EPERM
	}
	return f.File.Chmod(mode)
}

func TestAFolderIsSharedUnderTheSystemdUnit(t *testing.T) {
	dir := must(os.Open(t.TempDir()))
	defer dir.Close()
	check(dir.Chmod(0o700 | fs.ModeSetgid)) // a new folder in one of mode 2770, with UMask=0077
	(&folder{group: groupOf(must(dir.Stat()))}).share(restrictedFile{dir}, 0o070)
	if mode := must(dir.Stat()).Mode(); mode.Perm() != 0o770 {
		t.Errorf("the folder has mode %s", mode)
	}
	unit := string(must(os.ReadFile("../tools/release/linux/shardd.service")))
	if strings.LastIndex(unit, "\nSystemCallFilter=@chown\n") < strings.LastIndex(unit, "\nSystemCallFilter=~") {
		t.Error("the unit does not let a node give files to the group")
	}
}
