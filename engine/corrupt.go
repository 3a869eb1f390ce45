package engine

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
)

// Damaged tables. Pebble checks every block that it reads from disk against its checksum, so damage is an error of the
// reader that meets it, never a wrong value. What is left to do is to say which keys are behind it, and to keep
// Pebble's background work off it: Pebble puts a failed compaction off only if its tables are below L0, and loads the
// statistics of a table again at once after a failure, for ever. So a background job that meets damage is held for a
// minute before it learns of it (docs/design/storage.md#damaged-tables). While it is held its tables
// count as being compacted, which keeps them from being picked again, and one more compaction may run in its place.
//
// Damaged blob files (S7). Pebble raises no event for their blocks, so every read of a value passes its error to met. No job is
// held for them: compactions read no values while a blob file is damaged (blobfile.go), and the file is repaired (repair.go).

// damageHold is for how long a background job that met damage is held.
const damageHold = time.Minute

// rereadPause is for how long the disk may fail the reads of a file before the file counts as damaged.
const rereadPause = 5 * time.Second

// maxCorruptFiles bounds what is remembered; a disk with more damage than that needs no list.
const maxCorruptFiles = 1000

// CorruptFile is a damaged table, or a file of values that tables refer to. Lo and Hi are the bounds of the keys in it,
// [Lo, Hi), as the engine stores them; nil if unknown. A file that several tables share is listed for each of them that
// met the damage. A file of values is listed for each shard that has lost rows in it, with the bounds of those rows, or
// once without bounds if no row is lost.
type CorruptFile struct {
	Path   string
	Lo, Hi []byte
}

// damage knows the damaged files of the store, announces them, and holds Pebble's jobs off them.
type damage struct {
	*core
	opened   atomic.Bool  // Pebble is open: before, it waits for its jobs, which then must not be held
	held     atomic.Int64 // background jobs that are held now
	wake     chan struct{}
	joined   chan struct{}
	located  chan struct{} // capacity 1: a file was announced, and the repairer has work
	repairer *repairer
	blobs    atomic.Pointer[[]string] // the names of the blob files in seen; nil if there are none
	tables   atomic.Bool              // seen has a table
	salvage  sync.Mutex               // held over Salvage, and while a damaged file is located

	mu struct {
		sync.Mutex
		seen     map[string]string // the path, by path and bounds
		queue    []CorruptFile     // not announced yet
		files    []CorruptFile
		repaired int // files that were in files
	}
}

func (d *damage) init(c *core, r *repairer) {
	d.core, d.repairer, d.located = c, r, make(chan struct{}, 1)
	d.wake, d.joined = make(chan struct{}, 1), make(chan struct{})
	d.mu.seen = make(map[string]string)
}

// RepairedFiles returns how many damaged files the store has got rid of since it was opened.
func (d *damage) RepairedFiles() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.repaired
}

// CorruptFiles returns the damaged files that were met since the store was opened and are still in use.
func (d *damage) CorruptFiles() []CorruptFile {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.mu.files)
}

// LocalShards tells whose records, other than data, may be among the keys in [lo, hi) that OnCorrupt was called with:
// those of the shards from first to last. ok is false if no shard's are: the keys are data, or the store's own. Tables
// hold the records of many shards, of which most will be whole; a replica whose own are not finds out by reading them.
func LocalShards(lo, hi []byte) (first, last base.ShardID, ok bool) {
	from, to := []byte{layout.SpaceLocal, layout.SpanApplied}, []byte{layout.SpaceLocal, layout.SpanRaft + 1} // all spans keyed by shard
	if bytes.Compare(lo, from) < 0 {
		lo = from
	}
	if hi == nil || bytes.Compare(hi, to) > 0 {
		hi = to
	}
	if bytes.Compare(lo, hi) >= 0 {
		return 0, 0, false
	}
	if len(hi) <= 2 || lo[1] != hi[1] {
		return 0, math.MaxUint64, true
	}
	at := func(k []byte) uint64 {
		var b [8]byte
		copy(b[:], k[2:])
		return binary.BigEndian.Uint64(b[:])
	}
	end := at(hi)
	if len(hi) <= layout.ShardKeyLen { // nothing of the shard itself is below it
		if end == 0 {
			return 0, 0, false
		}
		end--
	}
	return base.ShardID(at(lo)), base.ShardID(end), true
}

