package manage

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
)

// A replacement gives a keyspace the rows of a backup. The keyspace serves its old rows until the switch.
//
//	Begin:   One batch writes the backup's head under a new id, in the state rows.Incomplete. The caller restores the other rows there.
//	Check:   The new rows must agree with each other.
//	Switch:  One batch points the catalog at the new id, makes the new head active, and retires the old head.
//	End:     The rows that the catalog does not name are deleted: the old ones after a switch, and the new ones otherwise.
//
// If the node dies at any point, the catalog names a whole keyspace, and Manager.Tidy deletes the other rows. Whoever deletes the new
// rows first retires their head. That removes the replacement's token from it, so the switch can no longer happen.

// Replacement is one replacement. Its methods may be repeated after an error, and their errors are statuses. Only Renew may be
// called concurrently with the others.
type Replacement struct {
	s     *Manager
	name  string
	id    uint64
	rows  rows.Tables
	token uint64 // stands in the place of the sequencer in the new head

	recovery uint64 // the last recovery of lost quorums before the check
	previous *pb.KeyspaceInfo
}

// BeginReplacement begins to replace a keyspace with one that has this head. It ends an earlier replacement of the same keyspace.
func (r Restorer) BeginReplacement(ctx context.Context, name string, head []byte) (_ *Replacement, err error) {
	defer func() { err = adminStatus(ctx, err) }()
	s := r.Manager
	h, err := rows.DecodeHead(head, 0)
	if err != nil {
		return nil, err
	}
	old, err := s.cfg.Catalog.Locate(ctx, name)
	if err != nil {
		return nil, err
	}
	if old.Several {
		return nil, old.ErrInactive()
	}
	if err := s.deleteSpare(ctx, name, old.Id); err != nil {
		return nil, err
	}
	id, err := s.unusedId(ctx, name)
	if err != nil {
		return nil, err
	}
	p := &Replacement{s: s, name: name, id: id, rows: rows.New(s.cfg.Router, name, id), token: rand.Uint64() | 1}
	h.State, h.Sequencer = rows.Incomplete, p.token
	b := &rows.Batch{Rows: p.rows}
	b.Require(catalog.Key(name), old.Catalog.Version)
	b.Put(catalog.Key(name), catalog.Row{Id: old.Id, Damaged: old.Catalog.Damaged}.Encode())
	if err := b.Commit(ctx, &h); err != nil {
		return nil, err
	}
	return p, nil
}

// Prefix returns the prefix of the user keys to which the caller restores all rows of the keyspace but the head.
func (p *Replacement) Prefix() []byte { return p.rows.Prefix[1:] }

// Renew keeps Manager.Tidy away from the new rows. It has to succeed at least once a minute. It writes the catalog row and not the
// new head, because a write to a shard makes an ingestion into that shard start again.
func (p *Replacement) Renew(ctx context.Context) error {
	c, listed, err := p.s.cfg.Catalog.ReadRow(ctx, p.name)
	if err == nil && listed {
		b := &rows.Batch{Rows: p.rows}
		b.Require(catalog.Key(p.name), c.Version)
		b.Put(catalog.Key(p.name), c.Encode())
		_, err = b.Run(ctx)
	}
	return adminStatus(ctx, err)
}

// head reads the new head, and fails if the new rows no longer belong to this replacement.
func (p *Replacement) head(ctx context.Context) (rows.Head, error) {
	h, err := p.rows.ReadHead(ctx)
	if errors.Is(err, rows.ErrNoHead) || err == nil && (h.State != rows.Incomplete || h.Sequencer != p.token) {
		err = status.Errorf(codes.FailedPrecondition, "keyspace %s is not replaced, because its new rows were deleted: another restore or "+
			"a deletion of the keyspace has begun, or this restore has stalled for minutes. See `shardctl keyspace show %[1]s`", p.name)
	}
	return h, err
}

// Check fails with DataLoss if the new rows disagree with each other.
func (p *Replacement) Check(ctx context.Context) (err error) {
	defer func() { err = adminStatus(ctx, err) }()
	p.recovery, err = p.s.cfg.Catalog.LastRecovery(ctx)
	if err != nil {
		return err
	}
	report, err := p.s.check(ctx, p.rows)
	if err != nil {
		return err
	}
	h, err := p.head(ctx)
	if err != nil {
		return err
	}
	if report.ProblemCount > 0 {
		return status.Errorf(codes.DataLoss, "keyspace %s is not replaced, because its rows in the backup disagree (%d found):\n  %s\n"+
			"Restore another backup, or restore this one with --to-keyspace and repair it there.",
			p.name, report.ProblemCount, strings.Join(report.Problems, "\n  "))
	}
	if err := tail.Settle(ctx, p.rows, &h); err != nil {
		return err
	}
	return p.rows.SettleLargeChange(ctx, &h)
}

