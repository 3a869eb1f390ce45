package keyspace

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// The catalog has one row for each keyspace, which holds the id in the keyspace's prefix. Everything else is in the head, so a
// copy of the rows below base.KeyspacePrefix is a complete keyspace. Each creation draws a new id. A deletion that is slow can
// therefore never delete the rows of a later keyspace with the same name.

// directoryConfig holds the dependencies of a directory. All fields are required.
type directoryConfig struct {
	Router     *router.Router
	Recoveries Recoveries
	// Go runs background work, with a context that ends when the node stops. It returns false and does nothing after that.
	Go     func(func(context.Context)) bool
	Clock  clock.Clock
	Logger *slog.Logger
}

// directory finds keyspaces, and tells their states. It is safe for concurrent use.
type directory struct {
	cfg      directoryConfig
	recovery atomic.Pointer[cachedRecovery]
}

// newDirectory returns a directory. It sends no request yet.
func newDirectory(cfg directoryConfig) *directory { return &directory{cfg: cfg} }

// catalogKey returns the routing key of a keyspace's row in the catalog.
func catalogKey(name string) []byte { return base.UserKey(base.KeyspaceCatalogKey(name)) }

// catalogRow is the row of one keyspace.
type catalogRow struct {
	name    string
	id      uint64
	damaged bool   // a check or a request has found damage in the active keyspace
	version uint64 // 0 if the row is absent
}

const damagedSuffix = " damaged"

func (c catalogRow) encode() []byte {
	b := strconv.AppendUint(nil, c.id, 16)
	if c.damaged {
		b = append(b, damagedSuffix...)
	}
	return b
}

func decodeCatalogRow(row wire.Row) (c catalogRow, ok bool) {
	text, damaged := strings.CutSuffix(string(row.Value), damagedSuffix)
	id, err := strconv.ParseUint(text, 16, 32)
	c = catalogRow{name: string(row.Key[len(catalogKey("")):]), id: id, damaged: damaged, version: row.Version}
	return c, err == nil && base.CheckKeyspaceName(c.name) == nil
}

// readCatalog returns the keyspaces in the order of their names. It skips rows that it has not written.
func (s *directory) readCatalog(ctx context.Context) (catalog []catalogRow, err error) {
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

// readCatalogRow reads the row of a name. ok is false if the row is absent or cannot be decoded.
func (s *directory) readCatalogRow(ctx context.Context, name string) (c catalogRow, ok bool, err error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return c, false, status.Error(codes.InvalidArgument, err.Error())
	}
	found, err := rows.Tables{Router: s.cfg.Router}.Get(ctx, rows.AtLeader, catalogKey(name))
	if err == nil && found[0].Version != 0 {
		c, ok = decodeCatalogRow(found[0])
	}
	return c, ok, err
}

// noteDamage records in a catalog row whether its keyspace is damaged, unless the row has changed since it was read.
func (s *directory) noteDamage(ctx context.Context, c catalogRow, damaged bool) {
	if c.damaged == damaged {
		return
	}
	c.damaged = damaged
	b := &rows.Batch{Rows: rows.New(s.cfg.Router, c.name, c.id)}
	b.Require(catalogKey(c.name), c.version)
	b.Put(catalogKey(c.name), c.encode())
	if _, err := b.Run(ctx); err != nil && !errors.Is(err, rows.ErrRowExists) {
		s.cfg.Logger.Warn("cannot record whether a keyspace is damaged", "keyspace", c.name, "damaged", damaged, "err", err)
	}
}

// children returns the distinct names that follow a prefix of user keys and end with a slash. It reads one row for each.
func (s *directory) children(ctx context.Context, prefix []byte) (names []string, err error) {
	span := rows.PrefixSpan(prefix)
	for more := true; more; {
		more = false
		for row, err := range s.cfg.Router.Scan(ctx, span.Start, span.End, router.ScanOptions{Limit: 1, KeysOnly: true}) {
			if err != nil {
				return nil, err
			}
			name, _, ok := bytes.Cut(row.Key[1+len(prefix):], []byte("/"))
			if span.Start = append(bytes.Clone(row.Key), 0); ok {
				names, span.Start = append(names, string(name)), base.PrefixEnd(row.Key[:1+len(prefix)+len(name)+1])
			}
			more = bytes.Compare(span.Start, span.End) < 0
		}
	}
	return names, nil
}