// found takes note of a damaged file; b is nil if its keys are not known. It is called by whoever met the damage, on
// Pebble's goroutines and perhaps under Pebble's locks, and waits only on a background job that holds none.
func (d *damage) found(path string, b *pebble.KeyRange, detail string) {
	d.metrics.corruptions.Inc()
	f := CorruptFile{Path: path}
	if b != nil {
		f.Lo, f.Hi = bytes.Clone(b.Start), bytes.Clone(b.End)
	}
	if d.note(f) {
		d.events.Log(slog.LevelError, "damaged file", slog.String("file", path),
			slog.String("keys", fmt.Sprintf("[%x, %x)", f.Lo, f.Hi)), slog.String("detail", storeerr.OneLine(detail)))
	}
	if !d.opened.Load() || layout.IsBlob(path) && d.hasDamagedValues() || !onBackgroundJob() {
		return
	}
	d.held.Add(1)
	defer d.held.Add(-1)
	hold := time.NewTimer(d.opts.damageHold)
	defer hold.Stop()
	select {
	case <-hold.C:
	case <-d.state.Closing():
	}
}

// met reports the damaged blob file that is behind an error of Pebble, if there is one. Only the text of the error names it.
func (d *damage) met(err error) {
	if err == nil || !pebble.IsCorruptionError(err) || pebble.ExtractDataCorruptionInfo(err) != nil {
		return
	}
	_, rest, _ := strings.Cut(err.Error(), "pebble: file ")
	number, _, _ := strings.Cut(rest, ":")
	path := d.path(number + ".blob")
	if _, missing := storefs.Raw(d.opts.FS).Stat(path); missing == nil {
		d.found(path, nil, err.Error())
	}
}

// readError is the function of that name for the read of a value that may lie in a blob file.
func (d *damage) readError(err error) error {
	d.met(err)
	return storeerr.FromPebble(err)
}

// hasDamagedValues reports whether a blob file is known to be damaged. It takes no lock.
func (d *damage) hasDamagedValues() bool { return d.blobs.Load() != nil }

func (d *damage) damagedBlobs() []string {
	if names := d.blobs.Load(); names != nil {
		return *names
	}
	return nil
}

func (d *damage) isDamagedBlob(name string) bool { return slices.Contains(d.damagedBlobs(), name) }

// damagedTableIn returns the name of a table with keys in a range that is known to be damaged, or an empty string.
func (d *damage) damagedTableIn(inv *inventory, r keyRangeOf) string {
	for _, f := range d.CorruptFiles() {
		if name := storefs.Raw(d.opts.FS).PathBase(f.Path); layout.IsSST(name) && slices.ContainsFunc(inv.rangesOf(name), r.overlaps) {
			return name
		}
	}
	return ""
}

// extraCompactions returns how many compactions may run beyond the usual limit: a held job uses no CPU. Pebble asks only after
// a flush or a compaction, perhaps between two holds, so a damaged table counts even while no job is held.
func (d *damage) extraCompactions() int {
	held := int(d.held.Load())
	if d.tables.Load() {
		return max(held, 1)
	}
	return held
}

// narrowFS is the file system that Pebble gets. While a table is damaged, it keeps Pebble from widening compactions.
//
// Pebble adds to a compaction out of L0 every other table of L0 that needs no further table of the level below, even if the keys
// do not overlap. Healthy tables would then fail together with a damaged table at every attempt, and pile up until writes stop.
// The only limit on the widening that can change at run time is half of the free disk space, so narrowFS reports almost none.
// Pebble's only other use of the figure is to delete obsolete files faster.
type narrowFS struct {
	vfs.FS
	damagedTables *atomic.Bool
}

