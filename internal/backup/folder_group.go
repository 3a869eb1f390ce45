package backup

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
)

// Packages give the user shardd whatever id is free on each machine, and NFS compares ids. So nodes often have different user
// ids, and share backup-dir through its group. If that group may write to backup-dir, it gets the same rights to all folders
// below and may read all files, whatever the umask says.

const noGroup = -1

// sharingGroup returns the group that may write to root, or noGroup.
func sharingGroup(root *os.Root) int {
	if info, err := root.Stat("."); err == nil && info.Mode()&0o020 != 0 {
		return groupOf(info)
	}
	return noGroup
}

func groupOf(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Gid) }

// ownedFile is the part of an os.File that share needs.
type ownedFile interface {
	Stat() (fs.FileInfo, error)
	Chown(uid, gid int) error
	Chmod(fs.FileMode) error
}

// share gives a new file or folder to the group, with some rights. It ignores failures: nodes of one user do not need the
// rights, and any other node reports the denial with its remedy.
func (f *folder) share(file ownedFile, rights fs.FileMode) {
	if f.group == noGroup {
		return
	}
	info, err := file.Stat()
	if err != nil || groupOf(info) != f.group && file.Chown(-1, f.group) != nil {
		return
	}
	// The systemd unit forbids any mode with the setgid bit, even one that a folder has inherited. The folder can do without the
	// bit, because everything in it is given to the group here.
	if mode := info.Mode() | rights; mode != info.Mode() && file.Chmod(mode) != nil {
		_ = file.Chmod(mode &^ fs.ModeSetgid)
	}
}

// mkdir makes one folder. A shared one gets its name only when it has its rights, because other nodes may use it at once.
func (f *folder) mkdir(dir string) error {
	if f.group == noGroup {
		return f.root.Mkdir(dir, 0o750)
	}
	temp := dir + "." + rand.Text()[:8] + ".tmp"
	if err := f.root.Mkdir(temp, 0o770); err != nil {
		return err
	}
	d, err := f.root.Open(temp)
	if err == nil {
		if info, err := d.Stat(); err == nil && groupOf(info) != f.group && d.Chown(-1, f.group) != nil {
			_ = d.Chmod(info.Mode() &^ 0o020) // the node's own group has no business writing here
		}
		f.share(d, 0o070)
		err = errors.Join(d.Close(), f.root.Rename(temp, dir))
	}
	if err != nil {
		_ = f.root.Remove(temp) // it is empty, and no backup has such a name
	}
	return err
}

// explainDenial adds the remedy to an error about permissions.
func explainDenial(err error) error {
	if !errors.Is(err, fs.ErrPermission) {
		return err
	}
	return fmt.Errorf("%w (this process has user id %d and group id %d). Give all nodes the same user id, or put them in one group "+
		"and run `chgrp -R GROUP` and `chmod -R g+rwX` on backup-dir", err, os.Geteuid(), os.Getegid())
}
