package shard

import (
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
)

// SeekFunc returns a row, whose value is valid until its next call. The version of an absent row is 0. ok is false if only Store.Read
// can tell.
type SeekFunc = func(key []byte) (row wire.Row, ok bool)

// SeekRows lets use read many rows within the range of a scan, from one view of what the replica has applied. That costs less than a Read
// for each. SeekRows does not call use if the replica cannot serve the scan, or if a row of the range is locked or being restored.
func (s *Store) SeekRows(scan *wire.Op, use func(SeekFunc)) {
	r := s.replicas.serving(scan.Shard)
	if r == nil || r.faulted.Load() != nil || scan.Code != wire.OpScan || scan.Past != wire.Present || scan.Validate() != nil {
		return
	}
	restoring := r.restoring.Load()
	var gate isolation.Gate
	epoch := r.desc.Load().Epoch.Version
	if _, ok := r.isolation.Enter(&gate, scan); !ok {
		return
	}
	view, err := s.engine.NewSeeker(scan.Key, scan.Value)
	if err != nil {
		return
	}
	defer func() {
		if err := view.Close(); err != nil {
			s.faults.damaged(r, err)
		}
	}()
	gate.Opened()
	if _, ok := r.checkView(scan, epoch, nil); !ok {
		return
	}
	if _, ok := gate.Check(scan.Span(), 0); !ok {
		return
	}
	if restoring.meets(scan.Span()) || r.restoring.Load().meets(scan.Span()) {
		return
	}
	var response []byte
	use(func(key []byte) (wire.Row, bool) {
		t := r.beginRead()
		h, value, _, err := view.Get(key)
		get := wire.Op{Code: wire.OpGet, Key: key} // the load counts as that of a get
		response = appendResponse(response[:0], &get, epoch, wire.Response{Payload: value})
		r.endRead(t, &get, response)
		return wire.Row{Key: key, Value: value, Version: h.Version}, err == nil && h.Expiry == 0
	})
}
