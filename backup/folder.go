package backup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
)

// writeChunk is how much is on its way to the disk at a time. A sync of the store's log may have to wait behind it.
const writeChunk = 256 << 10

// longestPause bounds the pause after a chunk, so that a file that yields does not look like a mount that hangs.
const longestPause = 30 * time.Millisecond

// folder is a location in a file system. Not even a symbolic link leads out of its root.
type folder struct {
	root     *os.Root
	dir      string     // in root
	pace     rate.Limit // chunks a second
	governor *governor.Governor
	space    *freespace.Account // nil unless the folder is on the store's disk
	// group is the id of the group that may write to root, or noGroup. Nodes with different user ids share the folder through it.
	group int
}

func openFolder(dir string, a Access) (Storage, error) {
	root := a.Dir
	// A folder of such a name that exists stays usable, because it may hold backups.
	if path := dir; looksMistyped(dir) {
		if !filepath.IsAbs(dir) {
			path = filepath.Join(root, dir)
		}
		if _, err := os.Stat(path); err != nil || root == "" {
			return nil, fmt.Errorf("%w: this looks mistyped; want s3://BUCKET/PATH, file:///DIR, or the name of a directory in "+
				"backup-dir. If the name is correct, create the directory first", ErrLocation)
		}
	}
	if root == "" {
		return nil, fmt.Errorf("%w: no backup directory is configured; start every node with --backup-dir set to a directory "+
			"that all nodes share", ErrLocation)
	}
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, err
	}
	rel := filepath.Clean(dir)
	if filepath.IsAbs(dir) {
		rel, err = filepath.Rel(root, dir)
	}
	if err != nil || !filepath.IsLocal(rel) {
		return nil, fmt.Errorf("%w: %s is outside %s, the directory that the setting backup-dir allows", ErrLocation, dir, root)
	}
	r, err := os.OpenRoot(root)
	if errors.Is(err, fs.ErrPermission) {
		return nil, fmt.Errorf("%w: %v", ErrLocation, explainDenial(err))
	} else if err != nil {
		return nil, fmt.Errorf("%w: backup-dir has to be created or mounted: %v", ErrLocation, err)
	}
	if _, err := r.Stat(rel + "/."); errors.Is(err, fs.ErrPermission) {
		return nil, errors.Join(fmt.Errorf("%w: %v", ErrLocation, explainDenial(err)), r.Close())
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, errors.Join(fmt.Errorf("%w: %s is not a directory inside backup-dir: %v",
			ErrLocation, dir, errors.Unwrap(err)), r.Close())
	}
	f := &folder{root: r, dir: rel, pace: rate.Inf, governor: a.governor, group: sharingGroup(r)}
	if a.FolderRate != 0 {
		f.pace = rate.Limit(a.FolderRate) / writeChunk
	}
	if onOneDisk(filepath.Join(root, rel), a.storeDir) {
		f.space = a.space
	}
	return bounded{f}, nil
}

// onOneDisk reports whether a folder is on the disk of a store, or would be created there.
func onOneDisk(folder, storeDir string) bool {
	var x, y syscall.Stat_t
	for syscall.Stat(folder, &x) != nil && folder != filepath.Dir(folder) {
		folder = filepath.Dir(folder)
	}
	return syscall.Stat(storeDir, &y) == nil && x.Dev == y.Dev
}

// takesSpace reports whether a file grows with the rows. The others are small, and ending or deleting a backup needs some of them.
func takesSpace(name string) bool {
	isMarker := strings.HasSuffix(name, ".query") || strings.HasSuffix(name, ".end")
	return strings.Contains(name, "/data/") && !isMarker || filepath.Base(name) == manifestName
}

func (f *folder) URL() string  { return "file://" + filepath.Join(f.root.Name(), f.dir) }
func (f *folder) Close() error { return f.root.Close() }

func (f *folder) Put(ctx context.Context, name string, data []byte) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if f.space != nil && takesSpace(name) {
		reservation := f.space.Open()
		defer reservation.Release()
		if err := reservation.Reserve(freespace.Foreign, uint64(len(data))); err != nil {
			return fmt.Errorf("backup-dir is on the disk of the data directory, and must leave the space that writes need: %w", err)
		}
	}
	exclusive := isExclusive(name)
	name = filepath.Join(f.dir, name)
	if err := f.makeDir(filepath.Dir(name)); err != nil {
		return err
	}
	f.closeToOthers()
	temp := name + "." + rand.Text()[:8] + ".tmp"
	file, err := f.root.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	f.share(file, 0o040)
	if err = errors.Join(f.writeSynced(ctx, file, data), file.Close(), ctx.Err()); err == nil {
		err = f.install(temp, name, exclusive)
	}
	if err != nil {
		_ = f.root.Remove(temp) // else it goes with the other files that no manifest names
		return err
	}
	return f.syncDir(filepath.Dir(name))
}

