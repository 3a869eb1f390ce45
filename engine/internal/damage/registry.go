// Package damage keeps track of the damaged tables and blob files of a store. It finds out which keys they hold, reports those
// keys, and keeps Pebble's background jobs from spinning on the files. It also runs the scrub, which looks for damage, and the
// repair of blob files. It never rewrites a table; package salvage does that at the next start.
//
// Pebble verifies every block that it reads, so damage is an error for the reader and never a wrong value. But Pebble retries
// a failed compaction out of L0, or a failed load of table statistics, at once and for ever. A background job that meets damage
// is therefore held for a minute before it gets its error (docs/design/storage.md#damaged-tables). Meanwhile its tables count
// as being compacted, so Pebble does not pick them again, and one more compaction may run.
//
// Pebble raises no event for a damaged block of a blob file, so every read of a value passes its error to Met (S7). No job is
// Held for a blob file: compactions stop copying values while one is damaged, and the file is repaired.
package damage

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
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/pebbleinternals"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// DefaultDelay is how long a background job that has met damage is held.
	DefaultDelay = time.Minute
	// retryWindow is how long the disk may fail the reads of a file before the file counts as damaged.
	retryWindow = 5 * time.Second
	// maxCorruptFiles bounds the number of files in a Registry.
	maxCorruptFiles = 1000
)

// CorruptFile is a damaged table or blob file. [Lo, Hi) are the keys in it, as the engine stores them, or nil if they are
// unknown. A file that several tables share is listed once for each table in which the damage was met. A blob file is listed
// once for each shard that has lost rows, with the bounds of those rows, or once without bounds if no row is lost.
type CorruptFile struct {
	Path   string
	Lo, Hi []byte
}

func (f CorruptFile) keys() lsm.Range { return lsm.Range{Lo: f.Lo, Hi: f.Hi} }

// Config has the dependencies of a Registry.
type Config struct {
	Dir       storefs.Dir // unguarded, because the guard reports a missing file as damage
	State     *lifecycle.State
	Events    *eventlog.Log
	Delay     time.Duration       // see DefaultDelay
	OnCorrupt func(lo, hi []byte) // called by Run for each damaged range; may be nil

	Corruptions, Repaired prometheus.Counter
}

// Registry knows the damaged files of one store. It is safe for concurrent use.
type Registry struct {
	Config
	Held atomic.Int64 // background jobs that are being held

	db       *pebble.DB
	opened   atomic.Bool              // pebble.Open has returned; it waits for its jobs, so none may be held before
	wake     chan struct{}            // wakes Run
	located  chan struct{}            // wakes RunRepair
	blobs    atomic.Pointer[[]string] // the names of the blob files in seen; nil if there are none
	tables   atomic.Bool              // seen has a table
	locating sync.Mutex               // Held while a file is located, and during a salvage

	mu struct {
		sync.Mutex
		seen     map[string]string // the path, by path and bounds
		queue    []CorruptFile     // not reported yet
		files    []CorruptFile     // reported
		repaired int               // how many were removed from files
	}
}

// New returns an empty Registry. It accepts reports at once, while Pebble is still opening.
func New(cfg Config) *Registry {
	d := &Registry{Config: cfg, wake: make(chan struct{}, 1), located: make(chan struct{}, 1)}
	d.mu.seen = make(map[string]string)
	return d
}

// Attach gives the Registry the open database. It must be called before any of the Run methods.
func (d *Registry) Attach(db *pebble.DB) {
	d.db = db
	d.opened.Store(true)
}

// RepairedFiles returns how many damaged files have gone out of use.
func (d *Registry) RepairedFiles() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.repaired
}

// CorruptFiles returns the damaged files that have been reported and are still in use.
func (d *Registry) CorruptFiles() []CorruptFile {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.mu.files)
}

// Unreported returns the damaged files that Run has not handled yet.
func (d *Registry) Unreported() []CorruptFile {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.mu.queue)
}

