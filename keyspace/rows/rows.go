// Package rows defines the rows of a keyspace: their keys, their values, and how to read and write them through the router. Backups
// hold these bytes, so they may change only together with the layout version. The package caches nothing and starts no goroutines.
package rows

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// The rows of a keyspace lie below base.KeyspacePrefix(name), a random id and a slash. One letter then names the table:
//
//	a LEASE KEY           attachment: the key has this lease
//	c KEY                 current: the meta of the key's latest version, which may be a deletion
//	l LEASE               lease
//	u                     users: all users and roles, as a KeyspaceUsers message; absent if there have never been any
//	v ESCAPED-KEY AT      version: the meta and the first chunk of the value; it never changes
//	w AT NUMBER           a further chunk of a large value
//	x AT                  change: what happened at this position
//	y                     birth: it has no content, but its version changes when the rows are copied
//	yc                    checkpoint: how far the log is indexed; absent if there has never been a log
//	yi                    import: the position in the source, as a FollowedImport message; absent unless an import has followed one
//	yl OFFSET             a part of the log
//	z                     head
//
// AT is a position. Numbers in keys are big-endian. The head sorts last, because only the last participant of a batch across
// shards may wait for a lock.
const (
	TableAttachments = 'a'
	TableCurrent     = 'c'
	TableLeases      = 'l'
	tableUsers       = 'u'
	TableVersions    = 'v'
	TableChunks      = 'w'
	TableChanges     = 'x'
	tableBirth       = 'y'
	tableHead        = 'z'
)

const (
	// MaxKeyBytes bounds a key. A zero byte counts twice, because it is escaped. The rest of Shardd's limit is for the prefix and
	// the position.
	MaxKeyBytes = base.KeyspaceMaxKeyBytes
	// MaxValueBytes bounds a value. No request is larger.
	MaxValueBytes = base.KeyspaceMaxValueBytes

	chunkBytes   = base.MaxValueSize - 128
	PositionSize = 12
	// rowOverhead estimates what a version takes on disk beside its key and value.
	rowOverhead = base.KeyspaceVersionOverhead
)

// StoredSize is what a version counts against the quota.
func StoredSize(key []byte, valueSize uint32) int64 {
	return int64(len(key)) + int64(valueSize) + rowOverhead
}

// ErrKeyTooLong refuses a key that does not fit.
var ErrKeyTooLong = status.Errorf(codes.InvalidArgument,
	"the key is longer than %d bytes, where a zero byte counts twice: use a shorter key", MaxKeyBytes)

// KeyFits reports whether a key is within MaxKeyBytes.
func KeyFits(key []byte) bool {
	return len(key) <= MaxKeyBytes/2 || len(key)+bytes.Count(key, []byte{0}) <= MaxKeyBytes
}

// Tables reads and writes the rows of one keyspace. Its keys are routing keys.
type Tables struct {
	Router *router.Router
	Prefix []byte
	// Source serves Get and the scans. Without one, they return the stored rows, which lack the writes that are only in the log.
	Source Source
}

// Source reads rows together with the writes of the log. Of the version of a row, it only tells whether that is 0.
type Source interface {
	Get(ctx context.Context, mode router.ReadMode, keys [][]byte) ([]wire.Row, error)
	Scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error]
}

// From returns the same tables with another source, which may be nil.
func (r Tables) From(s Source) Tables {
	r.Source = s
	return r
}

// New returns the tables of the keyspace with this name and id.
func New(r *router.Router, name string, id uint64) Tables {
	return Tables{Router: r, Prefix: base.UserKey(fmt.Appendf(base.KeyspacePrefix(name), "%08x/", id))}
}

// Key returns the prefix of a table, with room for so many more bytes.
func (r Tables) Key(table byte, room int) []byte {
	return append(append(make([]byte, 0, len(r.Prefix)+1+room), r.Prefix...), table)
}

func (r Tables) Table(table byte) wire.Span {
	return wire.Span{Start: r.Key(table, 0), End: r.Key(table+1, 0)}
}

// Suffix returns what follows the letter of the table.
func (r Tables) Suffix(key []byte) []byte { return key[len(r.Prefix)+1:] }

func (r Tables) HeadKey() []byte  { return r.Key(tableHead, 0) }
func (r Tables) BirthKey() []byte { return r.Key(tableBirth, 0) }
func (r Tables) UsersKey() []byte { return r.Key(tableUsers, 0) }

func (r Tables) ImportKey() []byte { return r.FullKey("yi") }

func (r Tables) CurrentKey(key []byte) []byte { return append(r.Key(TableCurrent, len(key)), key...) }