// install gives a file its name. A hard link replaces nothing, but not all file systems have links.
func (f *folder) install(temp, name string, exclusive bool) error {
	if exclusive {
		err := f.root.Link(temp, name)
		if err == nil {
			return f.root.Remove(temp)
		}
		if !lacksLinks(err) {
			return err
		}
	}
	return f.root.Rename(temp, name)
}

// lacksLinks reports whether a link has failed because the file system has none. After any other error, a rename might replace the
// file of another writer (H10).
func lacksLinks(err error) bool {
	return errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EMLINK) || errors.Is(err, syscall.EXDEV)
}

func (f *folder) writeSynced(ctx context.Context, file *os.File, data []byte) error {
	preallocate(file, len(data))
	pace := rate.NewLimiter(f.pace, 2)
	for chunk := range slices.Chunk(data, writeChunk) {
		if err := pace.Wait(ctx); err != nil {
			return err
		}
		began := time.Now()
		if err := writeThrough(file, chunk); err != nil {
			return err
		}
		time.Sleep(min(f.governor.Pause(governor.Backup, time.Since(began)), longestPause))
	}
	return file.Sync()
}

func (f *folder) makeDir(dir string) error {
	if _, err := f.root.Stat(dir); dir == "." || !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := f.makeDir(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := f.mkdir(dir); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return f.syncDir(filepath.Dir(dir))
}

func (f *folder) syncDir(dir string) error {
	d, err := f.root.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func (f *folder) Get(_ context.Context, name string) (io.ReadCloser, error) {
	return f.root.Open(filepath.Join(f.dir, name))
}

func (f *folder) List(_ context.Context, dir string) ([]Entry, error) {
	entries, err := fs.ReadDir(f.root.FS(), filepath.Join(f.dir, dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var out []Entry
	for _, e := range entries {
		if info, err := e.Info(); err == nil {
			out = append(out, Entry{Name: e.Name(), Size: info.Size(), IsDir: e.IsDir()})
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return out, nil
}

func (f *folder) ListTree(ctx context.Context, dir, prefix string) (out []Entry, _ error) {
	subfolders, err := fs.ReadDir(f.root.FS(), filepath.Join(f.dir, dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, sub := range subfolders {
		if !sub.IsDir() || !strings.HasPrefix(sub.Name(), prefix) {
			continue
		}
		entries, err := f.List(ctx, filepath.Join(dir, sub.Name()))
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			out = append(out, Entry{sub.Name() + "/" + e.Name, e.Size, e.IsDir})
		}
	}
	return out, nil
}

// Delete also removes the folders that it leaves empty, as in a bucket.
func (f *folder) Delete(ctx context.Context, name string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := f.root.Remove(filepath.Join(f.dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	dir := filepath.Dir(name)
	for dir != "." && f.root.Remove(filepath.Join(f.dir, dir)) == nil {
		dir = filepath.Dir(dir)
	}
	if filepath.Base(name) != manifestName {
		return nil
	}
	// A manifest must not come back after a crash, without its files. Somebody may have removed its folder before.
	if err := f.syncDir(filepath.Join(f.dir, dir)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// Packages give the user shardd whatever id is free on each machine, and NFS compares ids. So nodes often have different user
// ids, and share backup-dir through its group. If that group may write to backup-dir, it gets the same rights to all folders
// below and may read all files, whatever the umask says. Otherwise only the node's user can use them.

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

// closeToOthers takes the rights of other users from the folder of a location that existed before, and so from all backups in it.
// backup-dir itself stays as the operator has made it. A failure is ignored, because the new files are private by themselves.
func (f *folder) closeToOthers() {
	if f.group != noGroup || f.dir == "." {
		return
	}
	if info, err := f.root.Stat(f.dir); err == nil && info.Mode()&0o077 != 0 {
		_ = f.root.Chmod(f.dir, info.Mode().Perm()&^0o077)
	}
}

// mkdir makes one folder. A shared one gets its name only when it has its rights, because other nodes may use it at once.
func (f *folder) mkdir(dir string) error {
	if f.group == noGroup {
		return f.root.Mkdir(dir, 0o700)
	}
	temp := dir + "." + rand.Text()[:8] + ".tmp"
	if err := f.root.Mkdir(temp, 0o700); err != nil {
		return err
	}
	d, err := f.root.Open(temp)
	if err == nil {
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
	if errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("%w. Mount backup-dir writable; under systemd, name it in ReadWritePaths= with `systemctl edit shardd`, and "+
			"restart the node", err)
	}
	if !errors.Is(err, fs.ErrPermission) {
		return err
	}
	return fmt.Errorf("%w (this process has user id %d and group id %d). Give all nodes the same user id, or put them in one group "+
		"and run `chgrp -R GROUP` and `chmod -R g+rwX` on backup-dir", err, os.Geteuid(), os.Getegid())
}
