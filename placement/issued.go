package placement

import (
	"context"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A node whose certificates name its pod has a record with a time, in Unix seconds: u8 version | u64 time. For a member, that is when
// its newest known certificate was issued. For a removed node, the certificates of its pod that were issued until then are shut out.

func issuedKey(id base.StoreID) []byte { return idKey(id, tagIssued) }

// RaiseIssued records a time for the certificates of a node, unless a later one is on record.
func (d *Directory) RaiseIssued(ctx context.Context, id base.StoreID, issued uint64) error {
	return d.retry(ctx, "record the certificate of "+id.String(), func() ([]wire.Sub, error) {
		old, ver, err := d.number(ctx, "time of a certificate", issuedKey(id))
		if err != nil || old >= issued {
			return nil, err
		}
		return replace(issuedKey(id), ver, appendNumber(nil, issued)), nil
	})
}

// Issued returns what RaiseIssued has recorded.
func (d *Directory) Issued(ctx context.Context) (map[base.StoreID]uint64, error) {
	return recordsByNode(ctx, d.kv, tagIssued, "times of certificates", func(b []byte) (uint64, error) {
		return decodeNumber("time of a certificate", b)
	})
}