// CurrentSpan returns the current rows of a range of keys.
func (r Tables) CurrentSpan(keys KeyRange) wire.Span {
	// No key is longer than MaxKeyBytes, so the bytes of a bound beyond the next one make no difference.
	bound := func(b []byte) []byte { return r.CurrentKey(b[:min(len(b), MaxKeyBytes+1)]) }
	if keys.ToEnd() {
		return wire.Span{Start: bound(keys.Key), End: r.Key(TableCurrent+1, 0)}
	}
	return wire.Span{Start: bound(keys.Key), End: bound(keys.End)}
}

func (r Tables) LeaseKey(id int64) []byte {
	return binary.BigEndian.AppendUint64(r.Key(TableLeases, 8), uint64(id))
}

func (r Tables) AttachmentKey(lease int64, key []byte) []byte {
	return append(binary.BigEndian.AppendUint64(r.Key(TableAttachments, 8+len(key)), uint64(lease)), key...)
}

// VersionKey escapes the key, so that the versions of one key are adjacent and the keys keep their order.
func (r Tables) VersionKey(key []byte, at Position) []byte {
	b := r.Key(TableVersions, len(key)+2+PositionSize)
	for {
		before, after, found := bytes.Cut(key, []byte{0})
		if b = append(b, before...); !found {
			return AppendPosition(append(b, 0, 1), at)
		}
		b, key = append(b, 0, 0xff), after
	}
}

func (r Tables) ChunkKey(at Position, n int) []byte {
	return append(AppendPosition(r.Key(TableChunks, PositionSize+1), at), byte(n))
}

// Chunks returns the number of rows that a value takes.
func Chunks(valueSize uint32) int { return max(1, (int(valueSize)+chunkBytes-1)/chunkBytes) }

func (r Tables) ChangeKey(at Position) []byte {
	return AppendPosition(r.Key(TableChanges, PositionSize), at)
}

// changeSpan returns the change rows from a position to the end of a revision.
func (r Tables) changeSpan(from Position, through int64) wire.Span {
	return wire.Span{Start: r.ChangeKey(from), End: r.ChangeKey(Position{Rev: through + 1})}
}

// AppendPosition appends a position as it appears in keys.
func AppendPosition(b []byte, p Position) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(b, uint64(p.Rev)), p.Step)
}

// ChunkSize returns the size of the chunk with the number n of a value.
func ChunkSize(valueSize uint32, n int) int { return min(int(valueSize)-n*chunkBytes, chunkBytes) }

// The ways to read rows. The first two are linearizable.
var (
	AtLeader = router.ReadMode{}
	Nearby   = router.ReadMode{Follower: true}
	// AnyAge is for rows that never change. A row that it does not find may still exist.
	AnyAge = router.ReadMode{MaxAge: time.Hour}
)

// Get reads rows concurrently. The version of an absent row is 0.
func (r Tables) Get(ctx context.Context, mode router.ReadMode, keys ...[]byte) ([]wire.Row, error) {
	if r.Source != nil {
		return r.Source.Get(ctx, mode, keys)
	}
	if replica := ReplicaOf(ctx); replica != nil {
		return replica.Get(keys...)
	}
	ops := make([]wire.Op, len(keys))
	for i, key := range keys {
		ops[i] = wire.Op{Code: wire.OpGet, Key: key}
		mode.Set(&ops[i])
	}
	found := make([]wire.Row, len(keys))
	var failure error
	note := func(i int, resp wire.Response, err error) {
		if err != nil {
			failure = err
		} else if resp.Code == wire.OK {
			found[i] = wire.Row{Key: keys[i], Value: resp.Payload, Version: resp.Arg}
		}
	}
	if len(ops) == 1 {
		resp, err := r.Router.Do(ctx, ops[0])
		note(0, resp, err)
	} else {
		r.Router.DoEach(ctx, ops, note)
	}
	return found, failure
}

// Scan iterates over a span, which may be empty or inverted. A limit of 0 means all rows. The rows of a page share memory.
func (r Tables) Scan(ctx context.Context, span wire.Span, limit int) iter.Seq2[wire.Row, error] {
	return r.ScanIn(ctx, Nearby, span, limit)
}

func (r Tables) ScanIn(ctx context.Context, mode router.ReadMode, span wire.Span, limit int) iter.Seq2[wire.Row, error] {
	return r.scan(ctx, span, router.ScanOptions{Limit: limit, ReadMode: mode})
}

// Last iterates over the last row of a span, if there is one.
func (r Tables) Last(ctx context.Context, span wire.Span) iter.Seq2[wire.Row, error] {
	return r.scan(ctx, span, router.ScanOptions{Reverse: true, Limit: 1, ReadMode: Nearby})
}