// Found registers a damaged file. keys is the zero value if the keys are unknown. Found may be called under Pebble's locks.
// It blocks only if the caller is a background job of Pebble that holds no lock.
func (d *Registry) Found(path string, keys lsm.Range, detail string) {
	d.Corruptions.Inc()
	f := CorruptFile{Path: path, Lo: bytes.Clone(keys.Lo), Hi: bytes.Clone(keys.Hi)}
	if d.note(f) {
		d.Events.Log(slog.LevelError, "damaged file", slog.String("file", path),
			slog.String("keys", fmt.Sprintf("[%x, %x)", f.Lo, f.Hi)), slog.String("detail", storeerr.OneLine(detail)))
	}
	if !d.opened.Load() || layout.IsBlob(path) && d.HasDamagedBlobs() || !pebbleinternals.OnRetriedJob() {
		return
	}
	d.Held.Add(1)
	defer d.Held.Add(-1)
	d.sleep(d.Delay)
}

// FoundFile is Found for a file whose keys are unknown.
func (d *Registry) FoundFile(path string, why error) { d.Found(path, lsm.Range{}, why.Error()) }

// sleep waits for the given time. It returns false if the store closes first.
func (d *Registry) sleep(wait time.Duration) bool {
	select {
	case <-time.After(wait):
		return true
	case <-d.State.Closing():
		return false
	}
}

// Met registers the damaged blob file that has caused an error of Pebble, if there is one. Only the error text names the file.
func (d *Registry) Met(err error) {
	if err == nil || !pebble.IsCorruptionError(err) || pebble.ExtractDataCorruptionInfo(err) != nil {
		return
	}
	_, rest, _ := strings.Cut(err.Error(), "pebble: file ")
	number, _, _ := strings.Cut(rest, ":")
	path := d.Dir.File(number + ".blob")
	if _, missing := d.Dir.FS.Stat(path); missing == nil {
		d.FoundFile(path, err)
	}
}

// ReadError is storeerr.FromPebble for the read of a value, which may lie in a blob file. It also passes the error to Met.
func (d *Registry) ReadError(err error) error {
	d.Met(err)
	return storeerr.FromPebble(err)
}

// HasDamagedBlobs reports whether a blob file is known to be damaged. It takes no lock.
func (d *Registry) HasDamagedBlobs() bool { return d.blobs.Load() != nil }

func (d *Registry) damagedBlobs() []string {
	if names := d.blobs.Load(); names != nil {
		return *names
	}
	return nil
}

// IsDamagedBlob reports whether the named blob file is known to be damaged. It takes no lock.
func (d *Registry) IsDamagedBlob(name string) bool { return slices.Contains(d.damagedBlobs(), name) }

// TableIn returns the name of a damaged table that has keys in r, or an empty string.
func (d *Registry) TableIn(inv *lsm.Inventory, r lsm.Range) string {
	for _, f := range d.CorruptFiles() {
		if name := d.Dir.PathBase(f.Path); layout.IsSST(name) && slices.ContainsFunc(inv.RangesOf(name), r.Overlaps) {
			return name
		}
	}
	return ""
}

