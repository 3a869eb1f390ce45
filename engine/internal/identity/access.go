package identity

import (
	"errors"
	"fmt"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/clusterversion"
)

// A store keeps the latest access document that it has seen, so that a node that restarts while the meta shard is unavailable
// still enforces it. The first release treats the key as corruption, so it is written only once the cluster version allows it.

// Access returns the document on record, nil if there is none. It must not be changed.
func (r *Records) Access() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.access
}

// RecordAccess replaces the document on record, and returns when that is durable.
func (r *Records) RecordAccess(doc []byte) error {
	if len(doc) > layout.MaxAccess {
		return fmt.Errorf("record access document: it has %d bytes, and the limit is %d", len(doc), layout.MaxAccess)
	}
	return r.change(func(_ *layout.Ident, b *batch.Writes) (bool, error) {
		switch {
		case !r.mu.have:
			return false, errors.New("record access document: the store has no ident yet")
		case !r.cfg.Gate.Allows(clusterversion.V2):
			return false, errors.New("record access document: the cluster version is too old for access control; upgrade all nodes first")
		case r.mu.access != nil && string(doc) == string(r.mu.access):
			return false, nil
		}
		b.SetRecord(layout.AccessKey(), layout.AppendAccess(nil, doc))
		r.mu.access = append([]byte{}, doc...)
		return true, nil
	})
}
