package keyspace

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// The rows of a keyspace lie below base.KeyspacePrefix(name), a random id and a slash. One letter then names the table:
//
//	a LEASE KEY           attachment: the key has this lease
//	c KEY                 current: the meta of the key's latest version, which may be a deletion
//	l LEASE               lease
//	v ESCAPED-KEY AT      version: the meta and the first chunk of the value; it never changes
//	w AT NUMBER           a further chunk of a large value
//	x AT                  change: what happened at this position
//	y                     birth: it has no content, but its version changes when the rows are copied
//	z                     head
//
// AT is a position. Numbers in keys are big-endian. The head sorts last, because only the last participant of a batch across
// shards may wait for a lock.
const (
	tableAttachments = 'a'
	tableCurrent     = 'c'
	tableLeases      = 'l'
	tableVersions    = 'v'
	tableChunks      = 'w'
	tableChanges     = 'x'
	tableBirth       = 'y'
	tableHead        = 'z'
)

const (
	// MaxKeyBytes bounds a key. A zero byte counts twice, because it is escaped. The rest of Shardd's limit is for the prefix and
	// the position.
	MaxKeyBytes = base.KeyspaceMaxKeyBytes
	// MaxValueBytes bounds a value. Only an import can reach it, because requests are smaller.
	MaxValueBytes = base.KeyspaceMaxValueBytes

	chunkBytes   = base.MaxValueSize - 128
	positionSize = 12
	// rowOverhead estimates what a version takes on disk beside its key and value.
	rowOverhead = base.KeyspaceVersionOverhead
)

// storedSize is what a version counts against the quota.
func storedSize(key []byte, valueSize uint32) int64 {
	return int64(len(key)) + int64(valueSize) + rowOverhead
}

func keyFits(key []byte) bool {
	return len(key) <= MaxKeyBytes/2 || len(key)+bytes.Count(key, []byte{0}) <= MaxKeyBytes
}

// rows reads and writes the rows of one keyspace. Its keys are routing keys.
type rows struct {
	router *router.Router
	prefix []byte
}

func newRows(r *router.Router, name string, id uint64) rows {
	return rows{r, base.UserKey(fmt.Appendf(base.KeyspacePrefix(name), "%08x/", id))}
}

// key returns the prefix of a table, with room for so many more bytes.
func (r rows) key(table byte, room int) []byte {
	return append(append(make([]byte, 0, len(r.prefix)+1+room), r.prefix...), table)
}

func (r rows) table(table byte) wire.Span {
	return wire.Span{Start: r.key(table, 0), End: r.key(table+1, 0)}
}

// suffix returns what follows the letter of the table.
func (r rows) suffix(key []byte) []byte { return key[len(r.prefix)+1:] }

func (r rows) headKey() []byte  { return r.key(tableHead, 0) }
func (r rows) birthKey() []byte { return r.key(tableBirth, 0) }

func (r rows) currentKey(key []byte) []byte { return append(r.key(tableCurrent, len(key)), key...) }

// currentSpan returns the current rows of a range of keys.
func (r rows) currentSpan(keys keyRange) wire.Span {
	// No key is longer than MaxKeyBytes, so the bytes of a bound beyond the next one make no difference.
	bound := func(b []byte) []byte { return r.currentKey(b[:min(len(b), MaxKeyBytes+1)]) }
	if keys.toEnd() {
		return wire.Span{Start: bound(keys.key), End: r.key(tableCurrent+1, 0)}
	}
	return wire.Span{Start: bound(keys.key), End: bound(keys.end)}
}

func (r rows) leaseKey(id int64) []byte {
	return binary.BigEndian.AppendUint64(r.key(tableLeases, 8), uint64(id))
}

func (r rows) attachmentKey(lease int64, key []byte) []byte {
	return append(binary.BigEndian.AppendUint64(r.key(tableAttachments, 8+len(key)), uint64(lease)), key...)
}

// versionKey escapes the key, so that the versions of one key are adjacent and the keys keep their order.
func (r rows) versionKey(key []byte, at position) []byte {
	b := r.key(tableVersions, len(key)+2+positionSize)
	for {
		before, after, found := bytes.Cut(key, []byte{0})
		if b = append(b, before...); !found {
			return appendPosition(append(b, 0, 1), at)
		}
		b, key = append(b, 0, 0xff), after
	}
}

func (r rows) chunkKey(at position, n int) []byte {
	return append(appendPosition(r.key(tableChunks, positionSize+1), at), byte(n))
}

// chunks returns the number of rows that a value takes.
func chunks(valueSize uint32) int { return max(1, (int(valueSize)+chunkBytes-1)/chunkBytes) }

func (r rows) changeKey(at position) []byte {
	return appendPosition(r.key(tableChanges, positionSize), at)
}

// changeSpan returns the change rows from a position to the end of a revision.
func (r rows) changeSpan(from position, through int64) wire.Span {
	return wire.Span{Start: r.changeKey(from), End: r.changeKey(position{rev: through + 1})}
}

