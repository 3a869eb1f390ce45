package storefs

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// writesSeen is a file whose every sync is a whole one.
type writesSeen struct {
	vfs.File
	data   []byte
	sizes  []int
	synced int
	closed int
	fails  error
}

func (f *writesSeen) Write(p []byte) (int, error) {
	if f.fails != nil {
		return 0, f.fails
	}
	f.data, f.sizes = append(f.data, p...), append(f.sizes, len(p))
	return len(p), nil
}

func (f *writesSeen) Fd() uintptr                { return vfs.InvalidFd }
func (f *writesSeen) Sync() error                { f.synced = len(f.data); return nil }
func (f *writesSeen) SyncData() error            { return f.Sync() }
func (f *writesSeen) SyncTo(int64) (bool, error) { return true, f.Sync() }
func (f *writesSeen) Close() error               { f.closed++; return nil }

func TestTablesAreWrittenInLargePiecesAndSyncedWhole(t *testing.T) {
	for name, sync := range map[string]func(*bufferedFile) error{"Sync": (*bufferedFile).Sync, "SyncData": (*bufferedFile).SyncData} {
		disk, want := &writesSeen{}, make([]byte, 2*writeBufferBytes+100)
		_, _ = rand.NewChaCha8([32]byte{1}).Read(want)
		f := &bufferedFile{File: disk}
		for block := range slices.Chunk(want, 8000) {
			if n, err := f.Write(block); n != len(block) || err != nil {
				t.Fatal(n, err)
			}
		}
		if full, err := f.SyncTo(writeBufferBytes); full || err != nil {
			t.Errorf("SyncTo with bytes in the buffer: whole %t, %v", full, err)
		}
		if err := sync(f); err != nil || disk.synced != len(want) || !bytes.Equal(disk.data, want) {
			t.Errorf("%s: %d of %d bytes are synced: %v", name, disk.synced, len(want), err)
		}
		if want := []int{writeBufferBytes, writeBufferBytes, 100}; !slices.Equal(disk.sizes, want) {
			t.Errorf("writes of %v, want %v", disk.sizes, want)
		}
	}
}

func TestATableThatHasLostAWriteIsNeverSynced(t *testing.T) {
	disk := &writesSeen{fails: syscall.ENOSPC}
	f := &bufferedFile{File: disk}
	if _, err := f.Write(make([]byte, 100)); err != nil {
		t.Fatal(err)
	}
	first := f.Sync()
	disk.fails = nil
	_, write := f.Write(make([]byte, writeBufferBytes))
	_, syncTo := f.SyncTo(0)
	for i, err := range []error{first, write, syncTo, f.SyncData(), f.Close()} {
		if !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("call %d: %v", i, err)
		}
	}
	if disk.closed != 1 {
		t.Errorf("closed %d times", disk.closed)
	}
}

func TestATableThatIsGivenUpOnAFullDiskIsClosed(t *testing.T) {
	for _, size := range []int{10_000, 2 * writeBufferBytes} { // the failure comes with the abort, or before
		disk := &writesSeen{fails: syscall.ENOSPC}
		w := objstorageprovider.NewFileWritable(vfs.NewSyncingFile(&bufferedFile{File: disk}, vfs.SyncingFileOptions{}))
		_, _ = w.Write(make([]byte, 5000)), w.Write(make([]byte, size))
		if w.Abort(); disk.closed != 1 {
			t.Errorf("after %d bytes: closed %d times", size, disk.closed)
		}
	}
}

type prefetches struct {
	vfs.File
	at []int64
}

func (f *prefetches) ReadAt(p []byte, _ int64) (int, error) { return len(p), nil }

func (f *prefetches) Prefetch(off, _ int64) error {
	f.at = append(f.at, off)
	return nil
}

func TestOnlyReadsInOrderAreFetchedAhead(t *testing.T) {
	const block = 8 << 10
	disk, p := &prefetches{}, make([]byte, block)
	f := &readahead{File: disk}
	for _, off := range []int64{90, 10, 12, 50, 30, 31, 300, 200} { // some follow each other by chance
		_, _ = f.ReadAt(p, off*block)
	}
	if len(disk.at) > 0 {
		t.Fatalf("scattered reads have fetched %v", disk.at)
	}
	for off := int64(0); off < 2*readaheadBytes; off += 2 * block { // every other block is dead
		_, _ = f.ReadAt(p, off)
	}
	if want := []int64{4 * block, 4*block + readaheadBytes, 4*block + 2*readaheadBytes}; !slices.Equal(disk.at, want) {
		t.Errorf("fetched %v, want %v", disk.at, want)
	}
}

func TestAReaderThatRepeatsTheIndexAndEachBlockGetsPrefetches(t *testing.T) {
	const size = 4 * readaheadBytes
	file, block := &prefetches{}, make([]byte, 8<<10)
	f := &readahead{File: file, indexEnd: size + 100}
	for i := range 3 * size / len(block) {
		_, _ = f.ReadAt(block[:100], size)
		if _, err := f.ReadAt(block, int64(i/3*len(block))); err != nil {
			t.Fatal(err)
		}
	}
	if len(file.at) != size/readaheadBytes+1 {
		t.Errorf("fetched %v", file.at)
	}
}
