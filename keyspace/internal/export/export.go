// Package export computes the snapshot files and hashes of a keyspace, as etcd makes them. It writes no rows.
package export

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"iter"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/etcd/snapfile"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

// etcd stores and hashes its records in the order of their positions, but the current rows are in the order of their keys. An export
// therefore scans the current rows once, and sorts the keys without their values. If they do not fit in memory, it uses a
// temporary file.
//
// Like any reader, an export holds no snapshot. It checks at its end that the purge has deleted nothing that it needed.

const (
	// maxExports and maxExportsOfKeyspace bound the snapshots and hashes that a node computes at the same time.
	maxExports, maxExportsOfKeyspace = 4, 2
	// maxSortBytes bounds the keys that an export sorts in memory.
	maxSortBytes = 64 << 20
	// exportPageBytes and exportPageEntries bound the values that an export reads at once.
	exportPageBytes, exportPageEntries = 2 << 20, 2048
)

var (
	errTooManyExports = status.Error(codes.ResourceExhausted,
		"this node is busy with other snapshots and hashes: try again when they have ended, or ask another node")
	errOvertaken = status.Error(codes.Aborted,
		"the keyspace was compacted beyond the revision that was being read: try again, and compact less often until that has ended")
)

// Limit counts the snapshots and hashes that a node is computing. The zero value is ready for use.
type Limit struct{ running atomic.Int32 }

// Config holds the dependencies of an exporter. All fields are required.
type Config struct {
	Rows     rows.Tables
	Versions *versions.Reader
	// Head returns the result of a linearizable read of the head.
	Head func(context.Context) (*rows.Head, error)
	// Header returns the header of a response.
	Header func(revision int64, term uint64) *etcdpb.ResponseHeader

	Memory         *budget.Account
	Limit          *Limit // shared by all keyspaces of the node
	NewScratchFile func() (spool.ScratchFile, error)
}

// Exporter computes the snapshots and hashes of one keyspace. It is safe for concurrent use.
type Exporter struct {
	cfg     Config
	running atomic.Int32
}

// New returns an exporter.
func New(cfg Config) *Exporter { return &Exporter{cfg: cfg} }

// run calls f with an export of the revision of a head.
func (e *Exporter) run(ctx context.Context, h *rows.Head, f func(*export) error) error {
	defer e.cfg.Limit.running.Add(-1)
	defer e.running.Add(-1)
	if all, own := e.cfg.Limit.running.Add(1), e.running.Add(1); all > maxExports || own > maxExportsOfKeyspace {
		return errTooManyExports
	}
	memory := budget.Reservation{Owner: budget.OwnerOf(ctx)}
	defer memory.Release()
	x := &export{ctx: ctx, cfg: &e.cfg, head: h, keys: spool.Sorter{
		Compare:     func(a, b *rows.Entry) int { return a.At.Compare(b.At) },
		MemoryBytes: int(min(e.cfg.Memory.Limit()/8, maxSortBytes)), Create: e.cfg.NewScratchFile,
		Reserve: func(bytes int) error { return memory.Take(e.cfg.Memory, bytes) },
	}}
	defer x.keys.Close()
	return f(x)
}

// export reads the versions of a keyspace in the order of their positions.
type export struct {
	ctx  context.Context
	cfg  *Config
	head *rows.Head
	keys spool.Sorter
}

// eachKey calls visit with the keys that exist at a revision, until visit returns false. If a key has changed since, its entry may
// describe the later version. The entry is valid only during the call. If the caller expects to stop after some keys, it passes
// their number, and else 0.
func (x *export) eachKey(rev int64, expected int, visit func(*rows.Entry) bool) error {
	r := x.cfg.Rows
	var e rows.Entry
	for row, err := range r.ScanAbout(x.ctx, r.Table(rows.TableCurrent), expected) {
		if err != nil {
			return err
		}
		e = rows.Entry{Key: r.Suffix(row.Key)}
		if e.Meta, _, err = rows.DecodeMeta(row.Value); err != nil {
			return err
		}
		if exists, err := x.cfg.Versions.Existed(x.ctx, &e, rev); err != nil || exists && !visit(&e) {
			return err
		}
	}
	return nil
}

