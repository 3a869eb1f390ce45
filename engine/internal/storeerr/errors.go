// Package storeerr defines the engine's errors, and classifies the errors of Pebble and of the operating system as corruption, a
// full disk, a newer format or none of these. It does no I/O and never logs.
package storeerr

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/internal/base"
)

// Exit codes of a store that cannot run. Each one asks the operator for a different action.
const (
	ExitInUse        = 10 // another process, or this one, has the directory open
	ExitOtherCluster = 11 // the directory belongs to another cluster
	ExitOtherStore   = 12 // the directory belongs to another store, or to a removed one
	ExitCorrupt      = 13 // the directory is damaged, or is not a shardd directory
	ExitNoSpace      = 14 // the disk is full
	ExitNewerFormat  = 15 // written by a newer version, or the releases of the nodes cannot work together
	ExitKey          = 16 // a key of the store's files is missing, or the key file cannot be read
)

// OpenError says why a data directory was refused. The attempt to open the directory has lost no data.
type OpenError struct {
	Code int // one of the Exit constants
	Dir  string
	Err  error
	// Remedy replaces the usual advice for the Code.
	Remedy string
}

// Error names the directory, the reason and the remedy.
func (e *OpenError) Error() string {
	return fmt.Sprintf("data directory %s: %v (%s)", e.Dir, e.Err, cmp.Or(e.Remedy, remedies(e.Code)))
}

// Unwrap returns the cause.
func (e *OpenError) Unwrap() error { return e.Err }

func remedies(code int) string {
	switch code {
	case ExitInUse:
		return "in use: stop the process that has it open, or choose another directory"
	case ExitOtherCluster:
		return "the directory belongs to another cluster: choose another directory"
	case ExitOtherStore:
		return "the directory belongs to another store or to a removed store, or is an old copy: choose another directory"
	case ExitCorrupt:
		return "damaged or not a shardd directory: keep it for inspection and start this node on an empty one with --join; " +
			"if no other node has its data, `shardd debug salvage` reads out the rows that are left"
	case ExitNoSpace:
		return "no space left: free some disk space and start again"
	case ExitNewerFormat:
		return "written by a newer version: start that version of shardd"
	case ExitKey:
		return "nothing is damaged or changed: set store-key-file to a file that has every key of this store"
	}
	return "cannot be opened"
}

// ExitCode returns the exit code of the OpenError in err's chain, or 0 if there is none.
func ExitCode(err error) int {
	if oe, ok := errors.AsType[*OpenError](err); ok {
		return oe.Code
	}
	return 0
}

// ErrStopped is returned, together with the cause, by every write after a failed sync or a fatal error of Pebble.
var ErrStopped = errors.New("engine stopped")

// Classify wraps an error from opening a directory in an OpenError with the matching exit code. Other system errors, such as a
// missing permission, get no code. Anything else that Pebble refuses to open counts as corruption.
func Classify(dir string, err error) error {
	if err == nil || ExitCode(err) != 0 {
		return err
	}
	var errno syscall.Errno
	var se *SyncError
	switch {
	case IsNoSpace(err):
		return &OpenError{Code: ExitNoSpace, Dir: dir, Err: err}
	case errors.Is(err, ErrKey):
		return &OpenError{Code: ExitKey, Dir: dir, Err: err}
	case errors.Is(err, base.ErrNewer): // before damage, which it matches too
		return &OpenError{Code: ExitNewerFormat, Dir: dir, Err: err}
	case pebble.IsCorruptionError(err), errors.Is(err, ErrCorrupt),
		errors.Is(err, os.ErrNotExist): // a file that the database names is gone
		return &OpenError{Code: ExitCorrupt, Dir: dir, Err: err}
	case errors.As(err, &errno), errors.Is(err, os.ErrPermission), errors.As(err, &se):
		return fmt.Errorf("open data directory %s: %w", dir, err)
	}
	return &OpenError{Code: ExitCorrupt, Dir: dir, Err: err}
}

// FromPebble makes a corruption error of Pebble match ErrCorrupt. It returns other errors unchanged.
func FromPebble(err error) error {
	if err != nil && pebble.IsCorruptionError(err) && !errors.Is(err, ErrCorrupt) {
		return &damageError{err}
	}
	return err
}

// Damage wraps an error of Pebble so that it matches ErrCorrupt.
func Damage(err error) error { return &damageError{err} }

// damageError is an error of Pebble that prints on one line and matches ErrCorrupt.
type damageError struct{ err error }

func (e *damageError) Error() string {
	text := ErrCorrupt.Error() + ": "
	if i := pebble.ExtractDataCorruptionInfo(e.err); i != nil {
		text += "file " + filepath.Base(i.Path) + ": "
	}
	return text + OneLine(e.err.Error())
}

func (e *damageError) Unwrap() []error { return []error{ErrCorrupt, e.err} }

// ErrCorrupt marks stored bytes that fail a checksum or do not follow their layout.
var ErrCorrupt = base.ErrCorrupt

// ErrKey marks an encrypted file whose key the store does not have. That is no damage.
var ErrKey = errors.New("the store is encrypted")

// ErrInvalidKey marks a write outside the data families or with inverted bounds. Nothing of its batch is written.
var ErrInvalidKey = errors.New("invalid key for stored data")

// OneLine joins the lines of one of Pebble's messages and removes Pebble's internal markers.
func OneLine(s string) string {
	s = strings.ReplaceAll(s, "<corruption detail carrier>", "")
	return strings.Trim(strings.Join(strings.Fields(s), " "), " :")
}

// SyncError is the error of a failed sync. The kernel may have dropped the unsynced data, so a later sync that succeeds proves
// nothing, and the engine never retries.
type SyncError struct {
	File string
	Err  error
}

// Error names the file.
func (e *SyncError) Error() string { return fmt.Sprintf("sync %s: %v", e.File, e.Err) }

// Unwrap returns the system's error.
func (e *SyncError) Unwrap() error { return e.Err }

// IsNoSpace reports whether err says that the disk is full, has no free inodes, or that a quota is used up.
func IsNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
