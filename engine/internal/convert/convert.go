// Package convert brings all files of a store under its current key, and says how far that is. Turning encryption on, rotating the key
// and turning encryption off are this one job, because "none" is a key like any other. The headers of the files are the only
// state of a conversion, so a start continues wherever the last process has ended.
//
// It works below Pebble. Compactions could not do the job, because they skip cold tables and only pass on references to blob files.
//
//	Reserve  The account of free space must have room for one copy.
//	Copy     The content goes to a synced file in staging/, at the pace that the governor allows. A table is then verified.
//	Replace  A rename puts the copy in the place of the original.
//
// A crash before Replace leaves a file in staging/, which Open empties. A crash after it leaves either file under the name, and both
// have the same content.
package convert

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/damage"
	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/keyfile"
)

const (
	// pieceBytes is how much is copied between two pauses.
	pieceBytes = 1 << 20
	// copyName is that of a table whatever is copied, so that the guard lets a write to a full disk fail instead of using the reserve.
	copyName = "converted.sst"
)

// Status says under which keys the files of a store are.
type Status struct {
	Keys    []string // the ids in the key file when the store was opened
	Current string   // the id of the key for new files, or "none"
	Former  []string // those of Keys, except Current, under which the store has or has had files
	Uses    []KeyUse
	Others  []string // names in the data directory that are not the store's, so that it neither encrypts nor counts them
	Blocked error    // why the last pass has left files unconverted; nil once another file has been converted
}

// Left returns the bytes that are not under the current key yet. Once it is 0, the store needs no other key, even after a crash.
func (s Status) Left() (bytes uint64) {
	for _, u := range s.Uses {
		if u.Key != s.Current {
			bytes += u.Bytes
		}
	}
	return bytes
}

// Converter converts the files of one store. Fill in the exported fields before use. It is safe for concurrent use.
type Converter struct {
	Dir       storefs.Dir // guarded
	Stored    vfs.FS      // gives the stored bytes
	Encrypted *storefs.Encrypted
	Keys      keyfile.Ring
	State     *lifecycle.State
	Events    *eventlog.Log
	Space     *freespace.Account
	Governor  *governor.Governor
	Scrubber  *damage.Scrubber

	earlier map[string]bool // the paths of the files of earlier process runs
	atStart []KeyUse        // of those files

	surveying sync.Mutex // held over a survey, so that a later one is recorded later
	mu        struct {
		sync.Mutex
		status Status
	}
}

// Begin takes the first survey, before the store writes anything. It fails with storeerr.ErrKey if a key is missing.
func (c *Converter) Begin() error {
	s, err := TakeSurvey(storefs.Dir{FS: c.Stored, Path: c.Dir.Path})
	if err != nil {
		return err
	}
	c.earlier, c.atStart = make(map[string]bool), s.Uses()
	for _, f := range s.files {
		c.earlier[f.path] = true
	}
	c.update(func(st *Status) { st.Uses, st.Others = s.Uses(), s.others })
	return s.Check(c.Keys)
}

func (c *Converter) update(change func(*Status)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.mu.status)
}

// Status returns the result of the last survey, less the files that have been converted since. It does not touch the disk.
func (c *Converter) Status() Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.mu.status
	st.Keys, st.Current, st.Uses = c.Keys.IDs(), c.Keys.Current(), slices.Clone(st.Uses)
	return st
}

// Survey reads all headers again, and updates Status. Before that update it syncs the directories, because a crash could otherwise
// bring back a file whose key has been destroyed.
func (c *Converter) Survey() (*Survey, error) {
	c.surveying.Lock()
	defer c.surveying.Unlock()
	s, err := TakeSurvey(storefs.Dir{FS: c.Stored, Path: c.Dir.Path})
	if err != nil {
		return nil, err
	}
	for _, dir := range s.dirs {
		if err := storefs.IgnoreMissing(storefs.SyncDir(c.Dir, dir)); err != nil {
			return nil, err
		}
	}
	if c.State.Stopped() { // the guard hides failed syncs
		return nil, c.State.StopErr()
	}
	c.update(func(st *Status) { st.Uses, st.Others = s.Uses(), s.others })
	return s, nil
}

// Run converts files until a survey finds none left, and reports whether it has got that far before ctx ended.
func (c *Converter) Run(ctx context.Context) (done bool) {
	c.recordFormerKeys()
	var lines eventlog.Limiter
	began, left := c.State.Now(), c.Status().Left()
	if left > 0 {
		c.Events.Log(slog.LevelInfo, "converting the store's files", slog.String("key", c.Keys.Current()), slog.Uint64("bytes", left))
	}
	pauses := ctxutil.Backoff{First: time.Second, Most: time.Minute}
	for {
		done, err := c.pass(ctx)
		if ctx.Err() != nil {
			return false
		}
		c.update(func(st *Status) { st.Blocked = err })
		if done {
			break
		}
		if err != nil {
			lines.Log(c.Events, slog.LevelWarn, "cannot convert all of the store's files; trying again later", err)
			ctxutil.Sleep(ctx, pauses.Next())
		}
	}
	if left > 0 {
		c.Events.Log(slog.LevelInfo, "all of the store's files are converted, and need no other key", slog.String("key", c.Keys.Current()),
			slog.Duration("took", c.State.Now()-began))
	}
	return true
}