// idsOf returns the ids that have rows below the prefix of a name.
func (s *directory) idsOf(ctx context.Context, name string) (ids []uint64, err error) {
	children, err := s.children(ctx, base.KeyspacePrefix(name))
	for _, text := range children {
		if id, err := strconv.ParseUint(text, 16, 32); err == nil && text == fmt.Sprintf("%08x", id) {
			ids = append(ids, id)
		}
	}
	return ids, err
}

// location is a keyspace in any state. A restore brings the rows of a keyspace without its catalog row.
type location struct {
	name    string
	id      uint64
	rows    rows.Tables
	head    rows.Head // only the state is set if the head is missing or cannot be decoded
	catalog catalogRow
	empty   bool // it has a catalog row and nothing else
	several bool // rows of several keyspaces lie below the prefix of the name, and the catalog names none of them
}

// locate finds a keyspace by its catalog row, or else by its rows.
func (s *directory) locate(ctx context.Context, name string) (k location, err error) {
	c, listed, err := s.readCatalogRow(ctx, name)
	if err != nil {
		return k, err
	}
	read := func(id uint64) error {
		k = location{name: name, id: id, rows: rows.New(s.cfg.Router, name, id), catalog: c}
		h, err := s.readHead(ctx, k.rows)
		if k.head = h; rows.IsDamage(err) {
			k.head, err = rows.Head{State: rows.Damaged, RowVersion: h.RowVersion}, nil
		}
		return err
	}
	if listed {
		if err := read(c.id); !errors.Is(err, rows.ErrNoHead) {
			return k, err
		}
		if now, _, err := s.readCatalogRow(ctx, name); err != nil {
			return k, err
		} else if now.version != c.version { // a deletion has come between the two reads
			return s.locate(ctx, name)
		}
	}
	ids, err := s.idsOf(ctx, name)
	switch {
	case err != nil:
		return k, err
	case listed && (len(ids) == 0 || slices.Contains(ids, c.id)):
		k.head.State, k.empty = rows.Damaged, len(ids) == 0
		return k, nil
	case len(ids) == 0:
		return k, errNotFound(name)
	}
	if err = read(ids[0]); errors.Is(err, rows.ErrNoHead) {
		k.head.State, err = rows.Incomplete, nil
	}
	if err != nil {
		return k, err
	}
	if now, _, err := s.readCatalogRow(ctx, name); err != nil {
		return k, err
	} else if now.version != c.version { // a creation or an activation has come between the reads
		return s.locate(ctx, name)
	}
	if k.several = len(ids) > 1; k.several {
		k.head = rows.Head{State: rows.Damaged}
	} else if k.head.State == rows.Active {
		k.head.State = rows.Restored
	}
	return k, nil
}

// errInactive says why the keyspace serves no requests.
func (k *location) errInactive() error {
	switch {
	case k.several:
		return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s has the rows of several keyspaces below %[2]s: run `shardctl keyspace "+
			"delete %[1]s`, and restore only one of them", k.name, base.KeyspacePrefix(k.name))
	case k.empty:
		return status.Errorf(codes.FailedPrecondition, "keyspace %[1]s has no rows: restore it from a backup, or run `shardctl keyspace "+
			"delete %[1]s`", k.name)
	}
	return errInactive(k.name, k.head.State)
}

// errNotFound says that a keyspace does not exist.
func errNotFound(name string) error {
	return status.Errorf(codes.NotFound, "keyspace %s does not exist: restore it from a backup, or create an empty one with "+
		"`shardctl keyspace create %[1]s`", name)
}

// errInactive says why a keyspace serves no requests.
func errInactive(name string, s rows.State) error {
	const activate = "run `shardctl keyspace activate %[1]s`"
	why := map[rows.State]string{
		rows.Loading:    "is still being imported: if that has failed, run `shardctl keyspace delete %[1]s` and start again",
		rows.Incomplete: "is being deleted or restored: if that was interrupted, repeat the restore or run `shardctl keyspace delete %[1]s`",
		rows.Restored:   "was restored and is not active yet: once the restore has ended, " + activate,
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

// readHead reads a head. It reports a keyspace as Recovered if quorums were recovered after its activation.
func (s *directory) readHead(ctx context.Context, r rows.Tables) (rows.Head, error) {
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
