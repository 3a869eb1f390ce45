package manage

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// A check reads a snapshot of the rows, so writes and the purge can go on. It scans each table once. Versions and current rows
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
	k, err := s.cfg.Catalog.Locate(ctx, name)
	if err != nil {
		return nil, err
	}
	if k.Head.State == rows.Loading || k.Head.State == rows.Creating || k.Several {
		return nil, k.ErrInactive()
	}
	report, err := s.check(ctx, k.Rows)
	if err == nil && k.Head.State == rows.Active {
		s.cfg.Catalog.NoteDamage(ctx, k.Catalog, report.ProblemCount > 0)
	}
	return report, err
}

func (s *Manager) check(ctx context.Context, r rows.Tables) (*pb.KeyspaceCheck, error) {
	c := &checker{report: &pb.KeyspaceCheck{}, reported: map[string]int{}}
	return c.report, s.inSnapshot(ctx, r, func(snap *readSnapshot) error {
		c.rows = r.From(snap)
		for _, step := range []func(context.Context) error{
			c.readHead, c.readLog, c.checkKeys, c.flush, c.checkChanges, c.checkChunks, c.checkLeases, c.checkAttachments, c.checkUsers, c.flush,
		} {
			if err := step(ctx); err != nil {
				return err
			}
		}
		if c.hasHead && c.report.Bytes != c.head.Bytes {
			c.problem("the head counts %d bytes, but the versions have %d", c.head.Bytes, c.report.Bytes)
		}
		return nil
	})
}

// checker is the state of one check.
type checker struct {
	rows rows.Tables // in the snapshot, and with the writes of the log once that is read

	head    rows.Head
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
	found, err := c.rows.Get(ctx, rows.AtLeader, keys...)
	if err != nil {
		return err
	}
	for i, row := range found {
		c.lookUps[i].verify(row)
	}
	c.lookUps, c.pendingBytes = nil, 0
	return nil
}

