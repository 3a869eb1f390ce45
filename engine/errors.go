package engine

import (
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// Exit codes of a store that cannot run. Each one asks the operator for a different action.
const (
	ExitInUse        = storeerr.ExitInUse        // another process, or this one, has the directory open
	ExitOtherCluster = storeerr.ExitOtherCluster // the directory belongs to another cluster
	ExitOtherStore   = storeerr.ExitOtherStore   // the directory belongs to another store, or to a removed one
	ExitCorrupt      = storeerr.ExitCorrupt      // the directory is damaged, or is not a shardd directory
	ExitNoSpace      = storeerr.ExitNoSpace      // the disk is full
	ExitNewerFormat  = storeerr.ExitNewerFormat  // a newer version wrote the directory, or the releases of the nodes cannot work together
	ExitKey          = storeerr.ExitKey          // a key of the store's files is missing, or the key file cannot be read
)

// ExitCode returns the exit code for an error of this package, or 0 if the error has none.
func ExitCode(err error) int { return storeerr.ExitCode(err) }

// OpenError says why a data directory was refused. Its Code is one of the Exit constants.
type OpenError = storeerr.OpenError

var (
	// ErrCorrupt marks stored bytes that fail a checksum or do not follow their layout.
	ErrCorrupt = storeerr.ErrCorrupt
	// ErrInvalidKey marks a write outside the data families or with inverted bounds. Nothing of its batch is written.
	ErrInvalidKey = storeerr.ErrInvalidKey
	// ErrStopped is returned, together with the cause, by every write after a failed sync or a fatal error of Pebble.
	ErrStopped = storeerr.ErrStopped
	// ErrPowerOff is the error of every sync after FS.PowerOff.
	ErrPowerOff = storefs.ErrPowerOff
)
