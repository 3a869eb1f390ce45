package tableset

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/enginetest"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAStagedSetSurvivesACrashAndAFailedSetLeavesNothing(t *testing.T) {
	free := uint64(1 << 30)
	load := func(fs vfs.FS) *Store {
		s := &Store{
			Dir: storefs.Dir{FS: fs, Path: "data"}, State: lifecycle.New(nil), Quota: &ingest.Quota{Limit: 1 << 20},
			Tables: func() ingest.TableOptions {
				return ingest.TableOptions{WriterOptions: sst.WriterOptions(clusterversion.Latest), FullBytes: 1 << 20}
			},
			Space: &freespace.Account{
				Measure:  func() (uint64, uint64, uint64) { return free, 1 << 20, 0 },
				Replaced: func() uint64 { return 0 },
			},
		}
		testutil.Must(t, storefs.MakeDir(fs, "data"), s.Load())
		return s
	}
	fs := vfs.NewCrashableMem()
	s, set := load(fs), TableSet{Shard: 2, ID: 1, Version: 7}
	oneRow := func(add RowFunc) error { return add(enginetest.Key(1), []byte("value"), 9) }
	testutil.Must(t, s.Stage(set, 100, oneRow))

	other := TableSet{Shard: 2, ID: 2, Version: 7}
	if err := s.Stage(other, 100, func(add RowFunc) error { return errors.Join(oneRow(add), io.ErrClosedPipe) }); err == nil {
		t.Error("the error of fill is lost")
	}
	free = 1 << 20
	if err := s.Stage(other, 100, oneRow); !errors.Is(err, ErrNoRoom) || s.Has(other) || s.Quota.Used() != 0 {
		t.Errorf("on a full disk: %v; staged %t, %d bytes reserved", err, s.Has(other), s.Quota.Used())
	}

	s = load(fs.CrashClone(vfs.CrashCloneCfg{}))
	var got string
	testutil.Must(t, s.Read(set, func(key, value []byte, expiry uint64) error {
		got += fmt.Sprintf("%s %s %d", key[1:], value, expiry)
		return nil
	}))
	if got != "key000001 value 9" || !slices.Equal(s.List(), []TableSet{set}) {
		t.Errorf("after a crash: sets %v, rows %q", s.List(), got)
	}
	testutil.Must(t, s.Drop(func(TableSet) bool { return true }))
	if err := s.Read(set, nil); !errors.Is(err, ErrNotStaged) {
		t.Errorf("a dropped set: %v", err)
	}
}
