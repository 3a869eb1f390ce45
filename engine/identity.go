package engine

import (
	"fmt"
	"time"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/precheck"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// Ident returns the store's identity from memory, or false if none has been written yet. The caller must not change Meta,
// Recovery or Tallies.
func (e *Engine) Ident() (Ident, bool) { return e.identity.Ident() }

// WriteIdent durably replaces the identity, including its peers and meta descriptor. It fills in Format and FormatMajor, and
// keeps the fences, the recovery and the write counters.
func (e *Engine) WriteIdent(id Ident) error { return e.identity.WriteIdent(id, nil) }

// WriteIdentAndAccess is WriteIdent and RecordAccess in one atomic write. An empty document is not recorded.
func (e *Engine) WriteIdentAndAccess(id Ident, doc []byte) error {
	return e.identity.WriteIdent(id, doc)
}

// RaiseIncarnation durably adds one to the incarnation and returns it. Call it at every start, before contacting other stores.
func (e *Engine) RaiseIncarnation() (uint64, error) { return e.identity.RaiseIncarnation() }

// RaisePromise durably records that this store may promise lease support for as long as d. It returns the longest promise on
// record before the call, which earlier process runs may have given (rule V7). Call it at every start, before giving support.
func (e *Engine) RaisePromise(d time.Duration) (before time.Duration, err error) {
	return e.identity.RaisePromise(d)
}

// LowerPromise durably lowers the recorded promise to d. Call it once the promises of earlier process runs have expired.
func (e *Engine) LowerPromise(d time.Duration) error { return e.identity.LowerPromise(d) }

// RecordPeer durably records the address and incarnation of another store, unless a higher incarnation is already known.
func (e *Engine) RecordPeer(p PeerRecord) error { return e.identity.RecordPeer(p) }

// RecordMeta durably records the meta shard's descriptor if it is newer than the known one.
func (e *Engine) RecordMeta(d *base.Descriptor) error { return e.identity.RecordMeta(d) }

// ChangeFences durably applies c. It fails with a *StaleRecoveryError if a later recovery is on record.
func (e *Engine) ChangeFences(c FenceChange) error { return e.identity.ChangeFences(c) }

// RaiseTally durably adds one to the store's write counter in the process run with the id incarnation, and returns the counter.
func (e *Engine) RaiseTally(incarnation uint64) (t Tally, err error) {
	return e.identity.RaiseTally(incarnation)
}

// RecordTally records the write counter of another store if it is higher than the known one. It does not sync: the next sync,
// which comes within about a second, makes the record durable.
func (e *Engine) RecordTally(t Tally) error { return e.identity.RecordTally(t) }

// Access returns the recorded access document, or nil. The caller must not change it.
func (e *Engine) Access() []byte { return e.identity.Access() }

// RecordAccess durably replaces the access document.
func (e *Engine) RecordAccess(doc []byte) error { return e.identity.RecordAccess(doc) }

// Ceiling returns the store's ceiling of versions, as far as it is durable, or 0. It takes no lock.
func (e *Engine) Ceiling() uint64 { return e.identity.Ceiling() }

// RaiseCeiling starts to record a ceiling of versions. Once the ceiling is durable, Ceiling returns it, and
// done is called as by CommitAsync. A ceiling that is not higher than all before is ignored, and done is not called.
func (e *Engine) RaiseCeiling(ceiling uint64, done func()) error {
	return e.identity.RaiseCeiling(ceiling, done)
}

// AcceptedVersion returns the highest cluster version whose formats this store may hold. Older binaries refuse the store.
func (e *Engine) AcceptedVersion() clusterversion.Version {
	e.version.Lock()
	defer e.version.Unlock()
	return e.version.marked
}

// AcceptVersion durably prepares the store for the formats of v. From then on, binaries that do not support v refuse the
// directory. It does not raise the gate.
func (e *Engine) AcceptVersion(v clusterversion.Version) error {
	if v > clusterversion.Latest {
		return fmt.Errorf("cluster version %s, this binary supports up to %s: %w", v, clusterversion.Latest, base.ErrNewer)
	}
	e.version.Lock()
	defer e.version.Unlock()
	if v <= e.version.marked {
		return nil
	}
	if e.state.Stopped() {
		return e.state.StopErr()
	}
	marker := layout.Marker{Format: layout.FormatOf(v), State: layout.MarkerReady, Encrypted: e.version.encrypted}
	if err := precheck.WriteMarker(e.dir.FS, e.opts.Dir, marker); err != nil {
		return fmt.Errorf("mark the store for cluster version %s: %w", v, err)
	}
	e.witness.MarkerWritten(layout.FormatOf(v), layout.MarkerReady)
	if e.state.Stopped() { // the guard hides write errors
		return e.state.StopErr()
	}
	e.version.marked = v
	return nil
}

// RaiseVersion durably records that the cluster has agreed on version v, and then raises the gate to v.
func (e *Engine) RaiseVersion(v clusterversion.Version) error {
	if e.opts.Gate.Allows(v) {
		return nil
	}
	if err := e.AcceptVersion(v); err != nil {
		return err
	}
	format := layout.PebbleFormat(v)
	if e.db.FormatMajorVersion() < format {
		if err := e.db.RatchetFormatMajorVersion(format); err != nil {
			return fmt.Errorf("raise the format of the database for cluster version %s: %w", v, err)
		}
	}
	if err := e.identity.RaiseFormat(v); err != nil {
		return fmt.Errorf("record cluster version %s: %w", v, err)
	}
	e.opts.Gate.Raise(v)
	return nil
}

// Allows reports whether the cluster has reached a version.
func (e *Engine) Allows(v clusterversion.Version) bool { return e.opts.Gate.Allows(v) }
