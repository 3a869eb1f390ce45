package keyspace

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
)

// A check reads a snapshot of the rows, so writes and the sweep can go on. It scans each table once. Versions and current rows
// have the same order, and are compared as they pass. For the other tables it looks up the rows that a row refers to, a batch at a
// time, and then counts whether any rows are left over. Its memory therefore does not depend on the size of the keyspace.

const (
	// problemsPerKind is how many problems of one kind a report describes.
	problemsPerKind = 3
	// A batch of look-ups ends at this many rows, or at this many bytes of chunks.
	lookUpRows  = 512
	lookUpBytes = 4 << 20
)

// Check verifies that the rows of a keyspace agree with each other. It records in the catalog whether an active keyspace is
// damaged, so that the health checks can report it.
func (s *Manager) Check(ctx context.Context, name string) (*pb.KeyspaceCheck, error) {
	k, err := s.cfg.Catalog.locate(ctx, name)
	if err != nil {
		return nil, err
	}
	if k.head.state == Loading || k.head.state == Creating || k.several {
		return nil, k.errInactive()
	}
	report, err := s.check(ctx, k.rows)
	if err == nil && k.head.state == Active {
		s.cfg.Catalog.noteDamage(ctx, k.catalog, report.ProblemCount > 0)
	}
	return report, err
}

func (s *Manager) check(ctx context.Context, r rows) (*pb.KeyspaceCheck, error) {
	c := &checker{rows: r, report: &pb.KeyspaceCheck{}, reported: map[string]int{}}
	return c.report, s.inSnapshot(ctx, r, func(snap *snapshot) error {
		c.snap = snap
		for _, step := range []func(context.Context) error{
			c.readHead, c.checkKeys, c.flush, c.checkChanges, c.checkChunks, c.checkLeases, c.checkAttachments, c.flush,
		} {
			if err := step(ctx); err != nil {
				return err
			}
		}
		if c.hasHead && c.report.Bytes != c.head.bytes {
			c.problem("the head counts %d bytes, but the versions have %d", c.head.bytes, c.report.Bytes)
		}
		return nil
	})
}

// checker is the state of one check.
type checker struct {
	rows rows
	snap *snapshot

	head    head
	hasHead bool
	newest  int64 // the newest revision that may have versions

	report   *pb.KeyspaceCheck
	reported map[string]int // by format

	lookUps      []lookUp
	pendingBytes int
	// The change rows and chunks that belong to a version.
	changesFound, chunksFound int64
}

// lookUp is a row to read, and what to do with it.
type lookUp struct {
	key    []byte
	verify func(wire.Row)
}

func (c *checker) problem(format string, args ...any) {
	c.report.ProblemCount++
	if c.reported[format]++; c.reported[format] <= problemsPerKind {
		c.report.Problems = append(c.report.Problems, fmt.Sprintf(format, args...))
	}
}

// later queues the look-up of a row with about size bytes.
func (c *checker) later(key []byte, size int, verify func(wire.Row)) {
	c.lookUps, c.pendingBytes = append(c.lookUps, lookUp{key, verify}), c.pendingBytes+size
}

func (c *checker) flushIfFull(ctx context.Context) error {
	if len(c.lookUps) < lookUpRows && c.pendingBytes < lookUpBytes {
		return nil
	}
	return c.flush(ctx)
}

func (c *checker) flush(ctx context.Context) error {
	slices.SortStableFunc(c.lookUps, func(a, b lookUp) int { return bytes.Compare(a.key, b.key) })
	keys := make([][]byte, len(c.lookUps))
	for i, l := range c.lookUps {
		keys[i] = l.key
	}
	found, err := c.snap.get(ctx, keys...)
	for i, row := range found {
		c.lookUps[i].verify(row)
	}
	c.lookUps, c.pendingBytes = nil, 0
	return err
}

