package manage

import (
	"bytes"
	"context"
	"encoding/binary"
	"iter"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/defaults"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/users"
)

// An activation makes a keyspace serve requests whose rows were copied or may have lost writes.
//
//	Check:   The rows must agree with each other. Nothing is written before that, because a restore may still be running.
//	Claim:   One batch writes the catalog row and the head. If a repair follows, the head says rows.Damaged.
//	Index:   If the keyspace has a log, the shards get its writes.
//	Repair:  Only on request. Batches reduce each key to its newest complete version, and drop the history.
//	Birth:   The revision is raised, and the head becomes rows.Active.
//
// Every batch after the claim is conditional on the head. After a failure the keyspace is still inactive, and the next activation
// begins again.

// Activate checks a keyspace and makes it serve requests after a restore or a quorum recovery. It does nothing to an active
// keyspace.
func (s *Manager) Activate(ctx context.Context, name string) error {
	_, err := s.checkAndActivate(ctx, name, false)
	return err
}

// checkAndActivate is Activate with the option to repair. Its result does not describe the keyspace.
func (s *Manager) checkAndActivate(ctx context.Context, name string, repair bool) (*pb.ActivateKeyspaceResponse, error) {
	k, err := s.cfg.Catalog.Locate(ctx, name)
	if err != nil || k.Head.State == rows.Active && !repair && !k.Catalog.Damaged {
		return &pb.ActivateKeyspaceResponse{}, err
	}
	if err := mayActivate(&k, repair); err != nil {
		return nil, err
	}
	report, err := s.check(ctx, k.Rows)
	if err != nil {
		return nil, err
	}
	resp, broken := &pb.ActivateKeyspaceResponse{Check: report}, report.ProblemCount > 0
	switch {
	case broken && !repair:
		return nil, status.Errorf(codes.DataLoss, "keyspace %[1]s is not activated, because its rows disagree (%[2]d found):\n  %[3]s\n"+
			"If a restore is still running, wait for its end. Otherwise restore the keyspace from a backup, or keep what is left with "+
			"`shardctl keyspace activate %[1]s --repair`.", name, report.ProblemCount, strings.Join(report.Problems, "\n  "))
	case !broken && k.Head.State == rows.Active:
		s.cfg.Catalog.NoteDamage(ctx, k.Catalog, false)
		return resp, nil
	}
	h, err := claim(ctx, &k, broken)
	if err == nil {
		err = tail.Settle(ctx, k.Rows, &h)
	}
	if err == nil && broken {
		s.cfg.Logger.Warn("repairing a keyspace", "keyspace", name, "problems", report.ProblemCount)
		h, err = repairRows(ctx, k.Rows, h)
	}
	if err == nil && k.Head.Revision == 0 && h.Users.Version == 0 {
		s.cfg.Logger.Warn("a repaired keyspace had lost its head, and has no users: if it had any, add them and enable authentication again",
			"keyspace", name)
		resp.Notes = []string{withoutAuthentication(name, "its head was lost, and nothing shows whether it had users")}
	}
	if err == nil {
		err = s.activate(ctx, name, k.Rows, h)
	}
	resp.Activated = err == nil
	return resp, err
}

// mayActivate is the part of the step Check that needs only the head.
func mayActivate(k *catalog.Location, repair bool) error {
	switch state := k.Head.State; {
	case state == rows.Loading, state == rows.Creating, state == rows.Incomplete && !repair, k.Several, k.Empty:
		return k.ErrInactive()
	}
	return nil
}

// claim enters a keyspace in the catalog, and writes a head that is not active. It returns that head.
func claim(ctx context.Context, k *catalog.Location, repair bool) (rows.Head, error) {
	h, b := k.Head, &rows.Batch{Rows: k.Rows}
	if h.State != rows.Active { // a busy sequencer would fail the condition every time, and a repair takes the revision from the rows
		b.Require(k.Rows.HeadKey(), h.RowVersion)
	}
	b.Require(catalog.Key(k.Name), k.Catalog.Version)
	b.Put(catalog.Key(k.Name), catalog.Row{Id: k.Id}.Encode())
	if h.Revision == 0 { // the head is lost
		h.Quota, h.HistoryAge = defaults.KeyspaceQuota, defaults.KeyspaceHistoryAge
	}
	if repair {
		h.State = rows.Damaged
	}
	err := b.Commit(ctx, &h)
	return h, err
}

