package engine

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/inspect"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/engine/internal/rowsalvage"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/clusterversion"
)

// This file has the tools that read the directory of a stopped store (packages inspect and rowsalvage).

type (
	// Inspection is the result of Inspect.
	Inspection = inspect.Inspection
	// Loss is a range of routing keys in which salvaged rows may be missing or out of date, or may have been deleted.
	Loss = rowsalvage.Loss
)

// assembleReadOnly returns an engine that cannot write. It stays in the opening state, in which a failure does not end the process.
func assembleReadOnly(o Options) (*Engine, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	o = o.withDefaults()
	keys, err := o.readKeys()
	if err != nil {
		return nil, err
	}
	e := assemble(o, keys)
	e.useFS(storefs.ReadOnly(e.files))
	// This does not rely on the STORE marker, which may be damaged. The tools report all other errors themselves.
	if err := e.converter.Begin(); errors.Is(err, storeerr.ErrKey) {
		e.events.Close()
		return nil, storeerr.Classify(o.Dir, err)
	}
	return e, nil
}

// Inspect reads the store in o.Dir, which no process may have open, and changes nothing in it. It uses only the options Dir, FS,
// KeyFile, Logger and CacheBytes. It fails with an *OpenError if the directory is in use, holds no store, has a newer format, needs
// another key, or has damage that keeps Pebble from opening. It lists all other problems in the result.
func Inspect(o Options) (*Inspection, error) { return runInspection(o, inspect.Config{}) }

// ReadIdent is Inspect for the fields Ident and HasAccess alone.
func ReadIdent(o Options) (*Inspection, error) {
	return runInspection(o, inspect.Config{OnlyIdent: true})
}

// PeekIdent is ReadIdent without the lock, so it neither fails for a running node nor keeps one from starting. It does fail if that
// node replaces a file that PeekIdent is about to read.
func PeekIdent(o Options) (*Inspection, error) {
	return runInspection(o, inspect.Config{OnlyIdent: true, NoLock: true})
}

// MarkedVersion returns the highest cluster version whose formats the store in o.Dir may hold, or 0 if there is no store yet. It
// reads only the STORE marker, so a process may have the store open. It uses only the options Dir and FS.
func MarkedVersion(o Options) (clusterversion.Version, error) {
	marker, found, err := precheck.ReadMarker(storefs.Raw(o.withDefaults().FS), o.Dir)
	if !found || marker.State != layout.MarkerReady {
		return 0, storeerr.Classify(o.Dir, err)
	}
	return layout.VersionOf(marker.Format), nil
}

// runInspection adds the dependencies to cfg, and runs it.
func runInspection(o Options, cfg inspect.Config) (*Inspection, error) {
	e, err := assembleReadOnly(o)
	if err != nil {
		return nil, err
	}
	defer e.events.Close()
	withDB := func(lock *pebble.Lock, use func(*pebble.DB, uint64) error) error {
		po := e.opts.pebbleOptions()
		po.FS, po.Lock, po.CacheSize = e.dir.FS, lock, e.opts.CacheBytes
		po.ReadOnly, po.ErrorIfNotExists, po.DisableAutomaticCompactions = true, true, true
		po.Logger, po.EventListener = eventlog.PebbleLogger{Events: e.events, State: e.state}, newListener(e)
		db, err := e.openPebble(po)
		if err != nil {
			return err
		}
		return errors.Join(use(db, pebbleBytes(db.Metrics())), e.closeDB(db))
	}
	cfg.Files, cfg.Disk, cfg.Gate, cfg.Damage, cfg.WithDB = e.walFiles(), e.opts.FS, e.opts.Gate, e.damage, withDB
	out, err := inspect.Run(cfg)
	if err != nil {
		return nil, storeerr.Classify(o.Dir, fmt.Errorf("inspect: %w", err))
	}
	out.Keys = e.converter.Status().Uses
	return out, nil
}

// SalvageRows passes the readable user rows in o.Dir to visit, in key order, and the ranges that may be incomplete to lost. It changes
// nothing in the directory, which no process may have open. Each value was written to its key at some time. Outside the losses, the
// rows are exactly those that the store had applied. Memory use is the block cache plus up to twice the rows in the write-ahead log.
// SalvageRows uses only the options Dir, FS, KeyFile, Logger and CacheBytes.
//
// It fails with the error of visit, or with an *OpenError if the directory is in use, holds no store, has a newer format, or needs
// another key.
func SalvageRows(o Options, visit RowFunc, lost func(Loss)) error {
	e, err := assembleReadOnly(o)
	if err != nil {
		return err
	}
	defer e.events.Close()
	open := func(fs vfs.FS) (*pebble.DB, error) {
		po := e.opts.pebbleOptions()
		po.FS, po.ReadOnly, po.DisableConsistencyCheck, po.CacheSize = fs, true, true, e.opts.CacheBytes/2
		po.Logger = eventlog.PebbleLogger{Events: e.events, State: e.state}
		po.EventListener = &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}} // the default ends the process
		return e.openPebble(po)
	}
	return rowsalvage.Run(rowsalvage.Config{Files: e.walFiles(), Disk: e.opts.FS, Open: open}, visit, lost)
}