// sortKeys sorts the versions that exist at the revision rev and are older than the revision from.
func (x *export) sortKeys(rev, from int64) error {
	var changed []*rows.Entry // since the revision, so their positions are not known yet
	var failure error
	add := func(e *rows.Entry) {
		if failure == nil && e.At.Rev < from {
			failure = x.keys.Add(e)
		}
	}
	resolve := func() {
		failure = x.cfg.Versions.Resolve(x.ctx, changed, rev)
		for _, e := range changed {
			add(e)
		}
		changed = changed[:0]
	}
	err := x.eachKey(rev, 0, func(e *rows.Entry) bool {
		if e.At.Rev <= rev {
			add(e)
		} else if changed = append(changed, &rows.Entry{Key: bytes.Clone(e.Key), Meta: e.Meta}); len(changed) == 256 {
			resolve()
		}
		return failure == nil
	})
	if err == nil && failure == nil {
		resolve()
	}
	if err = cmp.Or(err, failure); err != nil {
		return err
	}
	return x.keys.Finish()
}

// versions iterates over the sorted versions, and then over all changes in [from, through]. The entries have no values.
func (x *export) versions(from, through int64) iter.Seq2[*rows.Entry, error] {
	return func(yield func(*rows.Entry, error) bool) {
		for e, err := range x.keys.Sorted() {
			if !yield(e, err) || err != nil {
				return
			}
		}
		for c, err := range x.cfg.Rows.ScanChanges(x.ctx, rows.Position{Rev: from}, through, 0) {
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(&c.Entry, nil) {
				return
			}
		}
	}
}

func record(e *rows.Entry) snapfile.Record {
	return snapfile.Record{KeyValue: e.KeyValue(), Step: e.At.Step}
}

// withValues reads the values of entries, page by page.
func (x *export) withValues(entries iter.Seq2[*rows.Entry, error]) iter.Seq2[snapfile.Record, error] {
	return func(yield func(snapfile.Record, error) bool) {
		var page []*rows.Entry
		size := 0
		flush := func() bool {
			var memory budget.Reservation
			defer memory.Release()
			err := memory.Take(x.cfg.Memory, size)
			if err == nil {
				err = x.cfg.Versions.LoadValues(x.ctx, page)
			}
			for _, e := range page {
				if err == nil && !yield(record(e), nil) {
					return false
				}
			}
			if page, size = slices.Delete(page, 0, len(page)), 0; err != nil {
				yield(snapfile.Record{}, err)
			}
			return err == nil
		}
		for e, err := range entries {
			if err != nil {
				yield(snapfile.Record{}, err)
				return
			}
			page, size = append(page, new(*e)), size+len(e.Key)+int(e.Size)
			if (size >= exportPageBytes || len(page) == exportPageEntries) && !flush() {
				return
			}
		}
		flush()
	}
}

// confirm returns the outcome of a read of the keys at a revision, and of the changes from a revision on. That is errOvertaken if the
// purge may have deleted some of them, and otherwise the error of the read.
func (x *export) confirm(rev, from int64, readErr error) error {
	if readErr != nil && !errors.Is(readErr, rows.ErrVersionMissing) {
		return readErr
	}
	h, err := x.cfg.Head(x.ctx)
	if err != nil {
		return err
	}
	if h.Oldest() > rev || h.Purged.Compare(rows.Position{Rev: from}) > 0 {
		return errOvertaken
	}
	return readErr
}

// Snapshot writes the keyspace as a snapshot file of etcd, and first tells begin the size of that file. The file has the users,
// the keys and leases of the revision of h, and no older history. After an error the file lacks its hash, so that etcd rejects it.
func (e *Exporter) Snapshot(ctx context.Context, h *rows.Head, users *pb.KeyspaceUsers, begin func(size int64) io.Writer) error {
	return e.run(ctx, h, func(x *export) error {
		rev := x.head.Revision
		var leaseMemory budget.Reservation
		defer leaseMemory.Release()
		leases, err := x.leases(&leaseMemory)
		if err != nil {
			return err
		}
		if err := x.sortKeys(rev, rev); err != nil {
			return x.confirm(rev, rev, err)
		}
		// confirmed ends a pass with its outcome.
		confirmed := func(records iter.Seq2[snapfile.Record, error]) iter.Seq2[snapfile.Record, error] {
			return func(yield func(snapfile.Record, error) bool) {
				var err error
				for r, readErr := range records {
					if err = readErr; err == nil && !yield(r, nil) {
						return
					}
				}
				if err = x.confirm(rev, rev, err); err != nil {
					yield(snapfile.Record{}, err)
				}
			}
		}
		var blank []byte
		withoutValues := func(yield func(snapfile.Record, error) bool) {
			for e, err := range x.versions(rev, rev) {
				var r snapfile.Record
				if err == nil {
					r, blank = record(e), slices.Grow(blank, int(e.Size))
					r.Value = blank[:e.Size]
					// A lease that has ended since the revision must still end in etcd, or its keys would stay for ever.
					if _, known := leases[e.Lease]; e.Lease != 0 && !known {
						leases[e.Lease] = snapfile.Lease{ID: e.Lease, TTL: rows.MinLeaseTTL}
					}
				}
				if !yield(r, err) {
					return
				}
			}
		}
		contents := snapfile.Contents{Revision: rev, Users: users, Records: confirmed(withoutValues), Leases: func() []snapfile.Lease {
			return slices.SortedFunc(maps.Values(leases), func(a, b snapfile.Lease) int { return cmp.Compare(uint64(a.ID), uint64(b.ID)) })
		}}
		layout, err := snapfile.Plan(contents)
		if err != nil {
			return err
		}
		contents.Records = confirmed(x.withValues(x.versions(rev, rev)))
		return snapfile.Write(begin(layout.Size()), layout, contents)
	})
}