// activate raises the revision of a keyspace and makes it active. Clients may have seen later revisions than the rows have, so
// the keyspace continues above them.
func (s *Manager) activate(ctx context.Context, name string, r rows.Tables, h rows.Head) error {
	if err := r.SettleLargeChange(ctx, &h); err != nil {
		return err
	}
	if err := s.advance(ctx, name, &h, 0); err != nil {
		return err
	}
	return s.giveBirth(ctx, name, r, h)
}

// lostLeaseTTL is the TTL in seconds of a lease that a repair finds on a key but not in a lease row. Either its grant or the
// deletion of its keys was lost. A holder that is alive can renew it, and otherwise the keys go away.
const lostLeaseTTL = 60

// repairer rewrites the rows of a keyspace that nobody else writes.
type repairer struct {
	rows  rows.Tables
	head  rows.Head
	batch *rows.Batch
	large map[rows.Position]uint32 // the sizes of the values that are kept and have several chunks: one entry for a MiB or more
}

// repairRows keeps the newest complete version of each key, and derives all other rows from those. It returns the head that
// describes the result, which is not stored yet.
func repairRows(ctx context.Context, r rows.Tables, h rows.Head) (rows.Head, error) {
	if err := r.SettleLargeChange(ctx, &h); err != nil && !rows.IsDamage(err) {
		return h, err
	}
	if h.Large.Decided {
		h.Revision++
	}
	h.Large, h.Bytes, h.Pruned, h.Purged = rows.LargeChange{}, 0, rows.Position{}, rows.Position{}
	p := &repairer{rows: r, head: h, batch: r.NewBatch(&h), large: map[rows.Position]uint32{}}
	for _, step := range []func(context.Context) error{
		p.repairUsers, p.dropDerivedRows, p.repairKeys, p.dropChunks, p.dropBadLeases, p.addLostLeases,
	} {
		if err := step(ctx); err != nil {
			return h, err
		}
		if err := p.flush(ctx); err != nil {
			return h, err
		}
	}
	return p.head, nil
}

// flush writes the batch. It also writes the head, so that of two repairs at once only one goes on.
func (p *repairer) flush(ctx context.Context) error {
	err := p.batch.Commit(ctx, &p.head)
	p.batch = p.rows.NewBatch(&p.head)
	return err
}

func (p *repairer) flushIfFull(ctx context.Context) error {
	if len(p.batch.Steps) < rows.FullBatchBytes {
		return nil
	}
	return p.flush(ctx)
}

