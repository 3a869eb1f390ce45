package identity

import (
	"errors"
	"fmt"

	"github.com/shardd/shardd/engine/internal/batch"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/internal/clusterversion"
)

// The cluster's access document as this store last heard of it. A node that restarts while the meta shard cannot be asked
// goes on refusing what was not allowed. The engine does not read the document:
//
//	access  u8 version | document | u32 crc
//
// Members of the first release take the key for damage: it is written only where the Gate allows it.

// Access returns the document on record, nil if there is none. It must not be changed.
func (r *Records) Access() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.access
}

// RecordAccess replaces the document on record, and returns when that is durable.
func (r *Records) RecordAccess(doc []byte) error {
	if len(doc) > layout.MaxAccess {
		return fmt.Errorf("record access document: %d bytes, at most %d", len(doc), layout.MaxAccess)
	}
	return r.change(func(_ *layout.Ident, b *batch.Writes) (bool, error) {
		switch {
		case !r.mu.have:
			return false, errors.New("record access document: the store has no ident yet")
		case !r.cfg.Gate.Allows(clusterversion.V2):
			return false, errors.New("record access document: the cluster has members that do not know it")
		case r.mu.access != nil && string(doc) == string(r.mu.access):
			return false, nil
		}
		b.SetRecord(layout.AccessKey(), layout.AppendAccess(nil, doc))
		r.mu.access = append([]byte{}, doc...)
		return true, nil
	})
}
