package etcd

import (
	"bytes"
	"cmp"
	"context"
	"strings"

	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// kine is a Source in kine, which serves Kubernetes' part of etcd's protocol from an SQL database. It differs from etcd in these ways:
//
//   - It counts all keys at a revision, but lists none if the range has no end.
//   - It has no leases. A key's lease id is its TTL in seconds, and kine does not tell how much of that remains.
//   - It has no versions.
//   - It lists two rows about its compactions, and gives both the same key.
type kine struct{ *live }

const (
	// kineCompactKey is kine's own row. Kubernetes has a key of that name too, which kine stores as kineAPIServerKey. Neither is
	// imported, because they name revisions of a history that is not imported. Kubernetes creates its key again.
	kineCompactKey   = "compact_rev_key"
	kineAPIServerKey = "compact_rev_key_apiserver"

	// These bounds are valid text in every database. Scan fails if there is a key outside them.
	kineFirstKey, kineEndKey = "\x01", "\x7f"
)

// isKine reports whether the server is kine. The client must have had a response.
func (c *Client) isKine(ctx context.Context) bool {
	if c.cluster.Load() != 0 {
		return false
	}
	err := c.call(ctx, pb.Lease_LeaseTimeToLive_FullMethodName, &pb.LeaseTimeToLiveRequest{}, &pb.LeaseTimeToLiveResponse{})
	return err != nil && strings.Contains(err.Error(), "is not supported") // kine has no code for it
}

// Scan implements Source.
func (k kine) Scan(ctx context.Context, after []byte, each func(Row) error) error {
	start, end := k.start, k.end
	if bytes.Equal(start, allKeys()) {
		start = []byte(kineFirstKey)
	}
	if bytes.Equal(end, allKeys()) {
		end = []byte(kineEndKey)
	}
	countable := *k.live
	if after != nil { // kine counts up to an open end only from the first key
		countable.end = end
	}
	return countable.list(ctx, after, start, end, func(kvs []*pb.KeyValue) error {
		for _, kv := range kvs {
			if string(kv.Key) == kineCompactKey {
				if len(kv.Value) > 0 { // the next page must follow the stored name
					kv.Key = []byte(kineAPIServerKey)
				}
				continue
			}
			row := rowOf(kv, seconds(kv.Lease))
			row.Version, row.CreateRevision = max(row.Version, 1), cmp.Or(row.CreateRevision, row.ModRevision)
			if err := each(row); err != nil {
				return err
			}
		}
		return nil
	})
}

// Leases implements Source. The keys with one TTL share a lease.
func (k kine) Leases(ctx context.Context) (map[int64]Lease, error) {
	leases := map[int64]Lease{}
	err := k.Scan(ctx, nil, func(row Row) error {
		if row.Lease != 0 {
			leases[row.Lease] = Lease{TTL: min(row.Lease, maxLeaseSeconds)}
		}
		return nil
	})
	return leases, err
}