// publishLocked brings blobs and tables up to date with seen.
func (d *Registry) publishLocked() {
	var names []string
	tables := false
	for _, path := range d.mu.seen {
		name := d.Dir.PathBase(path)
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

// note queues a file for Run, and reports whether the file is new.
func (d *Registry) note(f CorruptFile) bool {
	key := fmt.Sprintf("%s %x %x", f.Path, f.Lo, f.Hi)
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, seen := d.mu.seen[key]; seen || len(d.mu.seen) >= maxCorruptFiles {
		return false
	}
	d.mu.seen[key] = f.Path
	d.mu.queue = append(d.mu.queue, f)
	d.publishLocked()
	ctxutil.Poke(d.wake)
	return true
}

// Run locates and reports the damaged files, one at a time, until the store closes. It records the files that are still queued
// then, because the next start would otherwise not salvage them.
func (d *Registry) Run() {
	for {
		select {
		case <-d.wake:
			for d.poll() {
			}
		case <-d.State.Closing():
			for !d.State.Stopped() && d.poll() {
			}
			return
		}
	}
}

// poll reports one file.
func (d *Registry) poll() (worked bool) {
	d.mu.Lock()
	if len(d.mu.queue) == 0 {
		d.mu.Unlock()
		return false
	}
	f := d.mu.queue[0]
	d.mu.queue = d.mu.queue[1:]
	d.mu.Unlock()
	if f.Hi == nil && d.turnsOutIntact(f.Path) {
		d.forget(func(path string) bool { return path == f.Path })
		d.Events.Log(slog.LevelWarn, "a file that could not be read is intact: the disk failed only briefly",
			slog.String("file", f.Path))
		return true
	}
	for _, f := range d.locate(f) {
		select {
		case <-d.State.Closing(): // the receiver of the callback may be gone
		default:
			if d.OnCorrupt != nil && (f.Hi != nil || !layout.IsBlob(f.Path)) {
				d.OnCorrupt(bytes.Clone(f.Lo), bytes.Clone(f.Hi))
			}
		}
	}
	ctxutil.Poke(d.located)
	return true
}

// turnsOutIntact reads a file again and reports whether all its checksums match. After an I/O error it tries once more. Storage
// that several nodes share may be unavailable for a moment, and that must not stop their replicas together.
func (d *Registry) turnsOutIntact(path string) bool {
	if d.State.IsClosing() {
		return false // the next start checks the file
	}
	err := sst.CheckFile(context.Background(), d.Dir.FS, path, nil)
	if errors.Is(err, syscall.EIO) && d.sleep(retryWindow) {
		err = sst.CheckFile(context.Background(), d.Dir.FS, path, nil)
	}
	return err == nil
}

// locate finds the keys in a damaged file and records the file. It returns nothing if no table uses the file any more.
func (d *Registry) locate(f CorruptFile) (all []CorruptFile) {
	d.locating.Lock() // or this could record a file that a salvage is rewriting
	defer d.locating.Unlock()
	ranges, damaged, err := d.affectedKeys(f)
	if err != nil {
		d.Events.Log(slog.LevelWarn, "cannot determine the keys in a damaged file", slog.String("file", f.Path),
			slog.String("error", err.Error()))
	} else if !damaged {
		return nil
	}
	for _, r := range ranges {
		all = append(all, CorruptFile{Path: f.Path, Lo: r.Lo, Hi: r.Hi})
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

// affectedKeys returns the keys of a file that was registered without bounds. For a table, these are the ranges of the parts
// that are still in use. For a blob file, they are the rows that cannot be read.
func (d *Registry) affectedKeys(f CorruptFile) (ranges []lsm.Range, damaged bool, err error) {
	inv, err := lsm.Take(d.db)
	if err != nil {
		return nil, false, err
	}
	name := d.Dir.PathBase(f.Path)
	ranges = inv.RangesOf(name)
	switch {
	case len(ranges) == 0 || f.Hi != nil:
		return nil, len(ranges) > 0, nil
	case layout.IsBlob(name):
		ranges, err = d.lostRowsOf(inv, inv.Blob(name))
		return ranges, true, err
	}
	return ranges, true, nil
}

// forget drops files from memory, but not from the DAMAGED file.
func (d *Registry) forget(gone func(path string) bool) {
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
	d.publishLocked()
	for path := range repaired {
		d.mu.repaired++
		d.Repaired.Inc()
		d.Events.Log(slog.LevelInfo, "a damaged file is no longer in use", slog.String("file", path))
	}
}

// pruneLocked forgets the damaged files that are no longer in use, and returns the names of the others. The caller holds locating.
func (d *Registry) pruneLocked() (left []string, err error) {
	known := d.Known() // before the inventory, which would not list a newer file
	inv, err := lsm.Take(d.db)
	if err != nil {
		return nil, err
	}
	inUse := inv.Files()
	left = slices.DeleteFunc(slices.Clone(known), func(name string) bool { return inUse[name] == 0 })
	if len(left) == len(known) {
		return left, nil
	}
	d.forget(func(path string) bool {
		name := d.Dir.PathBase(path)
		return slices.Contains(known, name) && inUse[name] == 0
	})
	if d.State.Stopped() {
		return left, nil
	}
	return left, d.writeRecord(left)
}

// Salvage runs rewrite while no file is being located. If rewrite succeeds, Salvage forgets the files that are gone or turn out
// to be intact. It reports the other files again, and they stay recorded for the next start.
func (d *Registry) Salvage(rewrite func() error) error {
	d.locating.Lock()
	defer d.locating.Unlock()
	if err := rewrite(); err != nil {
		return err
	}
	left, err := d.pruneLocked()
	if err != nil {
		return err
	}
	return d.writeRecord(slices.DeleteFunc(left, func(name string) bool {
		path := d.Dir.File(name)
		if sst.CheckFile(context.Background(), d.Dir.FS, path, nil) == nil {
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

// LocalShards returns the shards, from first to last, whose records other than data may lie in [lo, hi).
func LocalShards(lo, hi []byte) (first, last base.ShardID, ok bool) {
	from, to := []byte{layout.SpaceLocal, layout.SpanApplied}, []byte{layout.SpaceLocal, layout.SpanRaft + 1} // keyed by shard
	if bytes.Compare(lo, from) < 0 {
		lo = from
	}
	if hi == nil || bytes.Compare(hi, to) > 0 {
		hi = to
	}
	if bytes.Compare(lo, hi) >= 0 {
		return 0, 0, false
	}
	if len(hi) <= 2 || lo[1] != hi[1] || lo[1] == layout.SpanRequest { // request records carry no shard id
		return 0, math.MaxUint64, true
	}
	at := func(k []byte) uint64 {
		var b [8]byte
		copy(b[:], k[2:])
		return binary.BigEndian.Uint64(b[:])
	}
	end := at(hi)
	if len(hi) <= layout.ShardKeyLen { // no key of that shard is below hi
		if end == 0 {
			return 0, 0, false
		}
		end--
	}
	return base.ShardID(at(lo)), base.ShardID(end), true
}

// ListName is the file that lists the damaged files, one name per line, for the salvage at the next start. The list is only a
// hint. If it is lost, it is written again when the damage is met again.
const ListName = "DAMAGED"

// recorded returns the names in the DAMAGED file.
func (d *Registry) recorded() (names []string, err error) {
	path := d.Dir.File(ListName)
	file, err := d.Dir.Open(path)
	if err != nil {
		return nil, storefs.IgnoreMissing(err)
	}
	b, err := io.ReadAll(io.LimitReader(file, 1<<20))
	if err = errors.Join(err, file.Close()); err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return strings.Fields(string(b)), nil
}

// record adds a file to the list. Only the goroutine of Run calls it.
func (d *Registry) record(path string) {
	name := d.Dir.PathBase(path)
	names, err := d.recorded()
	if err == nil && slices.Contains(names, name) {
		return
	}
	if err == nil && !d.State.Stopped() {
		err = d.writeRecord(append(names, name))
	}
	if err != nil { // the disk may be full
		d.Events.Log(slog.LevelWarn, "cannot record a damaged file for the next start", slog.String("file", name),
			slog.String("error", err.Error()))
	}
}

// writeRecord replaces the list. If names is empty, it removes the file.
func (d *Registry) writeRecord(names []string) error {
	fs, path := d.Dir.FS, d.Dir.File(ListName)
	if len(names) == 0 {
		return storefs.IgnoreMissing(fs.Remove(path))
	}
	if err := storefs.WriteFile(fs, path+".new", []byte(strings.Join(names, "\n")+"\n")); err != nil {
		return err
	}
	return fs.Rename(path+".new", path)
}

// DamagedFiles returns the names in the DAMAGED file, which may come from earlier process runs.
func (d *Registry) DamagedFiles() []string {
	names, err := d.recorded()
	if err != nil {
		d.Events.Log(slog.LevelWarn, "cannot read the list of damaged files", slog.String("error", err.Error()))
	}
	return names
}

// Known returns DamagedFiles, and also the files that have been registered but not yet recorded.
func (d *Registry) Known() []string {
	names := d.DamagedFiles()
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, path := range slices.Sorted(maps.Values(d.mu.seen)) {
		if name := d.Dir.PathBase(path); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}
