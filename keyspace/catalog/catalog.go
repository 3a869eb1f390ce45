// Package catalog finds a keyspace by its name, and tells its state. That includes keyspaces that were restored without their catalog
// row, and those that a recovery of lost quorums has made inactive. It writes nothing but the note that a keyspace is damaged.
package catalog

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// The catalog has one row for each keyspace, which holds the id in the keyspace's prefix. Everything else is in the head, so a
// copy of the rows below base.KeyspacePrefix is a complete keyspace. Each creation draws a new id. A deletion that is slow can
// therefore never delete the rows of a later keyspace with the same name.

// Config holds the dependencies of a Catalog. All fields are required.
type Config struct {
	Router     *router.Router
	Recoveries Recoveries
	// Go runs background work, with a context that ends when the node stops. It returns false and does nothing after that.
	Go     func(func(context.Context)) bool
	Clock  clock.Clock
	Logger *slog.Logger
}

// Catalog finds keyspaces, and tells their states. It is safe for concurrent use.
type Catalog struct {
	cfg      Config
	recovery atomic.Pointer[cachedRecovery]
}

// New returns a Catalog. It sends no request yet.
func New(cfg Config) *Catalog { return &Catalog{cfg: cfg} }

// Key returns the routing key of a keyspace's row in the catalog.
func Key(name string) []byte { return base.UserKey(base.KeyspaceCatalogKey(name)) }

// Row is the row of one keyspace.
type Row struct {
	Name    string
	Id      uint64
	Damaged bool   // a check or a request has found damage in the active keyspace
	Version uint64 // 0 if the row is absent
}

const damagedSuffix = " damaged"

func (c Row) Encode() []byte {
	b := strconv.AppendUint(nil, c.Id, 16)
	if c.Damaged {
		b = append(b, damagedSuffix...)
	}
	return b
}

func decodeCatalogRow(row wire.Row) (c Row, ok bool) {
	text, damaged := strings.CutSuffix(string(row.Value), damagedSuffix)
	id, err := strconv.ParseUint(text, 16, 32)
	c = Row{Name: string(row.Key[len(Key("")):]), Id: id, Damaged: damaged, Version: row.Version}
	return c, err == nil && base.CheckKeyspaceName(c.Name) == nil
}

// Read returns the keyspaces in the order of their names. It skips rows that it has not written.
func (s *Catalog) Read(ctx context.Context) (catalog []Row, err error) {
	for row, err := range (rows.Tables{Router: s.cfg.Router}).Scan(ctx, rows.PrefixSpan(base.KeyspaceCatalogKey("")), 0) {
		if err != nil {
			return nil, err
		}
		if c, ok := decodeCatalogRow(row); ok {
			catalog = append(catalog, c)
		}
	}
	return catalog, nil
}

// ReadRow reads the row of a name. ok is false if the row is absent or cannot be decoded.
func (s *Catalog) ReadRow(ctx context.Context, name string) (c Row, ok bool, err error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return c, false, status.Error(codes.InvalidArgument, err.Error())
	}
	found, err := rows.Tables{Router: s.cfg.Router}.Get(ctx, rows.AtLeader, Key(name))
	if err == nil && found[0].Version != 0 {
		c, ok = decodeCatalogRow(found[0])
	}
	return c, ok, err
}

// NoteDamage records in a catalog row whether its keyspace is damaged, unless the row has changed since it was read.
func (s *Catalog) NoteDamage(ctx context.Context, c Row, damaged bool) {
	if c.Damaged == damaged {
		return
	}
	c.Damaged = damaged
	b := &rows.Batch{Rows: rows.New(s.cfg.Router, c.Name, c.Id)}
	b.Require(Key(c.Name), c.Version)
	b.Put(Key(c.Name), c.Encode())
	if _, err := b.Run(ctx); err != nil && !errors.Is(err, rows.ErrRowExists) {
		s.cfg.Logger.Warn("cannot record whether a keyspace is damaged", "keyspace", c.Name, "damaged", damaged, "err", err)
	}
}

// Location is a keyspace in any state. Rows that were copied into the cluster may lack their catalog row.
type Location struct {
	Name    string
	Id      uint64
	Rows    rows.Tables
	Head    rows.Head // only the state is set if the head is missing or cannot be decoded
	Catalog Row
	Empty   bool // it has a catalog row and nothing else
	Several bool // rows of several keyspaces lie below the prefix of the name, and the catalog names none of them
}