func appendPosition(b []byte, p position) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(b, uint64(p.rev)), p.step)
}

// chunkSize returns the size of the chunk with the number n of a value.
func chunkSize(valueSize uint32, n int) int { return min(int(valueSize)-n*chunkBytes, chunkBytes) }

// The ways to read rows. The first two are linearizable.
var (
	atLeader = router.ReadMode{}
	nearby   = router.ReadMode{Follower: true}
	// anyAge is for rows that never change. A row that it does not find may still exist.
	anyAge = router.ReadMode{MaxAge: time.Hour}
)

// get reads rows concurrently. The version of an absent row is 0.
func (r rows) get(ctx context.Context, mode router.ReadMode, keys ...[]byte) ([]wire.Row, error) {
	ops := make([]wire.Op, len(keys))
	for i, key := range keys {
		ops[i] = wire.Op{Code: wire.OpGet, Key: key}
		mode.Set(&ops[i])
	}
	found := make([]wire.Row, len(keys))
	var failure error
	note := func(i int, a wire.Answer, err error) {
		if err != nil {
			failure = err
		} else if a.Code == wire.OK {
			found[i] = wire.Row{Key: keys[i], Value: a.Payload, Version: a.Arg}
		}
	}
	if len(ops) == 1 {
		a, err := r.router.Do(ctx, ops[0])
		note(0, a, err)
	} else {
		r.router.DoEach(ctx, ops, note)
	}
	return found, failure
}

// scan iterates over a span, which may be empty or inverted. A limit of 0 means all rows. The rows of a page share memory.
func (r rows) scan(ctx context.Context, span wire.Span, limit int) iter.Seq2[wire.Row, error] {
	return r.scanIn(ctx, nearby, span, limit)
}

func (r rows) scanIn(ctx context.Context, mode router.ReadMode, span wire.Span, limit int) iter.Seq2[wire.Row, error] {
	if bytes.Compare(span.Start, span.End) >= 0 {
		return func(func(wire.Row, error) bool) {}
	}
	return r.router.Scan(ctx, span.Start, span.End, router.ScanOptions{Limit: limit, ReadMode: mode})
}

// scanAbout iterates over a whole span for a caller that expects to stop after so many rows. It reads further rows only if the
// caller goes on. With 0, it reads whole pages from the start.
func (r rows) scanAbout(ctx context.Context, span wire.Span, expected int) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		n := 0
		for row, err := range r.scan(ctx, span, expected) {
			if !yield(row, err) || err != nil {
				return
			}
			if n++; n == expected {
				r.scan(ctx, wire.Span{Start: wire.SpanOf(row.Key).End, End: span.End}, 0)(yield)
				return
			}
		}
	}
}

// scanChanges iterates over change rows. The changes have no values.
func (r rows) scanChanges(ctx context.Context, from position, through int64, limit int) iter.Seq2[*change, error] {
	return func(yield func(*change, error) bool) {
		for row, err := range r.scan(ctx, r.changeSpan(from, through), limit) {
			var c *change
			if err == nil {
				c, err = decodeChange(bytes.Clone(row.Value))
			}
			if !yield(c, err) || err != nil {
				return
			}
		}
	}
}

// errNoHead means that a keyspace has no head row.
var errNoHead = errors.New("no head row")

// readHead reads the head. It reports a keyspace whose rows were copied as Restored.
func (r rows) readHead(ctx context.Context) (head, error) {
	found, err := r.get(ctx, atLeader, r.birthKey(), r.headKey())
	if err != nil {
		return head{}, err
	}
	if found[1].Version == 0 {
		return head{}, errNoHead
	}
	h, err := decodeHead(found[1].Value, found[1].Version)
	if h.state == Active && h.birth != found[0].Version {
		h.state = Restored
	}
	return h, err
}

// fullBatchBytes is the size at which work that takes several batches commits one.
const fullBatchBytes = 1 << 20

// batch collects the steps of an atomic write.
type batch struct {
	rows    rows
	first   []byte // the key of the first step
	steps   []byte
	scratch []byte
}

// newBatch begins a batch that succeeds only if nobody has written the head since h.
func (r rows) newBatch(h *head) *batch {
	b := &batch{rows: r}
	b.add(wire.Sub{Code: wire.OpCheckVersion, Key: r.headKey(), Arg: h.rowVersion})
	return b
}

func (b *batch) add(s wire.Sub) {
	if b.first == nil {
		b.first = s.Key
	}
	b.steps = s.Append(b.steps)
}

// require makes the batch depend on the version of a row. Version 0 means that the row is absent.
func (b *batch) require(key []byte, version uint64) {
	if version == 0 {
		b.add(wire.Sub{Code: wire.OpCheckAbsent, Key: key})
	} else {
		b.add(wire.Sub{Code: wire.OpCheckVersion, Key: key, Arg: version})
	}
}

