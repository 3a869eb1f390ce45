// Package etcd reads the keys of etcd 3 from a snapshot file or a running cluster, and writes keys to a running cluster. Its
// errors name their remedy and have an exit code. It never changes a file, and connects only to the endpoints that it is given.
package etcd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// etcd limits a page by rows, not by bytes, and counts all keys behind it each time. So pages begin small and grow as far as the
// sizes of their rows allow.
const (
	firstPageRows = 16
	maxPageRows   = 8 << 10
	pageBytes     = 8 << 20
)

// ErrCompacted means that etcd no longer has the revision that was being read.
var ErrCompacted = errors.New("etcd has compacted it")

// live is a Source in a running cluster. Its rows come in key order.
type live struct {
	c          *Client
	start, end []byte
	revision   int64
}

// At returns the keys with a prefix at a revision, or at the present one for 0.
func (c *Client) At(ctx context.Context, prefix []byte, revision int64) (Source, error) {
	l := &live{c: c, start: prefix, end: base.PrefixEnd(prefix)}
	// To etcd, a zero byte is both the first key and the end of all keys.
	if len(l.start) == 0 {
		l.start = []byte{0}
	}
	if l.end == nil {
		l.end = []byte{0}
	}
	var resp pb.RangeResponse
	if err := c.call(ctx, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: l.start, CountOnly: true}, &resp); err != nil {
		return nil, c.explain(err)
	}
	l.revision = cmp.Or(revision, resp.GetHeader().GetRevision())
	return l, nil
}

// Revision implements Source.
func (l *live) Revision() int64 { return l.revision }

// Scan implements Source.
func (l *live) Scan(ctx context.Context, after []byte, each func(Row) error) error {
	req := &pb.RangeRequest{Key: l.start, RangeEnd: l.end, Revision: l.revision, Limit: firstPageRows}
	if after != nil {
		req.Key = slices.Concat(after, []byte{0})
	}
	for {
		var page pb.RangeResponse
		switch err := l.c.call(ctx, pb.KV_Range_FullMethodName, req, &page); {
		case status.Code(err) == codes.ResourceExhausted && req.Limit > 1: // over maxAnswerBytes
			req.Limit = max(1, req.Limit/16)
			continue
		case errors.Is(err, pb.ErrCompacted):
			return fmt.Errorf("read revision %d: %w", l.revision, ErrCompacted)
		case err != nil:
			return l.c.explain(err)
		}
		ttls, err := l.c.timesToLive(ctx, page.Kvs)
		if err != nil {
			return l.c.explain(err)
		}
		for _, kv := range page.Kvs {
			if err := each(rowOf(kv, *ttls[kv.Lease])); err != nil {
				return err
			}
		}
		if !page.More || len(page.Kvs) == 0 {
			return nil
		}
		req.Key = slices.Concat(page.Kvs[len(page.Kvs)-1].Key, []byte{0})
		req.Limit = max(1, min(4*req.Limit, maxPageRows, req.Limit*pageBytes/int64(proto.Size(&page))))
	}
}

// Leases implements Source.
func (l *live) Leases(ctx context.Context) (map[int64]Lease, error) {
	var list pb.LeaseLeasesResponse
	if err := l.c.call(ctx, pb.Lease_LeaseLeases_FullMethodName, &pb.LeaseLeasesRequest{}, &list); err != nil {
		return nil, l.c.explain(err)
	}
	var mu sync.Mutex
	leases := make(map[int64]Lease, len(list.Leases))
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(leaseCalls)
	for _, lease := range list.Leases {
		calls.Go(func() error {
			var resp pb.LeaseTimeToLiveResponse
			err := l.c.call(ctx, pb.Lease_LeaseTimeToLive_FullMethodName, &pb.LeaseTimeToLiveRequest{ID: lease.ID}, &resp)
			if err == nil && resp.TTL >= 0 {
				mu.Lock()
				defer mu.Unlock()
				leases[lease.ID] = Lease{TTL: resp.GrantedTTL, Remaining: min(resp.TTL+1, resp.GrantedTTL)}
			}
			return err
		})
	}
	return leases, l.c.explain(calls.Wait())
}

// timesToLive returns Row.TTL for the leases of some keys. Leases have no revisions, so these are their times now.
func (c *Client) timesToLive(ctx context.Context, kvs []*pb.KeyValue) (map[int64]*time.Duration, error) {
	ttls := map[int64]*time.Duration{0: new(time.Duration)}
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(leaseCalls)
	for _, kv := range kvs {
		if ttls[kv.Lease] != nil {
			continue
		}
		ttl := new(-time.Second)
		ttls[kv.Lease] = ttl
		calls.Go(func() error {
			var resp pb.LeaseTimeToLiveResponse
			err := c.call(ctx, pb.Lease_LeaseTimeToLive_FullMethodName, &pb.LeaseTimeToLiveRequest{ID: kv.Lease}, &resp)
			if resp.TTL >= 0 {
				// etcd rounds down, and says "for ever" while its leader changes.
				*ttl = seconds(max(1, min(resp.TTL+1, resp.GrantedTTL)))
			}
			return err
		})
	}
	return ttls, calls.Wait()
}

// Row is a key of etcd. Its bytes belong to the receiver.
type Row struct {
	Key, Value []byte
	// TTL is what is left of the key's lease. It is 0 without a lease, and negative if the lease has ended.
	TTL time.Duration

	CreateRevision, ModRevision, Version, Lease int64
}

func rowOf(kv *pb.KeyValue, ttl time.Duration) Row {
	return Row{
		Key: kv.Key, Value: kv.Value, TTL: ttl,
		CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version, Lease: kv.Lease,
	}
}

// Lease describes a lease in seconds.
type Lease struct {
	TTL       int64 // as granted
	Remaining int64 // 0 if it is not known
}

// Source is the keys with one prefix as they were at one revision.
type Source interface {
	Revision() int64
	// Scan calls each for every row, always in the same order, and returns its first error. With after set, it begins behind the
	// row of that key.
	Scan(ctx context.Context, after []byte, each func(Row) error) error
	// Leases returns all leases by their ids, whatever keys they have. A running cluster returns those that exist now.
	Leases(ctx context.Context) (map[int64]Lease, error)
	// Users returns all users and roles, or nil if there are none. A running cluster returns those that exist now, or ErrNotRoot.
	Users(ctx context.Context) (*sharddv1.KeyspaceUsers, error)
}

// maxLeaseSeconds is the longest lease that etcd grants, about 285 years.
const maxLeaseSeconds = 9_000_000_000

func seconds(n int64) time.Duration { return time.Duration(min(n, maxLeaseSeconds)) * time.Second }