func (r Tables) scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	if bytes.Compare(span.Start, span.End) >= 0 {
		return func(func(wire.Row, error) bool) {}
	}
	if r.Source != nil {
		return r.Source.Scan(ctx, span, o)
	}
	if replica := ReplicaOf(ctx); replica != nil {
		return replica.Scan(ctx, span, o)
	}
	return r.Router.Scan(ctx, span.Start, span.End, o)
}

// ScanAbout iterates over a whole span for a caller that expects to stop after so many rows. It reads further rows only if the
// caller goes on. With 0, it reads whole pages from the start.
func (r Tables) ScanAbout(ctx context.Context, span wire.Span, expected int) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		n := 0
		for row, err := range r.Scan(ctx, span, expected) {
			if !yield(row, err) || err != nil {
				return
			}
			if n++; n == expected {
				r.Scan(ctx, wire.Span{Start: wire.SpanOf(row.Key).End, End: span.End}, 0)(yield)
				return
			}
		}
	}
}

// ScanChanges iterates over change rows. The changes have no values.
func (r Tables) ScanChanges(ctx context.Context, from Position, through int64, limit int) iter.Seq2[*Change, error] {
	return func(yield func(*Change, error) bool) {
		for row, err := range r.Scan(ctx, r.changeSpan(from, through), limit) {
			var c *Change
			if err == nil {
				c, err = DecodeChange(bytes.Clone(row.Value))
			}
			if !yield(c, err) || err != nil {
				return
			}
		}
	}
}

// ErrNoHead means that a keyspace has no head row.
var ErrNoHead = errors.New("no head row")

// ReadHead reads the head. It reports a keyspace whose rows were copied as Restored.
func (r Tables) ReadHead(ctx context.Context) (Head, error) {
	found, err := r.From(nil).Get(ctx, AtLeader, r.BirthKey(), r.HeadKey())
	if err != nil {
		return Head{}, err
	}
	if found[1].Version == 0 {
		return Head{}, ErrNoHead
	}
	h, err := DecodeHead(found[1].Value, found[1].Version)
	if h.State == Active && h.Birth != found[0].Version {
		h.State = Restored
	}
	return h, err
}

// FullBatchBytes is the size at which work that takes several batches commits one.
const FullBatchBytes = 1 << 20

// Batch collects the steps of an atomic write.
type Batch struct {
	Rows    Tables
	first   []byte // the key of the first step
	Steps   []byte
	scratch []byte
	record  bool // see NewRecord
}

// NewBatch begins a batch that succeeds only if nobody has written the head since h.
func (r Tables) NewBatch(h *Head) *Batch {
	b := &Batch{Rows: r}
	b.Add(wire.Sub{Code: wire.OpCheckVersion, Key: r.HeadKey(), Arg: h.RowVersion})
	return b
}

// NewBatchAfter is NewBatch for a head that is still in flight, so that its version is unknown. The term and the end of the log make
// the content of that head unique. The birth row tells it from a restored copy.
func (r Tables) NewBatchAfter(h *Head) *Batch {
	b := &Batch{Rows: r}
	b.Add(wire.Sub{Code: wire.OpCheckValue, Key: r.HeadKey(), Value: h.encode()})
	b.Require(r.BirthKey(), h.Birth)
	return b
}

func (b *Batch) Add(s wire.Sub) {
	if b.record {
		b.Steps = appendWrite(b.Steps, s.Key[len(b.Rows.Prefix):], s.Value, s.Code == wire.OpDelete)
		return
	}
	if b.first == nil {
		b.first = s.Key
	}
	b.Steps = s.Append(b.Steps)
}

// Require makes the batch depend on the version of a row. Version 0 means that the row is absent.
func (b *Batch) Require(key []byte, version uint64) {
	if version == 0 {
		b.Add(wire.Sub{Code: wire.OpCheckAbsent, Key: key})
	} else {
		b.Add(wire.Sub{Code: wire.OpCheckVersion, Key: key, Arg: version})
	}
}

func (b *Batch) Put(key, value []byte) { b.Add(wire.Sub{Code: wire.OpPut, Key: key, Value: value}) }
func (b *Batch) Delete(key []byte)     { b.Add(wire.Sub{Code: wire.OpDelete, Key: key}) }

// PutHead writes the head of other tables than those of the batch.
func (b *Batch) PutHead(of Tables, h *Head) { b.Put(of.HeadKey(), h.encode()) }

func (b *Batch) PutCurrent(e *Entry) {
	b.scratch = e.Meta.Append(b.scratch[:0])
	b.Put(b.Rows.CurrentKey(e.Key), b.scratch)
}