// Switch makes the keyspace serve the new rows, which must have passed Check. It describes the keyspace after and before that.
func (p *Replacement) Switch(ctx context.Context) (now, previous *pb.KeyspaceInfo, err error) {
	s := p.s
	k, err := s.cfg.Catalog.Locate(ctx, p.name)
	if err != nil {
		return nil, nil, adminStatus(ctx, err)
	}
	h := k.Head
	if k.Id != p.id || p.previous == nil { // otherwise an attempt with an unknown outcome has succeeded
		h, err = p.switchFrom(ctx, &k)
		if err != nil {
			return nil, nil, adminStatus(ctx, err)
		}
		s.cfg.Served.Deleted(p.name, k.Rows.Prefix)
	}
	if _, err := s.cfg.Served.Configure(ctx, p.name, &pb.KeyspaceLimits{}); err != nil {
		s.cfg.Logger.Info("the sequencer of a replaced keyspace has not started yet", "keyspace", p.name, "err", err)
	}
	info := catalog.NewInfo(p.name, p.rows, &h)
	return infoToProto(&info), p.previous, nil
}

// switchFrom returns the new head.
func (p *Replacement) switchFrom(ctx context.Context, old *catalog.Location) (rows.Head, error) {
	h, err := p.head(ctx)
	if err != nil {
		return h, err
	}
	if old.Id == p.id { // nothing but the new rows is left
		return h, catalog.ErrNotFound(p.name)
	}
	if err := p.s.advance(ctx, p.name, &h, old.Head.Revision); err != nil {
		return h, err
	}
	birth := p.rows.NewBatch(&h)
	birth.Put(p.rows.BirthKey(), nil)
	if err := birth.Commit(ctx, &h); err != nil {
		return h, err
	}

	b := p.rows.NewBatch(&h)
	h.State, h.Birth, h.Recovery, h.Sequencer = rows.Active, h.RowVersion, p.recovery, 0
	b.Require(catalog.Key(p.name), old.Catalog.Version)
	b.Put(catalog.Key(p.name), catalog.Row{Id: p.id}.Encode())
	if old.Head.State == rows.Active {
		// A busy sequencer would fail a condition on its head every time. It is enough that the old keyspace has not been activated
		// again, and has not reached the new origin.
		b.Require(old.Rows.BirthKey(), old.Head.Birth)
		b.Require(old.Rows.ChangeKey(rows.Position{Rev: h.Origin}), 0)
	} else {
		b.Require(old.Rows.HeadKey(), old.Head.RowVersion)
	}
	b.PutHead(old.Rows, &rows.Head{State: rows.Incomplete})
	if err := keepCompactionKey(ctx, b, old, &h); err != nil {
		return h, err
	}
	info := catalog.NewInfo(p.name, old.Rows, &old.Head)
	p.previous = infoToProto(&info)
	err = b.Commit(ctx, &h)
	return h, err
}

// End deletes the rows that the keyspace does not use. If it fails, Manager.Tidy does that later.
func (p *Replacement) End(ctx context.Context) error {
	c, listed, err := p.s.cfg.Catalog.ReadRow(ctx, p.name)
	if err == nil && listed && c.Id == p.id {
		return adminStatus(ctx, p.s.deleteSpare(ctx, p.name, p.id))
	}
	return adminStatus(ctx, p.s.deleteIfSpare(ctx, p.name, p.id))
}

// compactionKey is the key with which Kubernetes' API servers agree on who compacts. An API server that has seen the key assumes that
// it exists from then on, and panics otherwise (Compact in k8s.io/apiserver/pkg/storage/etcd3). It accepts any version of the key, and
// the value 0 means that nothing has been compacted.
const compactionKey = "compact_rev_key"

// keepCompactionKey adds compactionKey to the new rows of a switch if only the old rows have it, and counts it in h.
func keepCompactionKey(ctx context.Context, b *rows.Batch, old *catalog.Location, h *rows.Head) error {
	key := []byte(compactionKey)
	found, err := b.Rows.Get(ctx, rows.AtLeader, old.Rows.CurrentKey(key), b.Rows.CurrentKey(key))
	if err != nil || isLive(found[1].Value) {
		return err
	}
	exists := isLive(found[0].Value)
	if !exists && old.Head.LogEnd != 0 {
		// No condition can cover the log of a busy keyspace. So any keyspace of Kubernetes counts as having the key.
		exists, err = catalog.HasRows(ctx, rows.Tables{Router: b.Rows.Router, Prefix: old.Rows.CurrentKey([]byte(kubernetesPrefix))})
	}
	if !exists {
		b.Require(old.Rows.CurrentKey(key), found[0].Version) // an API server may create it at this moment
		return err
	}
	// Like an imported key, it needs no change row, because its revision is compacted.
	b.Apply(&rows.Change{Entry: rows.Entry{Key: key, Value: []byte("0"), Meta: rows.Meta{
		At: rows.Position{Rev: h.Origin}, Create: h.Origin, Version: 1, Size: 1, First: found[1].Version == 0,
	}}})
	h.Bytes += rows.StoredSize(key, 1)
	return nil
}

// isLive reports whether the value of a current row is that of a key that exists.
func isLive(current []byte) bool {
	m, _, err := rows.DecodeMeta(current)
	return err == nil && m.Live()
}
