package storefs

import (
	"errors"
	"math/big"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	// pieceBytes is the unit in which a file is brought into the page cache. Larger pieces warm it a little faster, but log syncs
	// would queue behind them on a slow disk.
	pieceBytes = 256 << 10
	// openingMisses covers the footer, the index and one block, so a blob file that is opened for a single get reads no piece.
	openingMisses = 3
	// mostMisses is the number of a store's reads that may wait for the disk before further ones fetch only their block. It keeps
	// the queue of a slow disk to a few MiB.
	mostMisses = 16
)

// yielding lets other goroutines run while the disk reads a block. A blocking read keeps its thread and, until the Go runtime
// notices, its CPU, so each read from the disk would cost several switches between threads. If the page cache lacks a block,
// yielding therefore only starts the read, and yields. The other gets start their reads in the same way, and the block has usually
// arrived when this goroutine runs again. This saves a fifth of the CPU time of YCSB C on eight times the memory.
//
// Use it only for files that are opened for random reads. Its prefetches would replace the kernel's readahead of other files.
type yielding struct {
	vfs.File
	readCached   func(fd uintptr, p []byte, off int64) (int, error) // fails with EAGAIN instead of waiting for the disk
	unsupported  atomic.Bool                                        // readCached does not work for this file
	fitsInMemory func() bool                                        // may be nil
	missed       func(took time.Duration)                           // may be nil
	waiting      *atomic.Int32                                      // the reads of all files that wait for the disk; required with fitsInMemory

	mu struct {
		sync.Mutex
		misses  int
		fetched big.Int // one bit for each piece
	}
}

// ReadAt leaves all errors, and the end of the file, to the ordinary read.
func (f *yielding) ReadAt(p []byte, off int64) (int, error) {
	if f.unsupported.Load() {
		return f.File.ReadAt(p, off)
	}
	switch n, err := f.readCached(f.Fd(), p, off); {
	case err == nil && n == len(p):
		return n, nil
	case err == nil || errors.Is(err, syscall.EAGAIN) || errors.Is(err, syscall.EINTR):
		from, to := off, off+int64(len(p))
		if f.fitsInMemory != nil && f.fitsInMemory() {
			waiting := f.waiting.Add(1)
			defer f.waiting.Add(-1)
			if waiting <= mostMisses {
				from, to = f.widen(from, to)
			}
		}
		_ = f.Prefetch(from, to-from) // advice
		runtime.Gosched()
		if f.missed != nil {
			began := time.Now()
			defer func() { f.missed(time.Since(began)) }()
		}
	default:
		f.unsupported.Store(true)
	}
	return f.File.ReadAt(p, off)
}

// widen returns the part of the file to fetch for a read that has missed the page cache. A disk read costs far more than its bytes,
// so a store that fits in memory fetches the whole piece. It does that only once, because a second miss suggests that other
// programs need the memory.
func (f *yielding) widen(from, to int64) (int64, int64) {
	piece := from / pieceBytes
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.misses++
	if f.mu.misses <= openingMisses || f.mu.fetched.Bit(int(piece)) == 1 {
		return from, to
	}
	f.mu.fetched.SetBit(&f.mu.fetched, int(piece), 1)
	return piece * pieceBytes, max(to, (piece+1)*pieceBytes)
}