// each calls visit for the rows of a table.
func (c *checker) each(ctx context.Context, table byte, visit func(suffix, value []byte)) error {
	for row, err := range c.snap.scan(ctx, c.rows.table(table)) {
		if err != nil {
			return err
		}
		visit(c.rows.suffix(row.Key), row.Value)
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (c *checker) readHead(ctx context.Context) error {
	found, err := c.snap.get(ctx, c.rows.headKey())
	if err != nil {
		return err
	}
	switch c.head, err = decodeHead(found[0].Value, found[0].Version); {
	case found[0].Version == 0:
		c.problem("the head row is missing")
	case isDamage(err):
		c.problem("the head row cannot be decoded")
	case err != nil:
		return err
	default:
		c.hasHead, c.report.Revision, c.newest = true, c.head.revision, c.head.revision
		if c.head.large.decided {
			c.newest++
		}
		if c.head.state == Damaged {
			c.problem("a repair has begun but not ended")
		}
	}
	return nil
}

// keyRow is a version row or a current row.
type keyRow struct {
	wire.Row
	current bool
	key     []byte // of etcd
	meta    meta
	chunk   []byte // the first chunk of a version's value
	valid   bool   // the row could be decoded
}

// keyRows merges the version rows and the current rows. It yields the versions of each key from the oldest on, and then its
// current row.
func keyRows(r rows, scan func(wire.Span) iter.Seq2[wire.Row, error]) iter.Seq2[keyRow, error] {
	return func(yield func(keyRow, error) bool) {
		nextCurrent, stop := iter.Pull2(scan(r.table(tableCurrent)))
		defer stop()
		current, currentErr, more := nextCurrent()
		// yieldCurrent yields the current rows before a key, or all if the key is nil.
		yieldCurrent := func(before []byte) bool {
			for ; more; current, currentErr, more = nextCurrent() {
				if currentErr != nil {
					yield(keyRow{}, currentErr)
					return false
				}
				key := r.suffix(current.Key)
				if before != nil && bytes.Compare(key, before) >= 0 {
					break
				}
				m, rest, err := decodeMeta(current.Value)
				if !yield(keyRow{Row: current, current: true, key: key, meta: m, valid: err == nil && len(rest) == 0}, nil) {
					return false
				}
			}
			return true
		}
		for row, err := range scan(r.table(tableVersions)) {
			if err != nil {
				yield(keyRow{}, err)
				return
			}
			if v := decodeVersion(r, row); v.valid && !yieldCurrent(v.key) || !yield(v, nil) {
				return
			}
		}
		yieldCurrent(nil)
	}
}

func decodeVersion(r rows, row wire.Row) keyRow {
	escaped := r.suffix(row.Key)
	escaped = escaped[:max(len(escaped)-positionSize-2, 0)]
	v := keyRow{Row: row, key: bytes.ReplaceAll(escaped, []byte{0, 0xff}, []byte{0})}
	var err error
	v.meta, v.chunk, err = decodeMeta(row.Value)
	v.valid = err == nil && len(v.key) > 0 && bytes.Equal(row.Key, r.versionKey(v.key, v.meta.at)) &&
		len(v.chunk) == chunkSize(v.meta.size, 0)
	return v
}

// checkKeys compares each key's versions with its current row, and looks up the rows that they refer to.
func (c *checker) checkKeys(ctx context.Context) error {
	var key []byte
	var last meta // the newest version of key so far; zero if there is none, or once the current row has passed
	endKey := func() {
		if last != (meta{}) && !c.unsettled(last) {
			c.problem("key %.128q has a version at revision %d, but no current row", key, last.at.rev)
		}
		last = meta{}
	}
	for row, err := range keyRows(c.rows, func(span wire.Span) iter.Seq2[wire.Row, error] { return c.snap.scan(ctx, span) }) {
		if err != nil {
			return err
		}
		if !row.valid {
			c.problem("row %.128q cannot be decoded", row.Key[1:])
			continue
		}
		if !bytes.Equal(row.key, key) {
			endKey()
			key = row.key
		}
		if row.current {
			c.checkCurrent(key, row.meta, last)
			last = meta{}
		} else {
			c.checkVersion(key, row.meta, last.at)
			last = row.meta
		}
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	endKey()
	return nil
}

// unsettled reports whether a version belongs to a large change that is still being applied. Its current row may be missing.
func (c *checker) unsettled(m meta) bool { return c.head.large.decided && m.at.rev == c.newest }

// checkVersion checks one version. before is the position of the key's previous version row.
func (c *checker) checkVersion(key []byte, m meta, before position) {
	c.report.Versions++
	c.report.Bytes += storedSize(key, m.size)
	for n := 1; n < chunks(m.size); n++ {
		c.later(c.rows.chunkKey(m.at, n), chunkSize(m.size, n), func(row wire.Row) {
			if row.Version != 0 {
				c.chunksFound++
			}
			if len(row.Value) != chunkSize(m.size, n) {
				c.problem("a part of the value of key %.128q at revision %d is missing", key, m.at.rev)
			}
		})
	}
	if !c.hasHead || m.at.compare(c.head.swept) < 0 {
		return
	}
	if m.at.rev > c.newest {
		c.problem("key %.128q has a version at revision %d, ahead of the head at revision %d", key, m.at.rev, c.head.revision)
		return
	}
	c.later(c.rows.changeKey(m.at), 0, func(row wire.Row) {
		if row.Version == 0 {
			if m.at.rev > c.head.origin { // an import has no history
				c.problem("the change of key %.128q at revision %d is missing", key, m.at.rev)
			}
			return
		}
		ch, err := decodeChange(row.Value)
		if err != nil || ch.at != m.at {
			return // checkChanges reports it
		}
		c.changesFound++
		switch unpruned := m.at.compare(c.head.pruned) >= 0 || ch.prevAt.rev == m.at.rev; {
		case ch.meta != m || !bytes.Equal(ch.key, key):
			c.problem("the version and the change of key %.128q at revision %d differ", key, m.at.rev)
		case unpruned && ch.prevAt.rev != 0 && ch.prevAt != before && !(c.unsettled(m) && ch.prevAt.rev == m.at.rev):
			c.problem("the version of key %.128q at revision %d is missing", key, ch.prevAt.rev)
		}
	})
}

// checkCurrent checks the current row of a key. newest is the key's newest version, or zero.
func (c *checker) checkCurrent(key []byte, m, newest meta) {
	switch order := m.at.compare(newest.at); {
	case order > 0:
		c.problem("the version of key %.128q at revision %d is missing", key, m.at.rev)
	case order < 0 && !c.unsettled(newest):
		c.problem("the current row of key %.128q is at revision %d, behind its version at revision %d", key, m.at.rev, newest.at.rev)
	case order == 0 && m != newest:
		c.problem("the current row and the version of key %.128q at revision %d differ", key, m.at.rev)
	}
	if !m.live() {
		return
	}
	c.report.Keys++
	// A large change deletes a lease before its keys, and writes attachments twice.
	if m.lease == 0 || c.head.large.decided {
		return
	}
	c.later(c.rows.leaseKey(m.lease), 0, func(row wire.Row) {
		if row.Version == 0 {
			c.problem("lease %x of key %.128q is missing", m.lease, key)
		}
	})
	c.later(c.rows.attachmentKey(m.lease, key), 0, func(row wire.Row) {
		if row.Version == 0 {
			c.problem("key %.128q is not attached to its lease %x", key, m.lease)
		}
	})
}

// checkChanges checks that the history has no gap from the sweep or the activation up to the head.
func (c *checker) checkChanges(ctx context.Context) error {
	if !c.hasHead {
		return nil
	}
	h := &c.head
	want := position{rev: h.origin + 1}
	if h.swept.compare(want) > 0 {
		want = h.swept
	}
	reach := func(at position) {
		if at.rev > want.rev && want.step > 0 { // the revision may have ended there
			want = position{rev: want.rev + 1}
		}
		if at != want {
			c.problem("the history has a gap from revision %d to revision %d", want.rev, at.rev-flag(at.step == 0))
		}
		want = at.next()
	}
	var applied int64
	err := c.each(ctx, tableChanges, func(suffix, value []byte) {
		ch, err := decodeChange(value)
		switch {
		case err != nil || !bytes.Equal(suffix, appendPosition(nil, ch.at)):
			c.problem("change row %.32x cannot be decoded", suffix)
		case h.large.staging && ch.at.rev == h.revision+1:
		case ch.at.rev > c.newest:
			c.problem("key %.128q has a change at revision %d, ahead of the head at revision %d", ch.key, ch.at.rev, h.revision)
		case ch.at.compare(h.swept) < 0:
			c.problem("key %.128q has a change at revision %d, which the head says was swept", ch.key, ch.at.rev)
		default:
			if c.unsettled(ch.meta) && !ch.live() && ch.at.step >= h.large.next {
				c.report.Bytes += storedSize(ch.key, 0) // the head counts the deletion already
			} else {
				applied++
			}
			if ch.at.rev > h.origin {
				reach(ch.at)
			}
		}
	})
	if want.rev <= c.newest {
		reach(position{rev: c.newest + 1})
	}
	if applied > c.changesFound {
		c.problem("the versions of %d of the %d changes are missing", applied-c.changesFound, applied)
	}
	return err
}

func (c *checker) checkChunks(ctx context.Context) error {
	var count int64
	err := c.each(ctx, tableChunks, func(_, _ []byte) { count++ })
	if count > c.chunksFound {
		c.problem("%d of the %d parts of large values belong to no version", count-c.chunksFound, count)
	}
	return err
}

func validLease(suffix, value []byte) bool {
	l, err := decodeLease(value)
	return err == nil && len(suffix) == 8 && l.ttl > 0
}

func (c *checker) checkLeases(ctx context.Context) error {
	return c.each(ctx, tableLeases, func(suffix, value []byte) {
		if c.report.Leases++; !validLease(suffix, value) {
			c.problem("lease row %.32x cannot be decoded", suffix)
		}
	})
}

func (c *checker) checkAttachments(ctx context.Context) error {
	if c.head.large.decided {
		return nil
	}
	return c.each(ctx, tableAttachments, func(suffix, _ []byte) {
		if len(suffix) <= 8 {
			c.problem("attachment row %x cannot be decoded", suffix)
			return
		}
		lease, key := int64(binary.BigEndian.Uint64(suffix)), suffix[8:]
		c.later(c.rows.currentKey(key), 0, func(row wire.Row) {
			if m, _, err := decodeMeta(row.Value); err != nil || !m.live() || m.lease != lease {
				c.problem("key %.128q is attached to lease %x, which it does not have", key, lease)
			}
		})
	})
}
