// Package enginetest has the fixtures that the tests of several parts of the engine share. Only tests import it.
package enginetest

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/test/testutil"
)

// NewDB opens an empty database in memory until the test ends.
func NewDB(t testing.TB) *pebble.DB {
	t.Helper()
	db := testutil.Result(pebble.Open("", &pebble.Options{FS: vfs.NewMem()}))(t)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// Key returns the user key of row i.
func Key(i int) []byte { return fmt.Appendf([]byte{base.SpaceUser}, "key%06d", i) }

// Desc returns the descriptor of a shard with the rows in [lo, hi) and voters on stores 1 and 2.
func Desc(shard base.ShardID, lo, hi int) *base.Descriptor {
	return basetest.Desc(shard, string(Key(lo)[1:]), string(Key(hi)[1:]), 1, 2)
}

// Options returns the options for a database that survives the reading of a damaged table.
func Options(fs vfs.FS) *pebble.Options {
	return &pebble.Options{
		FS: fs, FormatMajorVersion: layout.FormatMajor,
		EventListener: &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}},
	}
}

// WriteDamagedTable creates a database whose one table has the rows 0 to 99, ten or so per block, and damages the block of row 55.
func WriteDamagedTable(t *testing.T, dir storefs.Dir) (name string) {
	db, err := pebble.Open(dir.Path, Options(dir.FS))
	testutil.Must(t, err)
	noise, h := rand.NewChaCha8([32]byte{}), layout.ValueHeader{Version: 1}
	var lost []byte
	for i := range 100 {
		user, value := make([]byte, 400), make([]byte, layout.ValueLen(h, 400))
		_, _ = noise.Read(user)
		layout.PutValue(value, h, user)
		testutil.Must(t, db.Set(Key(i), value, nil))
		if i == 55 {
			lost = user
		}
	}
	testutil.Must(t, db.Flush())
	inv, err := lsm.Take(db)
	testutil.Must(t, err, db.Close())
	path := dir.File(inv.Tables[0].File)
	table, err := storefs.ReadFile(dir, path)
	testutil.Must(t, err)
	file, err := dir.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	testutil.Must(t, err)
	_, err = file.WriteAt([]byte("damage"), int64(bytes.Index(table, lost)))
	testutil.Must(t, err, file.Close())
	return inv.Tables[0].File
}
