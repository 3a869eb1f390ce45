package manage

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// The rows of one id are deleted in these steps:
//
//	Retire:  The head is replaced with one in the state rows.Incomplete. That stops the sequencer, and no reader can take the
//	         remaining rows for a keyspace with fewer keys. On a full disk, the head is deleted instead.
//	Empty:   Any indexer of the log is fenced out. Then all rows before the head are deleted.
//	Forget:  The catalog row is deleted if it names the id, and then the head.
//
// So the catalog row or the head outlasts all other rows, and an interrupted deletion is found again.

// Delete deletes a keyspace in any state with all its rows, and no other keys. It works on a full disk. If it fails, another call
// completes the deletion.
func (s *Manager) Delete(ctx context.Context, name string) error {
	c, listed, err := s.cfg.Catalog.ReadRow(ctx, name)
	if err != nil {
		return err
	}
	ids, err := s.cfg.Catalog.IdsOf(ctx, name)
	if err != nil {
		return err
	}
	if listed && !slices.Contains(ids, c.Id) {
		ids = append(ids, c.Id)
	}
	if len(ids) == 0 {
		return catalog.ErrNotFound(name)
	}
	for _, id := range ids {
		r := rows.New(s.cfg.Router, name, id)
		h, err := r.ReadHead(ctx)
		if err == nil {
			err = s.noteLastRevision(ctx, name, h.Revision)
		}
		// A head that is missing or unreadable has no revision, and a full disk must not prevent a deletion.
		if _, transient := errors.AsType[*router.Error](err); transient && !errors.Is(err, router.ErrDiskFull) {
			return err
		}
		if err := retire(ctx, func() *rows.Batch { return &rows.Batch{Rows: r} }); err != nil {
			return err
		}
		s.cfg.Served.Deleted(name, r.Prefix)
	}
	for _, id := range ids {
		if err := s.deleteRetired(ctx, name, id); err != nil {
			return err
		}
	}
	return nil
}

// retire is the first step of a deletion. begin returns a new batch with the conditions of the step.
func retire(ctx context.Context, begin func() *rows.Batch) error {
	err := begin().Commit(ctx, &rows.Head{State: rows.Incomplete})
	if errors.Is(err, router.ErrDiskFull) {
		b := begin()
		b.Delete(b.Rows.HeadKey())
		_, err = b.Run(ctx)
	}
	return err
}

// deleteRetired takes the other steps of a deletion.
func (s *Manager) deleteRetired(ctx context.Context, name string, id uint64) error {
	r := rows.New(s.cfg.Router, name, id)
	if err := tail.Revoke(ctx, r); err != nil {
		return err
	}
	if _, err := s.cfg.Router.DeleteRange(ctx, r.Prefix, r.HeadKey()); err != nil {
		return err
	}
	c, listed, err := s.cfg.Catalog.ReadRow(ctx, name)
	if err != nil {
		return err
	}
	if listed && c.Id == id {
		b := &rows.Batch{Rows: r}
		b.Require(catalog.Key(name), c.Version)
		b.Delete(catalog.Key(name))
		if _, err := b.Run(ctx); err != nil {
			return err
		}
	}
	_, err = s.cfg.Router.DeleteRange(ctx, r.HeadKey(), base.PrefixEnd(r.Prefix))
	return err
}

// deleteIfSpare deletes the rows of an id if they are spare: the catalog does not name the id, and its head is retired or absent.
// The rows that a replacement stages are spare until it switches to them, and the replaced rows from then on.
func (s *Manager) deleteIfSpare(ctx context.Context, name string, id uint64) error {
	r := rows.New(s.cfg.Router, name, id)
	// The head is read first. Whoever enters the id in the catalog later writes the head too, and so fails the condition below.
	h, err := r.ReadHead(ctx)
	switch {
	case errors.Is(err, rows.ErrNoHead):
	case rows.IsDamage(err), err == nil && h.State != rows.Incomplete:
		return nil
	case err != nil:
		return err
	}
	if c, listed, err := s.cfg.Catalog.ReadRow(ctx, name); err != nil || listed && c.Id == id {
		return err
	}
	err = retire(ctx, func() *rows.Batch {
		b := &rows.Batch{Rows: r}
		b.Require(r.HeadKey(), h.RowVersion)
		return b
	})
	if err != nil {
		return err
	}
	return s.deleteRetired(ctx, name, id)
}

// deleteSpare deletes all spare rows beside the keyspace that has the id live.
func (s *Manager) deleteSpare(ctx context.Context, name string, live uint64) error {
	ids, err := s.cfg.Catalog.IdsOf(ctx, name)
	for _, id := range ids {
		if id != live && err == nil {
			err = s.deleteIfSpare(ctx, name, id)
		}
	}
	return err
}

const (
	// tidyInterval is the time between two searches for spare rows. It is many times the interval of Replacement.Renew.
	tidyInterval = 2 * time.Minute
	tidyTimeout  = time.Minute
)

// Tidy deletes the spare rows that a replacement has left behind because its node died, until ctx ends. Only the node that leads the
// shard of the catalog does so, and only while hasRows says that there may be keyspaces.
//
// A running replacement rewrites the catalog row of its keyspace regularly. So Tidy deletes spare rows if that row has had the same
// version in two searches. It compares no clocks. If it is wrong, the replacement fails and the keyspace stays as it is.
func (s *Manager) Tidy(ctx context.Context, hasRows func() bool) {
	var before map[catalog.Row]bool
	for ctxutil.Sleep(ctx, tidyInterval) {
		if !s.cfg.Served.LeadsCatalog() || !hasRows() {
			before = nil
			continue
		}
		before = s.tidyOnce(ctx, before)
	}
}

// tidyOnce takes the catalog rows that had other rows beside their keyspace in the last search, and returns those of this one.
func (s *Manager) tidyOnce(ctx context.Context, before map[catalog.Row]bool) map[catalog.Row]bool {
	ctx, cancel := context.WithTimeout(ctx, tidyTimeout)
	defer cancel()
	listed, err := s.cfg.Catalog.Read(ctx)
	now := map[catalog.Row]bool{}
	for _, c := range listed {
		ids, findErr := s.cfg.Catalog.IdsOf(ctx, c.Name)
		err = errors.Join(err, findErr)
		// If the keyspace itself has no rows, the others may be a restore of it that is not complete yet.
		if len(ids) < 2 || !slices.Contains(ids, c.Id) {
			continue
		}
		now[c] = true
		if before[c] {
			err = errors.Join(err, s.deleteSpare(ctx, c.Name, c.Id))
		}
	}
	if err != nil {
		s.cfg.Logger.Debug("cannot delete the spare rows of keyspaces; will retry", "err", err)
	}
	return now
}