// leases reads the leases. They have no revisions, so they are those of a moment later than the head.
func (x *export) leases(memory *budget.Reservation) (map[int64]snapfile.Lease, error) {
	r, leases := x.cfg.Rows, map[int64]snapfile.Lease{}
	for row, err := range r.Scan(x.ctx, r.Table(rows.TableLeases), 0) {
		if err != nil {
			return nil, err
		}
		stored, err := rows.DecodeLease(row.Value)
		if err != nil || len(r.Suffix(row.Key)) != 8 {
			return nil, rows.Damage("a lease row cannot be decoded")
		}
		l := snapfile.Lease{ID: int64(binary.BigEndian.Uint64(r.Suffix(row.Key))), TTL: stored.TTL}
		if l.TTL > rows.LongLeaseTTL {
			l.Remaining = min(max(int64((stored.Ends-x.head.LeaseClock)/time.Second)+1, 1), l.TTL)
		}
		leases[l.ID] = l
		if err := memory.Take(x.cfg.Memory, 96); err != nil {
			return nil, err
		}
	}
	return leases, nil
}

// HashKV returns the hash that etcd returns for the same history and the same compacted revision. That is the CRC-32C of the records
// of all changes after the compacted revision, preceded by the older records of the keys that have not changed since.
func (e *Exporter) HashKV(ctx context.Context, r *etcdpb.HashKVRequest) (resp *etcdpb.HashKVResponse, err error) {
	for range 3 {
		var h *rows.Head
		if h, err = e.cfg.Head(ctx); err != nil {
			return nil, err
		}
		if err = e.run(ctx, h, func(x *export) (err error) {
			resp, err = x.hash(r.Revision)
			return err
		}); err != errOvertaken {
			break
		}
	}
	return resp, err
}

func (x *export) hash(rev int64) (*etcdpb.HashKVResponse, error) {
	h := x.head
	switch {
	case rev > 0 && rev < h.Compacted:
		return nil, etcdpb.ErrCompacted
	case rev > h.Revision:
		return nil, etcdpb.ErrFutureRev
	case rev == 0:
		rev = h.Revision
	}
	table := crc32.MakeTable(crc32.Castagnoli)
	resp := &etcdpb.HashKVResponse{
		Header: x.cfg.Header(h.Revision, h.Term), Hash: crc32.Checksum([]byte("key"), table), CompactRevision: h.Compacted, HashRevision: rev,
	}
	if rev < 0 { // etcd hashes no record then
		return resp, nil
	}
	// If no key exists at the revision, etcd hashes all that its compaction has left.
	compacted := max(h.Compacted, 0)
	keysAt := compacted
	err := x.eachKey(rev, 1, func(*rows.Entry) bool { keysAt = rev; return false })
	if err == nil {
		err = x.sortKeys(keysAt, compacted+1)
	}
	if err != nil {
		return nil, x.confirm(compacted, compacted+1, err)
	}
	var b []byte
	for r, readErr := range x.withValues(x.versions(compacted+1, rev)) {
		if err = readErr; err == nil {
			b, err = r.AppendValue(r.AppendName(b[:0]))
		}
		if err != nil {
			break
		}
		resp.Hash = crc32.Update(resp.Hash, table, b)
	}
	if err := x.confirm(compacted, compacted+1, err); err != nil {
		return nil, err
	}
	return resp, nil
}