// Locate finds a keyspace by its catalog row, or else by its rows.
func (s *Catalog) Locate(ctx context.Context, name string) (k Location, err error) {
	c, listed, err := s.ReadRow(ctx, name)
	if err != nil {
		return k, err
	}
	read := func(id uint64) error {
		k = Location{Name: name, Id: id, Rows: rows.New(s.cfg.Router, name, id), Catalog: c}
		h, err := s.ReadHead(ctx, k.Rows)
		if k.Head = h; rows.IsDamage(err) {
			k.Head, err = rows.Head{State: rows.Damaged, RowVersion: h.RowVersion}, nil
		}
		return err
	}
	if listed {
		err := read(c.Id)
		headless := errors.Is(err, rows.ErrNoHead)
		if !headless && (err != nil || k.Head.State != rows.Incomplete) {
			return k, err
		}
		if now, _, err := s.ReadRow(ctx, name); err != nil {
			return k, err
		} else if now.Version != c.Version { // a deletion or a replacement has come between the two reads
			return s.Locate(ctx, name)
		}
		if !headless {
			return k, nil
		}
		k.Head.State = rows.Damaged
		if found, err := HasRows(ctx, k.Rows); err != nil || found {
			return k, err
		}
	}
	ids, err := s.IdsOf(ctx, name)
	switch {
	case err != nil:
		return k, err
	case listed && (len(ids) == 0 || slices.Contains(ids, c.Id)):
		k.Empty = len(ids) == 0
		return k, nil
	case len(ids) == 0:
		return k, ErrNotFound(name)
	}
	if err = read(ids[0]); errors.Is(err, rows.ErrNoHead) {
		k.Head.State, err = rows.Incomplete, nil
	}
	if err != nil {
		return k, err
	}
	if now, _, err := s.ReadRow(ctx, name); err != nil {
		return k, err
	} else if now.Version != c.Version { // a creation or an activation has come between the reads
		return s.Locate(ctx, name)
	}
	k.Several = len(ids) > 1
	if k.Several {
		k.Head = rows.Head{State: rows.Damaged}
	} else if k.Head.State == rows.Active {
		k.Head.State = rows.Restored
	}
	return k, nil
}

// ErrInactive says why the keyspace serves no requests.
func (k *Location) ErrInactive() error {
	switch {
	case k.Several:
		return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s has the rows of several keyspaces below %[2]s: run `shardctl keyspace "+
			"delete %[1]s`, and restore only one of them", k.Name, base.KeyspacePrefix(k.Name))
	case k.Empty:
		return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s has no rows: restore it from a backup, or run `shardctl keyspace "+
			"delete %[1]s`", k.Name)
	}
	return errInactive(k.Name, k.Head.State)
}

// ErrNotFound says that a keyspace does not exist.
func ErrNotFound(name string) error {
	return status.Errorf(codes.NotFound, "keyspace %s does not exist: restore it from a backup, or create an empty one with "+
		"`shardctl keyspace create %[1]s`", name)
}

// errInactive says why a keyspace serves no requests.
func errInactive(name string, s rows.State) error {
	const activate = "run `shardctl keyspace activate %[1]s`"
	why := map[rows.State]string{
		rows.Loading:    "is still being imported: finish or repeat the import, or run `shardctl keyspace delete %[1]s`",
		rows.Incomplete: "is being deleted or restored: if that was interrupted, repeat the restore or run `shardctl keyspace delete %[1]s`",
		rows.Restored:   "was restored and is not active yet: once the restore has ended, " + activate + ", or promote the cluster if it is a standby",
		rows.Recovered:  "may have lost writes in a recovery of lost quorums: " + activate,
		rows.Creating:   "is still being created: if that was interrupted, run `shardctl keyspace create %[1]s` again",
		rows.Damaged: "is damaged, unless a restore is still running: restore it from a backup, or keep what is left with " +
			"`shardctl keyspace activate %[1]s --repair`",
	}[s]
	if why == "" {
		return rows.Damage("its head has %s", s)
	}
	return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s "+why, name)
}

// ReadHead reads a head. It reports a keyspace as Recovered if quorums were recovered after its activation.
func (s *Catalog) ReadHead(ctx context.Context, r rows.Tables) (rows.Head, error) {
	h, err := r.ReadHead(ctx)
	if err != nil || h.State != rows.Active {
		return h, err
	}
	recovered, err := s.recoveredSince(ctx, &h)
	if recovered {
		h.State = rows.Recovered
	}
	return h, err
}
