package engine

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// Hazard: the process had no descriptor left for a moment, and a replica was faulted, or the process ended.
func TestATransientShortageIsWaitedFor(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM} {
		t.Run(errno.Error(), func(t *testing.T) {
			fs := NewMemFS()
			e := mustOpen(t, testOptions(t, fs))
			defer func() { mustClose(t, e) }()
			key := func(i int) []byte { return fmt.Appendf([]byte{layout.DataStart}, "%04d", i) }
			write := func(i int) {
				commit(t, e, true, func(b *Batch) { b.Put(key(i), ValueHeader{Version: 1}, []byte("value")) })
			}
			write(1)
			if ago, err := e.Shortage(); err != nil {
				t.Fatalf("a shortage %s ago: %v", ago, err)
			}

			ends := func(what string, do func() error) {
				t.Helper()
				done := make(chan error, 1)
				go func() { done <- do() }()
				waitFor(t, what+" meets the shortage", func() bool { ago, err := e.Shortage(); return ago == 0 && err != nil })
				if ago, err := e.Shortage(); ago != 0 || err == nil {
					t.Fatalf("%s waits, and the last shortage was %s ago: %v", what, ago, err)
				}
				select {
				case err := <-done:
					t.Fatalf("%s ended during the shortage: %v", what, err)
				case <-time.After(5 * time.Millisecond):
				}
				fs.FailOpens(nil)
				fs.FailWrites(nil)
				if err := <-done; err != nil {
					t.Fatalf("%s: %v", what, err)
				}
			}
			fs.FailOpens(errno)
			ends("opening a file", func() error { // not a table: Pebble may have opened them all
				file, err := e.dir.FS.Open(storefs.Raw(e.opts.FS).PathJoin(testDir, layout.MarkerName))
				if err != nil {
					return err
				}
				return file.Close()
			})
			write(2)
			fs.FailWrites(errno)
			ends("a new log and a flush", e.db.Flush)
			write(3)
			if _, _, ok, err := e.Get(key(2), nil); !ok || err != nil {
				t.Fatalf("get = %v, %v", ok, err)
			}
			if files := e.CorruptFiles(); len(files) > 0 {
				t.Fatalf("taken for damage: %v", files)
			}
		})
	}
}

func TestAStoppedStoreWaitsForNothing(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.Fatal = func(error) {}
	e := mustOpen(t, o)
	defer e.Close()
	e.state.Fail(syscall.EIO)
	calls := 0
	if err := e.shortages.Retry(func() error { calls++; return syscall.EMFILE }); err != syscall.EMFILE || calls != 1 {
		t.Fatalf("%d calls, %v", calls, err)
	}
}