// each calls visit for the rows of a table.
func (c *checker) each(ctx context.Context, table byte, visit func(suffix, value []byte)) error {
	for row, err := range c.rows.Scan(ctx, c.rows.Table(table), 0) {
		if err != nil {
			return err
		}
		visit(c.rows.Suffix(row.Key), row.Value)
		if err := c.flushIfFull(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (c *checker) readHead(ctx context.Context) error {
	found, err := c.rows.Get(ctx, rows.AtLeader, c.rows.HeadKey())
	if err != nil {
		return err
	}
	switch c.head, err = rows.DecodeHead(found[0].Value, found[0].Version); {
	case found[0].Version == 0:
		c.problem("the head row is missing")
	case rows.IsDamage(err):
		c.problem("the head row cannot be decoded")
	case err != nil:
		return err
	default:
		c.hasHead, c.report.Revision, c.newest = true, c.head.Revision, c.head.Revision
		if c.head.Large.Decided {
			c.newest++
		}
		if c.head.State == rows.Damaged {
			c.problem("a repair has begun but not ended")
		}
	}
	return nil
}

func (c *checker) readLog(ctx context.Context) error {
	if !c.hasHead {
		return nil
	}
	t, err := tail.Load(ctx, c.rows, &c.head)
	if rows.IsDamage(err) {
		c.problem("a part of the log of the latest writes is missing or cannot be decoded")
		return nil
	}
	c.rows = c.rows.From(t.Over(c.rows))
	return err
}

// keyRow is a version row or a current row.
type keyRow struct {
	wire.Row
	current bool
	key     []byte // of etcd
	meta    rows.Meta
	chunk   []byte // the first chunk of a version's value
	valid   bool   // the row could be decoded
}

// keyRows merges the version rows and the current rows. It yields the versions of each key from the oldest on, and then its
// current row.
func keyRows(r rows.Tables, scan func(wire.Span) iter.Seq2[wire.Row, error]) iter.Seq2[keyRow, error] {
	return func(yield func(keyRow, error) bool) {
		nextCurrent, stop := iter.Pull2(scan(r.Table(rows.TableCurrent)))
		defer stop()
		current, currentErr, more := nextCurrent()
		// yieldCurrent yields the current rows before a key, or all if the key is nil.
		yieldCurrent := func(before []byte) bool {
			for ; more; current, currentErr, more = nextCurrent() {
				if currentErr != nil {
					yield(keyRow{}, currentErr)
					return false
				}
				key := r.Suffix(current.Key)
				if before != nil && bytes.Compare(key, before) >= 0 {
					break
				}
				m, rest, err := rows.DecodeMeta(current.Value)
				if !yield(keyRow{Row: current, current: true, key: key, meta: m, valid: err == nil && len(rest) == 0}, nil) {
					return false
				}
			}
			return true
		}
		for row, err := range scan(r.Table(rows.TableVersions)) {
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

func decodeVersion(r rows.Tables, row wire.Row) keyRow {
	escaped := r.Suffix(row.Key)
	escaped = escaped[:max(len(escaped)-rows.PositionSize-2, 0)]
	v := keyRow{Row: row, key: bytes.ReplaceAll(escaped, []byte{0, 0xff}, []byte{0})}
	var err error
	v.meta, v.chunk, err = rows.DecodeMeta(row.Value)
	v.valid = err == nil && len(v.key) > 0 && bytes.Equal(row.Key, r.VersionKey(v.key, v.meta.At)) &&
		len(v.chunk) == rows.ChunkSize(v.meta.Size, 0)
	return v
}

// checkKeys compares each key's versions with its current row, and looks up the rows that they refer to.
func (c *checker) checkKeys(ctx context.Context) error {
	var key []byte
	var last rows.Meta // the newest version of key so far; zero if there is none, or once the current row has passed
	endKey := func() {
		if last != (rows.Meta{}) && !c.unsettled(last) {
			c.problem("key %.128q has a version at revision %d, but no current row", key, last.At.Rev)
		}
		last = rows.Meta{}
	}
	for row, err := range keyRows(c.rows, func(span wire.Span) iter.Seq2[wire.Row, error] { return c.rows.Scan(ctx, span, 0) }) {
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
			last = rows.Meta{}
		} else {
			c.checkVersion(key, row.meta, last.At)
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
func (c *checker) unsettled(m rows.Meta) bool { return c.head.Large.Decided && m.At.Rev == c.newest }

// checkVersion checks one version. before is the position of the key's previous version row.
func (c *checker) checkVersion(key []byte, m rows.Meta, before rows.Position) {
	c.report.Versions++
	c.report.Bytes += rows.StoredSize(key, m.Size)
	for n := 1; n < rows.Chunks(m.Size); n++ {
		c.later(c.rows.ChunkKey(m.At, n), rows.ChunkSize(m.Size, n), func(row wire.Row) {
			if row.Version != 0 {
				c.chunksFound++
			}
			if len(row.Value) != rows.ChunkSize(m.Size, n) {
				c.problem("a part of the value of key %.128q at revision %d is missing", key, m.At.Rev)
			}
		})
	}
	if !c.hasHead || m.At.Compare(c.head.Purged) < 0 {
		return
	}
	if m.At.Rev > c.newest {
		c.problem("key %.128q has a version at revision %d, ahead of the head at revision %d", key, m.At.Rev, c.head.Revision)
		return
	}
	c.later(c.rows.ChangeKey(m.At), 0, func(row wire.Row) {
		if row.Version == 0 {
			if m.At.Rev > c.head.Origin { // an import has no history
				c.problem("the change of key %.128q at revision %d is missing", key, m.At.Rev)
			}
			return
		}
		ch, err := rows.DecodeChange(row.Value)
		if err != nil || ch.At != m.At {
			return // checkChanges reports it
		}
		c.changesFound++
		switch unpruned := m.At.Compare(c.head.Pruned) >= 0 || ch.PrevAt.Rev == m.At.Rev; {
		case ch.Meta != m || !bytes.Equal(ch.Key, key):
			c.problem("the version and the change of key %.128q at revision %d differ", key, m.At.Rev)
		case unpruned && ch.PrevAt.Rev != 0 && ch.PrevAt != before && !(c.unsettled(m) && ch.PrevAt.Rev == m.At.Rev):
			c.problem("the version of key %.128q at revision %d is missing", key, ch.PrevAt.Rev)
		}
	})
}

// checkCurrent checks the current row of a key. newest is the key's newest version, or zero.
func (c *checker) checkCurrent(key []byte, m, newest rows.Meta) {
	switch order := m.At.Compare(newest.At); {
	case order > 0:
		c.problem("the version of key %.128q at revision %d is missing", key, m.At.Rev)
	case order < 0 && !c.unsettled(newest):
		c.problem("the current row of key %.128q is at revision %d, behind its version at revision %d", key, m.At.Rev, newest.At.Rev)
	case order == 0 && m != newest:
		c.problem("the current row and the version of key %.128q at revision %d differ", key, m.At.Rev)
	}
	if !m.Live() {
		return
	}
	c.report.Keys++
	// A large change deletes a lease before its keys, and writes attachments twice.
	if m.Lease == 0 || c.head.Large.Decided {
		return
	}
	c.later(c.rows.LeaseKey(m.Lease), 0, func(row wire.Row) {
		if row.Version == 0 {
			c.problem("lease %x of key %.128q is missing", m.Lease, key)
		}
	})
	c.later(c.rows.AttachmentKey(m.Lease, key), 0, func(row wire.Row) {
		if row.Version == 0 {
			c.problem("key %.128q is not attached to its lease %x", key, m.Lease)
		}
	})
}

// checkChanges checks that the history has no gap from the purge or the activation up to the head.
func (c *checker) checkChanges(ctx context.Context) error {
	if !c.hasHead {
		return nil
	}
	h := &c.head
	want := rows.Position{Rev: h.Origin + 1}
	if h.Purged.Compare(want) > 0 {
		want = h.Purged
	}
	reach := func(at rows.Position) {
		if at.Rev > want.Rev && want.Step > 0 { // the revision may have ended there
			want = rows.Position{Rev: want.Rev + 1}
		}
		if at != want {
			c.problem("the history has a gap from revision %d to revision %d", want.Rev, at.Rev-rows.Flag(at.Step == 0))
		}
		want = at.Next()
	}
	var applied int64
	err := c.each(ctx, rows.TableChanges, func(suffix, value []byte) {
		ch, err := rows.DecodeChange(value)
		switch {
		case err != nil || !bytes.Equal(suffix, rows.AppendPosition(nil, ch.At)):
			c.problem("change row %.32x cannot be decoded", suffix)
		case h.Large.Staging && ch.At.Rev == h.Revision+1:
		case ch.At.Rev > c.newest:
			c.problem("key %.128q has a change at revision %d, ahead of the head at revision %d", ch.Key, ch.At.Rev, h.Revision)
		case ch.At.Compare(h.Purged) < 0:
			c.problem("key %.128q has a change at revision %d, which the head says was purged", ch.Key, ch.At.Rev)
		default:
			if c.unsettled(ch.Meta) && !ch.Live() && ch.At.Step >= h.Large.Next {
				c.report.Bytes += rows.StoredSize(ch.Key, 0) // the head counts the deletion already
			} else {
				applied++
			}
			if ch.At.Rev > h.Origin {
				reach(ch.At)
			}
		}
	})
	if want.Rev <= c.newest {
		reach(rows.Position{Rev: c.newest + 1})
	}
	if applied > c.changesFound {
		c.problem("the versions of %d of the %d changes are missing", applied-c.changesFound, applied)
	}
	return err
}

func (c *checker) checkChunks(ctx context.Context) error {
	var count int64
	err := c.each(ctx, rows.TableChunks, func(_, _ []byte) { count++ })
	if count > c.chunksFound {
		c.problem("%d of the %d parts of large values belong to no version", count-c.chunksFound, count)
	}
	return err
}

func validLease(suffix, value []byte) bool {
	l, err := rows.DecodeLease(value)
	return err == nil && len(suffix) == 8 && l.TTL > 0
}

func (c *checker) checkLeases(ctx context.Context) error {
	return c.each(ctx, rows.TableLeases, func(suffix, value []byte) {
		if c.report.Leases++; !validLease(suffix, value) {
			c.problem("lease row %.32x cannot be decoded", suffix)
		}
	})
}

func (c *checker) checkAttachments(ctx context.Context) error {
	if c.head.Large.Decided {
		return nil
	}
	return c.each(ctx, rows.TableAttachments, func(suffix, _ []byte) {
		if len(suffix) <= 8 {
			c.problem("attachment row %x cannot be decoded", suffix)
			return
		}
		lease, key := int64(binary.BigEndian.Uint64(suffix)), suffix[8:]
		c.later(c.rows.CurrentKey(key), 0, func(row wire.Row) {
			if m, _, err := rows.DecodeMeta(row.Value); err != nil || !m.Live() || m.Lease != lease {
				c.problem("key %.128q is attached to lease %x, which it does not have", key, lease)
			}
		})
	})
}

func (c *checker) checkUsers(context.Context) error {
	c.later(c.rows.UsersKey(), 0, func(row wire.Row) {
		switch t, err := users.Decode(row.Value); {
		case row.Version == 0 && c.head.Users.Version == 0:
		case row.Version == 0:
			c.problem("the row of the users is missing")
		case err != nil:
			c.problem("the row of the users cannot be decoded")
		case c.hasHead && t.Summary() != c.head.Users:
			c.problem("the row of the users has version %d, but the head describes version %d", t.Summary().Version, c.head.Users.Version)
		}
	})
	return nil
}
