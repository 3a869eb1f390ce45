package engine

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

func TestOnlyItsOwnerCanReadADataDirectory(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	o := testOptions(t, nil)
	o.Dir = filepath.Join(t.TempDir(), "data")
	eachEntry := func(do func(path string, info fs.FileInfo)) {
		testutil.Must(t, filepath.Walk(o.Dir, func(path string, info fs.FileInfo, err error) error {
			if err == nil {
				do(path, info)
			}
			return err
		}))
	}
	for _, kind := range []string{"a new", "an existing"} {
		e := mustOpen(t, o)
		commit(t, e, true, func(b *Batch) { b.Put(userKey(1), ValueHeader{Version: 1}, userValue(1)) })
		testutil.Must(t, e.checkpoints.FlushAll(), testutil.Result(e.NewScratchFile())(t).Close())
		mustClose(t, e)
		eachEntry(func(path string, info fs.FileInfo) {
			if info.Mode()&0o077 != 0 {
				t.Errorf("in %s directory, %s has the mode %s", kind, path, info.Mode())
			}
			testutil.Must(t, os.Chmod(path, info.Mode()|0o055))
		})
	}
}