func (b *batch) put(key, value []byte) { b.add(wire.Sub{Code: wire.OpPut, Key: key, Value: value}) }
func (b *batch) delete(key []byte)     { b.add(wire.Sub{Code: wire.OpDelete, Key: key}) }

func (b *batch) putCurrent(e *entry) {
	b.scratch = e.meta.append(b.scratch[:0])
	b.put(b.rows.currentKey(e.key), b.scratch)
}

func (b *batch) putVersion(e *entry) {
	for n, chunk := range slices.Collect(slices.Chunk(e.value[min(len(e.value), chunkBytes):], chunkBytes)) {
		b.put(b.rows.chunkKey(e.at, n+1), chunk)
	}
	b.scratch = append(e.meta.append(b.scratch[:0]), e.value[:min(len(e.value), chunkBytes)]...)
	b.put(b.rows.versionKey(e.key, e.at), b.scratch)
}

func (b *batch) deleteVersion(key []byte, at position, valueSize uint32) {
	b.delete(b.rows.versionKey(key, at))
	for n := 1; n < chunks(valueSize); n++ {
		b.delete(b.rows.chunkKey(at, n))
	}
}

func (b *batch) putChange(c *change) {
	b.scratch = c.append(b.scratch[:0])
	b.put(b.rows.changeKey(c.at), b.scratch)
}

// apply writes the rows of a change, except for its change row.
func (b *batch) apply(c *change) {
	b.putVersion(&c.entry)
	b.makeCurrent(c)
}

// makeCurrent writes the current row and the attachments of a change.
func (b *batch) makeCurrent(c *change) {
	if !c.replaced {
		b.putCurrent(&c.entry)
	}
	if c.lease != c.prevLease && c.prevLease != 0 {
		b.delete(b.rows.attachmentKey(c.prevLease, c.key))
	}
	if c.lease != c.prevLease && c.lease != 0 {
		b.put(b.rows.attachmentKey(c.lease, c.key), nil)
	}
}

// errHeadChanged means that a batch was not written, because somebody else has written the head.
var errHeadChanged = errors.New("the head has changed")

// errRowExists means that a batch was not written, because a row exists that it requires to be absent.
var errRowExists = errors.New("a row exists already")

// run writes the batch, and returns the version of its rows.
func (b *batch) run(ctx context.Context) (version uint64, err error) {
	a, err := b.rows.router.Do(ctx, wire.Op{Code: wire.OpBatch, Key: b.first, Value: b.steps})
	switch {
	case err != nil:
		return 0, err
	case a.Code != wire.ConditionFailed:
		return a.Arg, nil
	case bytes.Equal(wire.KeyOfStep(b.steps, wire.FailureOf(a.Payload).Step), b.rows.headKey()):
		return 0, errHeadChanged
	}
	return 0, errRowExists
}

// commit writes the batch together with h, and sets h.rowVersion.
func (b *batch) commit(ctx context.Context, h *head) error {
	b.put(b.rows.headKey(), h.encode())
	version, err := b.run(ctx)
	if err == nil {
		h.rowVersion = version
	}
	return err
}

// requireNewRevision makes a batch fail if the next revision has a change already. That happens only if the shard of the head
// has lost writes, and the batch would then use a revision twice.
func (b *batch) requireNewRevision(h *head) {
	b.add(wire.Sub{Code: wire.OpCheckAbsent, Key: b.rows.changeKey(position{rev: h.revision + 1})})
}

// settleLargeChange completes or discards the large change that h notes, if there is one.
func (r rows) settleLargeChange(ctx context.Context, h *head) error {
	rev := h.revision + 1
	b := r.newBatch(h)
	switch {
	case h.large.staging:
		staged := r.changeSpan(position{rev: rev}, rev)
		b.add(wire.Sub{Code: wire.OpDeleteRange, Key: staged.Start, Value: staged.End})
	case h.large.decided:
		// The puts are applied already. Their attachments are written again, because an earlier deletion of the same key removes them.
		for c, err := range r.scanChanges(ctx, position{rev, h.large.next}, rev, 0) {
			if err != nil {
				return err
			}
			if !c.live() {
				b.apply(c)
			} else if c.lease != 0 {
				b.put(r.attachmentKey(c.lease, c.key), nil)
			}
			if len(b.steps) >= fullBatchBytes {
				h.large.next = c.at.step + 1
				if err := b.commit(ctx, h); err != nil {
					return err
				}
				b = r.newBatch(h)
			}
		}
		h.revision = rev
	default:
		return nil
	}
	h.large = largeChange{}
	return b.commit(ctx, h)
}

// prefixSpan returns the routing keys of all user keys with a prefix.
func prefixSpan(prefix []byte) wire.Span {
	return wire.Span{Start: base.UserKey(prefix), End: base.UserKey(base.PrefixEnd(prefix))}
}
