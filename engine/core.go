package engine

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// core holds what the parts that are still in this package share.
type core struct {
	opts    Options
	fs      vfs.FS      // the guard: for everything that changes the directory
	dir     storefs.Dir // the same, with the path
	db      *pebble.DB  // nil until Pebble has opened it
	events  *eventlog.Log
	metrics engineMetrics
	state   *lifecycle.State
}