// pass takes a survey, and converts what it can. It returns the last error.
func (c *Converter) pass(ctx context.Context) (done bool, failure error) {
	s, err := c.Survey()
	if err != nil {
		return false, err
	}
	outdated := slices.DeleteFunc(s.files, func(f file) bool { return f.key == c.Keys.Current() })
	for _, f := range outdated {
		err := c.convert(ctx, f)
		if err == nil || errors.Is(err, os.ErrNotExist) {
			c.update(func(st *Status) { st.deduct(f) })
			continue
		}
		failure = fmt.Errorf("convert %s: %w", c.Dir.PathBase(f.path), err)
		if ctx.Err() != nil || storeerr.IsNoSpace(err) {
			break
		}
	}
	return len(outdated) == 0, failure
}

// deduct takes a converted file out of the figures. It leaves the last file of a key, because only a survey may say that none is left.
func (s *Status) deduct(f file) {
	s.Blocked = nil
	for i := range s.Uses {
		if u := &s.Uses[i]; u.Key == f.key && u.Files > 1 && u.Bytes > f.bytes {
			u.Files, u.Bytes = u.Files-1, u.Bytes-f.bytes
		}
	}
}

// convert replaces one file by a copy under the current key.
func (c *Converter) convert(ctx context.Context, f file) error {
	name := c.Dir.PathBase(f.path)
	// A log of this process run seems to be in clear if it has lost its header. Its writer would not notice the replacement.
	if c.Encrypted == nil || !layout.IsTable(name) && !c.earlier[f.path] || slices.Contains(c.Scrubber.Known(), name) {
		return storeerr.ErrCorrupt
	}
	reservation := c.Space.Open()
	defer reservation.Release()
	if err := reservation.Reserve(freespace.Deferrable, f.bytes+storefs.HeaderLen); err != nil {
		return err
	}
	if err := c.Dir.MkdirAll(c.Dir.File(ingest.StagingDir), 0o755); err != nil {
		return err
	}
	copied := c.Dir.PathJoin(c.Dir.File(ingest.StagingDir), copyName)
	defer func() { _ = c.Dir.Remove(copied) }() // it is gone after a success, and otherwise the next copy replaces it
	err := c.copy(ctx, f.path, copied, reservation)
	if err == nil && layout.IsTable(name) {
		began := c.State.Now()
		err = sst.CheckCopy(ctx, c.Encrypted, copied, name)
		c.pause(ctx, began)
	}
	if layout.IsTable(name) && (errors.Is(err, storeerr.ErrCorrupt) || sst.Unreadable(err)) {
		return errors.Join(err, c.Scrubber.Check(ctx, name, nil)) // starts the repair, if the original is damaged and in use
	}
	if err != nil {
		return err
	}
	if c.State.Stopped() {
		return c.State.StopErr()
	}
	return c.Encrypted.Replace(f.path, copied)
}

// copy writes the content of a file to a new one, and syncs that.
func (c *Converter) copy(ctx context.Context, from, to string, reservation *freespace.Reservation) (err error) {
	in, err := c.open(from)
	if err != nil {
		return err
	}
	defer in.Close() // it is only read
	out, err := c.Dir.Create(to, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	// Sync while writing, or a sync of the write-ahead log would wait for the whole file.
	out = vfs.NewSyncingFile(out, vfs.SyncingFileOptions{BytesPerSync: pieceBytes})
	defer func() { err = errors.Join(err, out.Close()) }()
	buf := make([]byte, min(pieceBytes, reservation.Left()))
	for ctx.Err() == nil {
		began := c.State.Now()
		n, err := in.Read(buf)
		if err == io.EOF {
			return out.Sync()
		}
		if err == nil {
			_, err = reservation.MayWrite(uint64(n))
		}
		if err == nil {
			_, err = out.Write(buf[:n])
		}
		if err != nil {
			return err
		}
		reservation.Wrote(uint64(n))
		c.pause(ctx, began)
	}
	return ctx.Err()
}

// open bypasses the guard, for which a table that Pebble has just deleted would be damage.
func (c *Converter) open(path string) (io.ReadCloser, error) {
	if !strings.HasPrefix(c.Dir.PathBase(path), layout.ManifestPrefix) {
		return c.Encrypted.Open(path, vfs.SequentialReadsOption)
	}
	b, err := precheck.ReadManifest(c.Encrypted, path)
	return io.NopCloser(bytes.NewReader(b)), err
}

func (c *Converter) pause(ctx context.Context, began time.Duration) {
	ctxutil.Sleep(ctx, c.Governor.Pause(governor.Reclaim, c.State.Now()-began))
}