func (f narrowFS) GetDiskUsage(dir string) (vfs.DiskUsage, error) {
	if f.damagedTables.Load() {
		return vfs.DiskUsage{AvailBytes: 1, TotalBytes: 1}, nil // 100 % free, so that Pebble does not warn
	}
	if u, err := f.FS.GetDiskUsage(dir); !errors.Is(err, vfs.ErrUnsupported) {
		return u, err
	}
	return vfs.DiskUsage{AvailBytes: 1 << 50, TotalBytes: 1 << 50}, nil // after an error Pebble would keep the last figure
}

// listBlobsLocked brings blobs and tables up to date with seen.
func (d *damage) listBlobsLocked() {
	var names []string
	tables := false
	for _, path := range d.mu.seen {
		name := storefs.Raw(d.opts.FS).PathBase(path)
		tables = tables || layout.IsSST(name)
		if layout.IsBlob(name) && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	d.tables.Store(tables)
	if names == nil {
		d.blobs.Store(nil)
	} else {
		d.blobs.Store(&names)
	}
}

// noteLost queues lost rows of a blob file for OnCorrupt, unless they were announced. The file itself has to be announced first.
func (d *damage) noteLost(path string, keys keyRangeOf) {
	files := slices.DeleteFunc(d.CorruptFiles(), func(f CorruptFile) bool { return f.Path != path })
	if len(files) > 0 && !slices.ContainsFunc(files, func(f CorruptFile) bool { return keyRangeOf{f.Lo, f.Hi}.contains(keys) }) {
		d.note(CorruptFile{Path: path, Lo: keys.lo, Hi: keys.hi})
	}
}

// note queues a file for OnCorrupt and reports whether it is new.
func (d *damage) note(f CorruptFile) bool {
	key := fmt.Sprintf("%s %x %x", f.Path, f.Lo, f.Hi)
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, seen := d.mu.seen[key]; seen || len(d.mu.seen) >= maxCorruptFiles {
		return false
	}
	d.mu.seen[key] = f.Path
	d.mu.queue = append(d.mu.queue, f)
	d.listBlobsLocked()
	notify(d.wake)
	return true
}

// onBackgroundJob reports whether the caller runs in a part of Pebble that reads tables without holding Pebble's locks
// and starts anew when it fails. Pebble has no other way to tell: its event does not say for whom the block was read.
func onBackgroundJob() bool {
	return underPebble("(*DB).compactAndWrite", "(*DB).runBlobFileRewriteLocked", "(*DB).loadTableStats")
}

// underPebble reports whether the caller was called by one of these functions of Pebble.
func underPebble(names ...string) bool {
	var pcs [64]uintptr
	frames := runtime.CallersFrames(pcs[:runtime.Callers(2, pcs[:])])
	for {
		f, more := frames.Next()
		if name, ok := strings.CutPrefix(f.Function, "github.com/cockroachdb/pebble/v2."); ok {
			if slices.Contains(names, name) {
				return true
			}
		}
		if !more {
			return false
		}
	}
}

// run announces damaged files, one after the other, until Close.
func (d *damage) run() {
	defer close(d.joined)
	for {
		select {
		case <-d.wake:
			for d.poll() {
			}
		case <-d.state.Closing():
			return
		}
	}
}

// poll announces one file.
func (d *damage) poll() (worked bool) {
	d.mu.Lock()
	if len(d.mu.queue) == 0 {
		d.mu.Unlock()
		return false
	}
	f := d.mu.queue[0]
	d.mu.queue = d.mu.queue[1:]
	d.mu.Unlock()
	if f.Hi == nil && d.turnsOutWhole(f.Path) {
		d.forget(func(path string) bool { return path == f.Path })
		d.events.Log(slog.LevelWarn, "a file that could not be read is whole: the disk has failed only for a moment", slog.String("file", f.Path))
		return true
	}
	for _, f := range d.locate(f) {
		select {
		case <-d.state.Closing(): // nobody may be there any more
		default:
			if d.opts.OnCorrupt != nil && (f.Hi != nil || !layout.IsBlob(f.Path)) {
				d.opts.OnCorrupt(bytes.Clone(f.Lo), bytes.Clone(f.Hi))
			}
		}
	}
	notify(d.located)
	return true
}

// turnsOutWhole reads a reported file again, and reports whether all its checksums match. If the disk fails that read too, it
// gets a second chance: storage that several nodes share may be away for a moment, and must not stop their replicas together.
func (d *damage) turnsOutWhole(path string) bool {
	if d.state.IsClosing() {
		return false // the next start checks the file
	}
	err := checkStored(context.Background(), storefs.Raw(d.opts.FS), path, nil)
	if errors.Is(err, syscall.EIO) {
		pause := time.NewTimer(rereadPause)
		defer pause.Stop()
		select {
		case <-pause.C:
			err = checkStored(context.Background(), storefs.Raw(d.opts.FS), path, nil)
		case <-d.state.Closing():
		}
	}
	return err == nil
}

// locate finds out which keys a damaged file concerns. It takes note of the file, unless no table needs it any more; then it
// returns nothing.
func (d *damage) locate(f CorruptFile) (all []CorruptFile) {
	d.salvage.Lock() // else a file could be noted that is just being rewritten
	defer d.salvage.Unlock()
	ranges, damaged, err := d.concerned(f)
	if err != nil {
		d.events.Log(slog.LevelWarn, "keys of a damaged file", slog.String("file", f.Path), slog.String("error", err.Error()))
	} else if !damaged {
		return nil
	}
	for _, r := range ranges {
		all = append(all, CorruptFile{Path: f.Path, Lo: r.lo, Hi: r.hi})
	}
	if all == nil {
		all = append(all, f)
	}
	d.record(f.Path)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.files = append(d.mu.files, all...)
	return all
}

// concerned returns the keys that a file without bounds concerns. For a table that is a range for each part of it that is in
// use: what was cut out of a table between two others is not concerned. For a blob file it is the rows that cannot be read.
func (d *damage) concerned(f CorruptFile) (ranges []keyRangeOf, damaged bool, err error) {
	inv, err := takeInventory(d.db)
	if err != nil {
		return nil, false, err
	}
	name := storefs.Raw(d.opts.FS).PathBase(f.Path)
	ranges = inv.rangesOf(name)
	switch {
	case len(ranges) == 0 || f.Hi != nil:
		return nil, len(ranges) > 0, nil
	case layout.IsBlob(name):
		ranges, err = d.repairer.lostRowsOf(inv, inv.blob(name))
		return ranges, true, err
	}
	return ranges, true, nil
}

// forget drops files from what is known in memory.
func (d *damage) forget(gone func(path string) bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	repaired := make(map[string]bool)
	d.mu.files = slices.DeleteFunc(d.mu.files, func(f CorruptFile) bool {
		if gone(f.Path) {
			repaired[f.Path] = true
		}
		return repaired[f.Path]
	})
	d.mu.queue = slices.DeleteFunc(d.mu.queue, func(f CorruptFile) bool { return gone(f.Path) })
	maps.DeleteFunc(d.mu.seen, func(_, path string) bool { return gone(path) })
	d.listBlobsLocked()
	for path := range repaired {
		d.mu.repaired++
		d.metrics.repairedFiles.Inc()
		d.events.Log(slog.LevelInfo, "a damaged file is no longer in use", slog.String("file", path))
	}
}

// forgetDeleted forgets the damaged files that are no longer in use.
func (d *damage) forgetDeleted() error {
	d.salvage.Lock()
	defer d.salvage.Unlock()
	_, err := d.pruneLocked()
	return err
}

// pruneLocked is forgetDeleted while salvage is held. It returns the names of the other damaged files.
func (d *damage) pruneLocked() (left []string, err error) {
	known := d.known() // before the inventory, which would lack a file that is newer
	inv, err := takeInventory(d.db)
	if err != nil {
		return nil, err
	}
	inUse := inv.files()
	left = slices.DeleteFunc(slices.Clone(known), func(name string) bool { return inUse[name] == 0 })
	if len(left) == len(known) {
		return left, nil
	}
	d.forget(func(path string) bool {
		name := storefs.Raw(d.opts.FS).PathBase(path)
		return slices.Contains(known, name) && inUse[name] == 0
	})
	if d.state.Stopped() {
		return left, nil
	}
	return left, d.writeRecord(left)
}

// settle ends a salvage. It forgets the files that were rewritten, or that turn out to be whole, and reports the others again:
// they stay noted for the next start. salvage is held.
func (d *damage) settle() error {
	left, err := d.pruneLocked()
	if err != nil {
		return err
	}
	return d.writeRecord(slices.DeleteFunc(left, func(name string) bool {
		path := d.path(name)
		if checkStored(context.Background(), storefs.Raw(d.opts.FS), path, nil) == nil {
			d.forget(func(other string) bool { return other == path })
			return true
		}
		d.mu.Lock()
		reported := slices.Contains(slices.Collect(maps.Values(d.mu.seen)), path)
		d.mu.Unlock()
		if !reported {
			d.note(CorruptFile{Path: path})
		}
		return false
	}))
}

// keyRange turns the bounds in Pebble's event into a range with an exclusive end; nil for those of a blob file, which
// has none.
func keyRange(i pebble.DataCorruptionInfo) *pebble.KeyRange {
	b := i.Bounds
	if len(b.Start) == 0 && len(b.End.Key) == 0 {
		return nil
	}
	end := bytes.Clone(b.End.Key)
	if b.End.IsUpperBoundFor(bytes.Compare, end) { // inclusive
		end = append(end, 0)
	}
	return &pebble.KeyRange{Start: b.Start, End: end}
}

// The DAMAGED file lists the files in which damage was met while the store was at work, a name on each line. The next start
// rewrites what is left of them (salvage.go). It is advice: a lost one is written again when the damage is met again.
const damagedName = "DAMAGED"

// recorded returns the names in the DAMAGED file.
func (d *damage) recorded() (names []string, err error) {
	path := d.path(damagedName)
	file, err := storefs.Raw(d.opts.FS).Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	b, err := io.ReadAll(io.LimitReader(file, 1<<20))
	if err = errors.Join(err, file.Close()); err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return strings.Fields(string(b)), nil
}

// record adds a file to the list. It runs on the goroutine that announces damage.
func (d *damage) record(path string) {
	name := storefs.Raw(d.opts.FS).PathBase(path)
	names, err := d.recorded()
	if err == nil && slices.Contains(names, name) {
		return
	}
	if err == nil && !d.state.Stopped() {
		err = d.writeRecord(append(names, name))
	}
	if err != nil { // on a full disk, say
		d.events.Log(slog.LevelWarn, "a damaged file could not be noted for the next start", slog.String("file", name),
			slog.String("error", err.Error()))
	}
}

// writeRecord replaces the list; an empty one is no file.
func (d *damage) writeRecord(names []string) error {
	fs, path := storefs.Raw(d.opts.FS), d.path(damagedName)
	if len(names) == 0 {
		return storefs.IgnoreMissing(fs.Remove(path))
	}
	file, err := fs.Create(path+".new", vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	_, err = file.Write([]byte(strings.Join(names, "\n") + "\n"))
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return fs.Rename(path+".new", path)
}

// DamagedFiles returns the names of the files that have been found damaged, in this life and before, and that the next start
// will look at again.
func (d *damage) DamagedFiles() []string {
	names, err := d.recorded()
	if err != nil {
		d.events.Log(slog.LevelWarn, "list of damaged files", slog.String("error", err.Error()))
	}
	return names
}

// known is DamagedFiles with the files that have been met and not yet recorded.
func (d *damage) known() []string {
	names := d.DamagedFiles()
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, path := range slices.Sorted(maps.Values(d.mu.seen)) {
		if name := storefs.Raw(d.opts.FS).PathBase(path); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}
