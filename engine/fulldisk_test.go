package engine

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/test/testutil"
)

const fullReserve = 4 << 20

// withReserve runs a test in virtual time, on a store with a reserve and plenty of space.
func withReserve(t *testing.T, o Options, test func(t *testing.T, e *Engine, fs *FS)) {
	synctest.Test(t, func(t *testing.T) {
		o.LowSpaceBytes, o.CriticalSpaceBytes, o.ReserveBytes = tightLow, tightCritical, fullReserve
		o.FS.SetFree(1 << 30)
		e := mustOpen(t, o)
		defer mustClose(t, e)
		test(t, e, o.FS)
	})
}

func reserveLeft(t *testing.T, fs *FS) int64 {
	files, err := fs.Files(testDir)
	testutil.Must(t, err)
	return files[layout.ReserveName]
}

func wantSpace(t *testing.T, e *Engine, want SpaceLevel, says string) {
	t.Helper()
	if level, _, _, _ := e.Space(); level != want || !strings.HasPrefix(e.DescribeSpace(), says) {
		t.Fatalf("space is %s: %s; want %s: %s", level, e.DescribeSpace(), want, says)
	}
}

func TestAStoreOnAFullDiskLivesOnItsReserve(t *testing.T) {
	for says, fill := range map[string]func(*FS){
		"0 MiB are free":          func(fs *FS) { fs.LimitSpace(testDir, 0) },
		"a disk quota is used up": func(fs *FS) { storefs.LimitQuota(fs, testDir, 0) },
	} {
		withReserve(t, testOptions(t, NewMemFS()), func(t *testing.T, e *Engine, fs *FS) {
			s := rowSet{}
			for i := range 3 {
				fill(fs) // the other program takes whatever becomes free
				s[i] = noise(i, 8000)
				commit(t, e, true, func(b *Batch) { b.Put(userKey(i), ValueHeader{Version: 1}, s[i]) })
			}
			fill(fs)
			testutil.Must(t, e.checkpoints.FlushAll())
			fill(fs)
			wantSpace(t, e, SpaceCritical, says)
			s.check(t, e, len(s))
			if left := reserveLeft(t, fs); left == 0 || left == fullReserve {
				t.Errorf("%d bytes of the reserve are left", left)
			}
			fs.SetFree(1 << 30)
			wantSpace(t, e, SpaceOK, "1024 MiB are free")
			if left := reserveLeft(t, fs); left != fullReserve {
				t.Errorf("the reserve has grown back to %d bytes", left)
			}
		})
	}
}

func TestWithoutAReserveACommitWaitsForSpace(t *testing.T) {
	for _, closes := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			o := testOptions(t, NewMemFS())
			o.Fatal, o.segmentBytes = func(error) {}, 4<<10 // the commit needs a new file too
			e := mustOpen(t, o)
			o.FS.FailWrites(syscall.ENOSPC)
			b, durable := e.NewBatch(), make(chan struct{})
			b.Put(userKey(0), ValueHeader{}, noise(0, 8000))
			e.CommitAsync(b, func() { close(durable) })
			select {
			case <-durable:
				t.Fatal("the commit was acknowledged on a full disk")
			case <-time.After(time.Hour):
			}
			if closes {
				if err := e.Close(); !errors.Is(err, syscall.ENOSPC) {
					t.Errorf("Close: %v", err)
				}
				return
			}
			o.FS.FailWrites(nil)
			<-durable
			mustClose(t, e)
		})
	}
}

func TestADiskWithoutInodesIsFull(t *testing.T) {
	withReserve(t, testOptions(t, NewMemFS()), func(t *testing.T, e *Engine, fs *FS) {
		for _, step := range []struct {
			free uint64
			want SpaceLevel
			says string
		}{
			{0, SpaceOK, "1024 MiB"}, // the file system may not count them
			{1024, SpaceOK, "1024 MiB"},
			{1023, SpaceLow, "the file system has only 1023 free inodes"},
			{0, SpaceCritical, "the file system has only 0 free inodes"},
			{1151, SpaceLow, "the file system has only 1151 free inodes"},
			{1152, SpaceOK, "1024 MiB"},
		} {
			storefs.SetFreeInodes(fs, step.free)
			wantSpace(t, e, step.want, step.says)
			if err := e.account.Check(freespace.Foreign, 1); (err == nil) != (step.want == SpaceOK) {
				t.Errorf("a backup beside %d free inodes: %v", step.free, err)
			}
		}
	})
}
