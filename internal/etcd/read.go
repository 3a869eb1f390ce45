// Package etcd reads the keys of etcd 3 from a snapshot file, a running cluster or kine. It also follows a running cluster, and
// writes keys to one. Its errors name their remedy and have an exit code. It never changes a file, and connects only to the endpoints
// that it is given, or to the proxy that HTTPS_PROXY names.
package etcd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
)

// ErrCompacted means that etcd no longer has the revision that was being read.
var ErrCompacted = errors.New("etcd has compacted it")

// live is a Source in a running cluster. Its rows come in key order.
type live struct {
	c          *Client
	start, end []byte
	revision   int64
	isKine     bool
}

// allKeys returns both the first key and the end of all keys, which are the same to etcd.
func allKeys() []byte { return []byte{0} }

// rangeOf returns the range of the keys with a prefix, as etcd's API spells it.
func rangeOf(prefix []byte) (start, end []byte) {
	start, end = prefix, base.PrefixEnd(prefix)
	if len(start) == 0 {
		start = allKeys()
	}
	if end == nil {
		end = allKeys()
	}
	return start, end
}

// Count returns the present number of keys with a prefix.
func (c *Client) Count(ctx context.Context, prefix []byte) (int64, error) {
	start, end := rangeOf(prefix)
	return c.count(ctx, start, end, 0)
}

// At returns the keys with a prefix at a revision, or at the present one for 0.
func (c *Client) At(ctx context.Context, prefix []byte, revision int64) (Source, error) {
	l := &live{c: c}
	l.start, l.end = rangeOf(prefix)
	newest, err := c.revisionOf(ctx, l.start)
	if err != nil {
		return nil, err
	}
	l.revision = cmp.Or(revision, newest)
	l.isKine = c.isKine(ctx)
	if l.isKine {
		return kine{l}, nil
	}
	return l, nil
}

// revisionOf returns the present revision. It asks about a key that the user may read.
func (c *Client) revisionOf(ctx context.Context, key []byte) (int64, error) {
	resp, err := c.read(ctx, &pb.RangeRequest{Key: key, CountOnly: true})
	return resp.GetHeader().GetRevision(), err
}

// read makes one Range request. If the response would be too large, it lowers the limit of req.
func (c *Client) read(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	for {
		var resp pb.RangeResponse
		switch err := c.call(ctx, pb.KV_Range_FullMethodName, req, &resp); {
		case status.Code(err) == codes.ResourceExhausted && req.Limit > 1: // over maxResponseBytes
			req.Limit = max(1, req.Limit/16)
		case errors.Is(err, pb.ErrCompacted):
			return nil, fmt.Errorf("read revision %d: %w", req.Revision, ErrCompacted)
		case err != nil:
			return nil, c.explain(err)
		default:
			return &resp, nil
		}
	}
}

// count returns the number of keys in a range at a revision.
func (c *Client) count(ctx context.Context, start, end []byte, revision int64) (int64, error) {
	resp, err := c.read(ctx, &pb.RangeRequest{Key: start, RangeEnd: end, Revision: revision, CountOnly: true})
	if err == nil && resp.Count == 0 && bytes.Equal(start, allKeys()) && bytes.Equal(end, allKeys()) {
		// A server that does not understand a range without an end still understands the prefix of Kubernetes' keys.
		return c.count(ctx, []byte("/"), []byte("0"), revision)
	}
	return resp.GetCount(), err
}

func (c *Client) incomplete(format string, args ...any) error {
	return cli.Fail(cli.ExitFailed, "If that address is a proxy, name a member of etcd itself. Or choose the keys, as in `/registry/ --prefix`.",
		"the listing of %s is incomplete: %s", strings.Join(c.cfg.URLs, ", "), fmt.Sprintf(format, args...))
}

func keyAfter(key []byte) []byte { return slices.Concat(key, []byte{0}) }

// Revision implements Source.
func (l *live) Revision() int64 { return l.revision }

// Scan implements Source.
func (l *live) Scan(ctx context.Context, after []byte, each func(Row) error) error {
	return l.list(ctx, after, l.start, l.end, func(kvs []*pb.KeyValue) error {
		ttls, err := l.c.timesToLive(ctx, kvs)
		if err != nil {
			return err
		}
		for i, kv := range kvs {
			if err := each(rowOf(kv, ttls[i])); err != nil {
				return err
			}
		}
		return nil
	})
}

// list calls each for the pages of the range from start to end. The next page follows the last key that each leaves in a page.
//
// Other servers than etcd speak its protocol, and some return nothing for a range that they do not understand. So list fails unless
// it has seen as many keys as the server counts in the range of l.
func (l *live) list(ctx context.Context, after, start, end []byte, each func([]*pb.KeyValue) error) error {
	countFrom := l.start
	if after != nil {
		start, countFrom = keyAfter(after), keyAfter(after)
	}
	want, err := l.c.count(ctx, countFrom, l.end, l.revision)
	if err != nil {
		return err
	}
	pages := l.c.newPager(end)
	pages.whole = l.isKine
	for listed := int64(0); ; {
		kvs, more, err := pages.page(ctx, start, l.revision)
		if err != nil {
			return err
		}
		if err := each(kvs); err != nil {
			return err
		}
		listed += int64(len(kvs))
		switch {
		case listed > want, !more && listed < want:
			return l.c.incomplete("it counts %s at revision %d, but lists %d", base.Count(want, "key"), l.revision, listed)
		case !more:
			return nil
		}
		start = keyAfter(kvs[len(kvs)-1].Key)
	}
}

// Row is a key of etcd. Its bytes belong to the receiver.
type Row struct {
	Key, Value []byte
	// TTL is what is left of the key's lease. It is negative if the lease has ended. It is 0 without a lease, or if etcd has lost the lease.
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
	// AuthEnabled reports whether etcd serves only callers who are one of its users.
	AuthEnabled(ctx context.Context) (bool, error)
	// Users returns all users and roles, or nil if there are none. A running cluster returns those that exist now, or ErrNotRoot.
	Users(ctx context.Context) (*sharddv1.KeyspaceUsers, error)
}

// maxLeaseSeconds is the longest lease that etcd grants, about 285 years.
const maxLeaseSeconds = 9_000_000_000

func seconds(n int64) time.Duration { return time.Duration(min(n, maxLeaseSeconds)) * time.Second }
