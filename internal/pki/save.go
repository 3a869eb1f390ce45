package pki

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// Save writes a file whole or not at all, in a folder that it makes if need be. Only the owner can read a secret. Without
// replace the file must not exist; with it, the new file has the owner of the old one and at most its readers: a node that
// runs as another user goes on reading its key.
func Save(name string, text []byte, secret, replace bool) (err error) {
	mode := fs.FileMode(0o644)
	if secret {
		mode = 0o600
	}
	if replace {
		if target, err := filepath.EvalSymlinks(name); err == nil {
			name = target // the link stays one
		}
	}
	dir := filepath.Dir(name)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create the directory: %w", err)
	}
	tmp, err := os.CreateTemp(dir, ".new-*") // readable by its owner only
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	defer func() {
		if err != nil {
			_ = os.Remove(tmp.Name())
		}
	}()
	_, err = tmp.Write(text)
	old, statErr := os.Stat(name)
	if err == nil && replace && statErr == nil {
		if secret {
			mode = old.Mode().Perm()&^0o007 | 0o600
		}
		if st, ok := old.Sys().(*syscall.Stat_t); ok && (int(st.Uid) != os.Geteuid() || int(st.Gid) != os.Getegid()) {
			err = tmp.Chown(int(st.Uid), int(st.Gid))
		}
	}
	if err == nil && mode != 0o600 {
		err = tmp.Chmod(mode)
	}
	if err == nil {
		err = tmp.Sync()
	}
	if err = errors.Join(err, tmp.Close()); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	if !replace {
		// Takes the name, so that of two who write at once one is refused. A link would do it too, where there are links.
		f, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		if err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
		if err := f.Close(); err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
	}
	if err := os.Rename(tmp.Name(), name); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	d, err := os.Open(dir)
	if err != nil {
		return fmt.Errorf("sync %s: %w", dir, err)
	}
	return errors.Join(d.Sync(), d.Close())
}