func (b *Batch) PutVersion(e *Entry) {
	for n, chunk := range slices.Collect(slices.Chunk(e.Value[min(len(e.Value), chunkBytes):], chunkBytes)) {
		b.Put(b.Rows.ChunkKey(e.At, n+1), chunk)
	}
	b.scratch = append(e.Meta.Append(b.scratch[:0]), e.Value[:min(len(e.Value), chunkBytes)]...)
	b.Put(b.Rows.VersionKey(e.Key, e.At), b.scratch)
}

func (b *Batch) DeleteVersion(key []byte, at Position, valueSize uint32) {
	b.Delete(b.Rows.VersionKey(key, at))
	for n := 1; n < Chunks(valueSize); n++ {
		b.Delete(b.Rows.ChunkKey(at, n))
	}
}

func (b *Batch) PutChange(c *Change) {
	b.scratch = c.append(b.scratch[:0])
	b.Put(b.Rows.ChangeKey(c.At), b.scratch)
}

// Apply writes the rows of a change, except for its change row.
func (b *Batch) Apply(c *Change) {
	b.PutVersion(&c.Entry)
	b.MakeCurrent(c)
}

// MakeCurrent writes the current row and the attachments of a change.
func (b *Batch) MakeCurrent(c *Change) {
	if !c.Replaced {
		b.PutCurrent(&c.Entry)
	}
	if c.Lease != c.PrevLease && c.PrevLease != 0 {
		b.Delete(b.Rows.AttachmentKey(c.PrevLease, c.Key))
	}
	if c.Lease != c.PrevLease && c.Lease != 0 {
		b.Put(b.Rows.AttachmentKey(c.Lease, c.Key), nil)
	}
}

// ErrHeadChanged means that a batch was not written, because somebody else has written the head.
var ErrHeadChanged = errors.New("the head has changed")

// ErrRowExists means that a batch was not written, because a row exists that it requires to be absent.
var ErrRowExists = errors.New("a row exists already")

// Run writes the batch, and returns the version of its rows.
func (b *Batch) Run(ctx context.Context) (version uint64, err error) {
	resp, err := b.Rows.Router.Do(ctx, wire.Op{Code: wire.OpBatch, Key: b.first, Value: b.Steps})
	switch {
	case err != nil:
		return 0, err
	case resp.Code != wire.ConditionFailed:
		return resp.Arg, nil
	case bytes.Equal(wire.KeyOfStep(b.Steps, wire.FailureOf(resp.Payload).Step), b.Rows.HeadKey()):
		return 0, ErrHeadChanged
	}
	return 0, ErrRowExists
}

// Commit writes the batch together with h, and sets h.rowVersion.
func (b *Batch) Commit(ctx context.Context, h *Head) error {
	b.Put(b.Rows.HeadKey(), h.encode())
	version, err := b.Run(ctx)
	if err == nil {
		h.RowVersion = version
	}
	return err
}

// RequireNewRevision makes a batch fail if the next revision has a change already. That happens only if the shard of the head
// has lost writes, and the batch would then use a revision twice.
func (b *Batch) RequireNewRevision(h *Head) {
	b.Add(wire.Sub{Code: wire.OpCheckAbsent, Key: b.Rows.ChangeKey(Position{Rev: h.Revision + 1})})
}

// SettleLargeChange completes or discards the large change that h notes, if there is one.
func (r Tables) SettleLargeChange(ctx context.Context, h *Head) error {
	rev := h.Revision + 1
	b := r.NewBatch(h)
	switch {
	case h.Large.Staging:
		staged := r.changeSpan(Position{Rev: rev}, rev)
		b.Add(wire.Sub{Code: wire.OpDeleteRange, Key: staged.Start, Value: staged.End})
	case h.Large.Decided:
		// The puts are applied already. Their attachments are written again, because an earlier deletion of the same key removes them.
		for c, err := range r.ScanChanges(ctx, Position{rev, h.Large.Next}, rev, 0) {
			if err != nil {
				return err
			}
			if !c.Live() {
				b.Apply(c)
			} else if c.Lease != 0 {
				b.Put(r.AttachmentKey(c.Lease, c.Key), nil)
			}
			if len(b.Steps) >= FullBatchBytes {
				h.Large.Next = c.At.Step + 1
				if err := b.Commit(ctx, h); err != nil {
					return err
				}
				b = r.NewBatch(h)
			}
		}
		h.Revision = rev
	default:
		return nil
	}
	h.Large = LargeChange{}
	return b.Commit(ctx, h)
}

// PrefixSpan returns the routing keys of all user keys with a prefix.
func PrefixSpan(prefix []byte) wire.Span {
	return wire.Span{Start: base.UserKey(prefix), End: base.UserKey(base.PrefixEnd(prefix))}
}
