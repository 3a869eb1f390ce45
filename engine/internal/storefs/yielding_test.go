package storefs

import (
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// slowDisk counts the reads that are started and those that are waited for.
type slowDisk struct {
	vfs.File
	mu                        sync.Mutex
	started, waited, inFlight int      // inFlight is the highest difference between the two
	fetched                   [2]int64 // the range of the last read that was started
}

func (*slowDisk) Fd() uintptr { return vfs.InvalidFd }

func (d *slowDisk) Prefetch(off, length int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.started++
	d.fetched = [2]int64{off, off + length}
	d.inFlight = max(d.inFlight, d.started-d.waited)
	return nil
}

func (d *slowDisk) ReadAt(p []byte, _ int64) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.waited++
	return len(p), nil
}

func TestOnlyAReadThatMissesThePageCacheGoesToTheDisk(t *testing.T) {
	const size = 8 << 10
	for _, c := range []struct {
		name                   string
		n                      int
		err                    error
		asked, started, waited int // in two reads
	}{
		{"cached", size, nil, 2, 0, 0},
		{"not cached", -1, syscall.EAGAIN, 2, 2, 2},
		{"partly cached", size / 2, nil, 2, 2, 2},
		{"not supported", -1, syscall.EOPNOTSUPP, 1, 0, 2},
	} {
		disk, asked := &slowDisk{}, 0
		f := &yielding{File: disk, readCached: func(uintptr, []byte, int64) (int, error) {
			asked++
			return c.n, c.err
		}}
		for range 2 {
			if n, err := f.ReadAt(make([]byte, size), 0); n != size || err != nil {
				t.Errorf("%s: read %d bytes: %v", c.name, n, err)
			}
		}
		if asked != c.asked || disk.started != c.started || disk.waited != c.waited {
			t.Errorf("%s: asked the page cache %d times, started %d reads and waited for %d; want %d, %d and %d",
				c.name, asked, disk.started, disk.waited, c.asked, c.started, c.waited)
		}
	}
}

func TestOneThreadKeepsSeveralDiskReadsInFlight(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	const readers = 16
	disk := &slowDisk{}
	f := &yielding{File: disk, readCached: func(uintptr, []byte, int64) (int, error) { return -1, syscall.EAGAIN }}
	var wg sync.WaitGroup
	for range readers {
		wg.Go(func() {
			for range 100 {
				_, _ = f.ReadAt(make([]byte, 1), 0)
			}
		})
	}
	wg.Wait()
	if disk.inFlight < readers/2 {
		t.Errorf("%d readers had at most %d reads in flight", readers, disk.inFlight)
	}
}

func TestAStoreThatFitsInMemoryFetchesEachPieceOnce(t *testing.T) {
	const block = 8000
	disk, fits := &slowDisk{}, true
	f := &yielding{File: disk, fitsInMemory: func() bool { return fits }, waiting: new(atomic.Int32),
		readCached: func(uintptr, []byte, int64) (int, error) { return -1, syscall.EAGAIN }}
	miss := func(name string, off, from, to int64) {
		t.Helper()
		if _, err := f.ReadAt(make([]byte, block), off); err != nil || disk.fetched != [2]int64{from, to} {
			t.Errorf("%s: fetched %d, want %d to %d: %v", name, disk.fetched, from, to, err)
		}
	}
	for range openingMisses {
		miss("newly opened", 100, 100, 100+block)
	}
	f.waiting.Add(mostMisses)
	miss("busy disk", 100, 100, 100+block)
	f.waiting.Add(-1)
	miss("first miss in a piece", 100, 0, pieceBytes)
	miss("second miss", 50_000, 50_000, 50_000+block)
	miss("block across two pieces", 900*pieceBytes-1, 899*pieceBytes, 900*pieceBytes-1+block)
	fits = false
	miss("large store", pieceBytes, pieceBytes, pieceBytes+block)
}
