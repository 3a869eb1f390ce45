package engine

import (
	"bytes"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/governor"
)

// slowDisk writes tables at 125 MB/s in virtual time. A writer makes them four times as fast, until it is 2 MB ahead of the disk.
type slowDisk struct {
	vfs.FS
	mu        sync.Mutex
	busyUntil time.Time
}

const diskTimePerByte = 8 * time.Nanosecond

// queue adds a write, and returns how long it will take.
func (d *slowDisk) queue(bytes int) time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	wait := max(time.Until(d.busyUntil), 0) + time.Duration(bytes)*diskTimePerByte
	d.busyUntil = time.Now().Add(wait)
	return wait
}

func (d *slowDisk) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := d.FS.Create(name, c)
	if err == nil && layout.IsTable(name) {
		file = slowTable{file, d}
	}
	return file, err
}

type slowTable struct {
	vfs.File
	disk *slowDisk
}

func (f slowTable) Write(p []byte) (int, error) {
	time.Sleep(max(time.Duration(len(p))*diskTimePerByte/4, f.disk.queue(len(p))-2e6*diskTimePerByte))
	return f.File.Write(p)
}

func TestAStoreAgesOnASlowDisk(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; not with -short")
	}
	const rows, valueBytes, every = 500, 48 << 10, 3 * time.Millisecond
	delayed := map[bool]float64{} // the part of the time in which a new commit would wait for over 8 ms
	for _, governed := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			o := testOptions(t, NewMemFS())
			disk := &slowDisk{FS: storefs.Raw(o.FS)}
			storefs.SetRaw(o.FS, disk)
			o.MemTableBytes, o.noUpkeep, o.pausesInMemory = 8<<20, true, true
			if governed {
				o.Governor = governor.New(clock.Process(), nil, false)
			}
			s := newYCSBStore(t, o, rows, valueBytes)
			defer mustClose(t, s.e)
			s.settle = func() {}
			var late time.Duration
			began := time.Now()
			for i := range 8 * rows {
				wait := time.Millisecond + disk.queue(valueBytes)
				late += max(wait-8*time.Millisecond, 0)
				o.Governor.NoteRequest()
				o.FS.DelayLogSyncs(wait)
				s.put(i % rows)
				s.commit()
				time.Sleep(every - wait)
				if b, _ := s.e.Backlog(); b.FullMemTables > 1 || b.Sublevels > 2*usualSublevels {
					t.Fatalf("the store has fallen behind: %+v", b)
				}
			}
			delayed[governed] = float64(late) / float64(time.Since(began))
			time.Sleep(time.Minute)
			for row := range rows {
				s.get(row)
				if !bytes.Equal(s.read, s.want[row]) {
					t.Fatalf("row %d has the wrong value", row)
				}
			}
		})
	}
	t.Logf("commits are late for %.3f of the time, and for %.3f without a governor", delayed[true], delayed[false])
	if delayed[true] > 0.03 || delayed[false] < 0.04 {
		t.Error("the governor should keep that near 0.02, and the disk should be too slow without it")
	}
}
