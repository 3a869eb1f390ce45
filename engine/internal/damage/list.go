package damage

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storefs"
)

// ListName is the file that lists the damaged files, one name per line, for the salvage at the next start. The list is only a
// hint. If it is lost, it is written again when the damage is met again.
const ListName = "DAMAGED"

// recorded returns the names in the DAMAGED file.
func (d *Registry) recorded() (names []string, err error) {
	path := d.Dir.File(ListName)
	file, err := d.Dir.FS.Open(path)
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