// each calls visit for the rows of a table.
func (p *repairer) each(ctx context.Context, table byte, visit func(row wire.Row) error) error {
	for row, err := range p.rows.Scan(ctx, p.rows.Table(table), 0) {
		if err == nil {
			err = visit(row)
		}
		if err == nil {
			err = p.flushIfFull(ctx)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// repairUsers makes the head and the row of the users agree. It keeps a readable row unless the head knows a later version, which
// may have had fewer permissions. Otherwise all users are lost, authentication stays enabled, and only an admin can add new ones.
// If both rows are gone, nothing shows that the keyspace had users, and it goes on without authentication.
func (p *repairer) repairUsers(ctx context.Context) error {
	found, err := p.rows.Get(ctx, rows.AtLeader, p.rows.UsersKey())
	if err != nil || found[0].Version == 0 && p.head.Users.Version == 0 {
		return err
	}
	t, err := users.Decode(found[0].Value)
	if err != nil || t.Summary().Version < p.head.Users.Version {
		headIsLost := p.head.Users.Version == 0
		t, err = users.First(&pb.KeyspaceUsers{Enabled: p.head.Users.Enabled || headIsLost})
		if err != nil {
			return err
		}
		p.batch.Put(p.rows.UsersKey(), t.Row())
	}
	p.head.Users = t.Summary()
	return nil
}

// dropDerivedRows deletes the history and the attachments.
func (p *repairer) dropDerivedRows(ctx context.Context) error {
	drop := func(row wire.Row) error {
		p.batch.Delete(row.Key)
		return nil
	}
	if err := p.each(ctx, rows.TableAttachments, drop); err != nil {
		return err
	}
	return p.each(ctx, rows.TableChanges, func(row wire.Row) error {
		if c, err := rows.DecodeChange(row.Value); err == nil {
			p.head.Revision = max(p.head.Revision, c.At.Rev)
		}
		return drop(row)
	})
}

func (p *repairer) repairKeys(ctx context.Context) error {
	var key []byte
	var best, current rows.Meta // the newest complete version of key, and its current row
	var hasCurrent bool
	endKey := func() {
		deleted := !best.Live() || !current.Live() && current.At.Compare(best.At) > 0
		if deleted && best != (rows.Meta{}) {
			p.batch.Delete(p.rows.VersionKey(key, best.At))
		}
		if deleted && hasCurrent {
			p.batch.Delete(p.rows.CurrentKey(key))
		}
		if !deleted {
			p.keep(key, best, current)
		}
		best, current, hasCurrent = rows.Meta{}, rows.Meta{}, false
	}
	for row, err := range keyRows(p.rows, func(span wire.Span) iter.Seq2[wire.Row, error] { return p.rows.Scan(ctx, span, 0) }) {
		if err != nil {
			return err
		}
		if !row.valid && !row.current {
			p.batch.Delete(row.Key)
		} else if !bytes.Equal(row.key, key) {
			endKey()
			key = row.key
		}
		if row.valid {
			p.head.Revision = max(p.head.Revision, row.meta.At.Rev)
		}
		if row.current {
			if hasCurrent = true; row.valid {
				current = row.meta
			}
		} else if row.valid {
			if best, err = p.better(ctx, key, best, row.meta); err != nil {
				return err
			}
		}
		if err := p.flushIfFull(ctx); err != nil {
			return err
		}
	}
	endKey()
	return nil
}

// better returns the newer of two versions of a key if all its chunks exist, and otherwise the older, which may be zero. It
// deletes the other one.
func (p *repairer) better(ctx context.Context, key []byte, older, newer rows.Meta) (rows.Meta, error) {
	for n := 1; n < rows.Chunks(newer.Size); n++ {
		found, err := p.rows.Get(ctx, rows.AtLeader, p.rows.ChunkKey(newer.At, n))
		if err != nil {
			return older, err
		}
		if len(found[0].Value) != rows.ChunkSize(newer.Size, n) {
			p.batch.Delete(p.rows.VersionKey(key, newer.At))
			return older, nil
		}
	}
	if older != (rows.Meta{}) {
		p.batch.Delete(p.rows.VersionKey(key, older.At))
	}
	return newer, nil
}

// keep makes a version the current one of its key.
func (p *repairer) keep(key []byte, m, current rows.Meta) {
	p.head.Bytes += rows.StoredSize(key, m.Size)
	if m != current {
		p.batch.PutCurrent(&rows.Entry{Key: key, Meta: m})
	}
	if m.Lease != 0 {
		p.batch.Put(p.rows.AttachmentKey(m.Lease, key), nil)
	}
	if rows.Chunks(m.Size) > 1 {
		p.large[m.At] = m.Size
	}
}

// dropChunks deletes the chunks that belong to no version.
func (p *repairer) dropChunks(ctx context.Context) error {
	return p.each(ctx, rows.TableChunks, func(row wire.Row) error {
		if s := p.rows.Suffix(row.Key); len(s) == rows.PositionSize+1 {
			at := rows.Position{Rev: int64(binary.BigEndian.Uint64(s)), Step: binary.BigEndian.Uint32(s[8:])}
			if n := int(s[rows.PositionSize]); n > 0 && n < rows.Chunks(p.large[at]) {
				return nil
			}
		}
		p.batch.Delete(row.Key)
		return nil
	})
}

func (p *repairer) dropBadLeases(ctx context.Context) error {
	return p.each(ctx, rows.TableLeases, func(row wire.Row) error {
		if !validLease(p.rows.Suffix(row.Key), row.Value) {
			p.batch.Delete(row.Key)
		}
		return nil
	})
}

func (p *repairer) addLostLeases(ctx context.Context) error {
	var last int64
	return p.each(ctx, rows.TableAttachments, func(row wire.Row) error {
		id := int64(binary.BigEndian.Uint64(p.rows.Suffix(row.Key))) // repairKeys has written all attachments
		if id == last {
			return nil
		}
		last = id
		found, err := p.rows.Get(ctx, rows.AtLeader, p.rows.LeaseKey(id))
		if err == nil && found[0].Version == 0 {
			p.batch.Put(p.rows.LeaseKey(id), rows.LeaseRow{TTL: lostLeaseTTL, Ends: rows.After(p.head.LeaseClock, lostLeaseTTL)}.Encode())
		}
		return err
	})
}
