package harness

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/shardd/shardd/internal/test/testutil"
)

// Disk is a small file system of its own that holds one node's directory.
type Disk struct {
	c    *Cluster
	path string
}

// PutOnDisk gives node i, which has not been started yet, a disk of so many bytes, kept in memory. The test is
// skipped if it may not mount one.
func (c *Cluster) PutOnDisk(i int, bytes int64) *Disk {
	c.t.Helper()
	d := &Disk{c: c, path: filepath.Join(c.Dir, fmt.Sprintf("disk%d", i))}
	testutil.Must(c.t, os.MkdirAll(d.path, 0o755))
	err := unix.Mount("tmpfs", d.path, "tmpfs", 0, fmt.Sprintf("size=%d", bytes))
	switch {
	case errors.Is(err, unix.EPERM), errors.Is(err, unix.EACCES), errors.Is(err, unix.ENODEV):
		c.t.Skipf("a small disk needs the right to mount a tmpfs: %v", err)
	case err != nil:
		c.t.Fatalf("mount a tmpfs at %s: %v", d.path, err)
	}
	d.giveTo(c.Nodes[i])
	return d
}

// giveTo puts the data of a node on the mounted disk, and unmounts the disk at the end of the test.
func (d *Disk) giveTo(n *Node) {
	// Detached, since the node still runs: the file system goes with its process.
	d.c.t.Cleanup(func() {
		if err := unix.Unmount(d.path, unix.MNT_DETACH); err != nil {
			d.c.t.Errorf("unmount %s: %v", d.path, err)
		}
	})
	n.Dir = filepath.Join(d.path, "data")
}

func (d *Disk) junk() string { return filepath.Join(d.path, "junk") }

// Free is how many bytes are free.
func (d *Disk) Free() int64 {
	d.c.t.Helper()
	var st unix.Statfs_t
	testutil.Must(d.c.t, unix.Statfs(d.path, &st))
	return int64(st.Bavail) * st.Bsize
}

// Fill takes space with a file that is not the node's, until about so many bytes are left. A node that writes at the
// same time may make that less.
func (d *Disk) Fill(left int64) {
	d.c.t.Helper()
	f, err := os.OpenFile(d.junk(), os.O_CREATE|os.O_WRONLY, 0o644)
	testutil.Must(d.c.t, err)
	defer f.Close()
	size, err := f.Seek(0, io.SeekEnd)
	// In steps, because the file system needs some space for itself. Allocating is much quicker than writing.
	for free := d.Free(); err == nil && free > left; free = d.Free() {
		step := min(1<<20, free-left)
		if err = unix.Fallocate(int(f.Fd()), 0, size, step); err == nil {
			size += step
		} else if errors.Is(err, unix.EINTR) {
			err = nil
		}
	}
	if err != nil && !errors.Is(err, unix.ENOSPC) {
		d.c.t.Fatalf("fill %s: %v", d.path, err)
	}
}

// LeaveInodes limits a disk in memory to so many more files than it has now.
func (d *Disk) LeaveInodes(n uint64) {
	d.c.t.Helper()
	var st unix.Statfs_t
	testutil.Must(d.c.t, unix.Statfs(d.path, &st))
	testutil.Must(d.c.t, unix.Mount("", d.path, "", unix.MS_REMOUNT, fmt.Sprintf("nr_inodes=%d", st.Files-st.Ffree+n)))
}

// Empty gives the space of Fill back.
func (d *Disk) Empty() {
	d.c.t.Helper()
	if err := os.Remove(d.junk()); err != nil && !errors.Is(err, os.ErrNotExist) {
		d.c.t.Fatal(err)
	}
}
