package keyspace

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The catalog has one row for each keyspace, which holds the id in the keyspace's prefix. Everything else is in the head, so a
// copy of the rows below base.KeyspacePrefix is a complete keyspace. Each creation draws a new id. A deletion that is slow can
// therefore never delete the rows of a later keyspace with the same name.

// catalogPrefix sorts before all keyspaces, and is not the prefix of any name.
const catalogPrefix = base.KeyspaceRoot + "-/"

func catalogKey(name string) []byte { return base.UserKey([]byte(catalogPrefix + name)) }

type catalogRow struct {
	name    string
	id      uint64
	version uint64
}

func encodeCatalogRow(id uint64) []byte { return strconv.AppendUint(nil, id, 16) }

func decodeCatalogRow(row wire.Row) (c catalogRow, ok bool) {
	c = catalogRow{name: string(row.Key[len(catalogKey("")):]), version: row.Version}
	id, err := strconv.ParseUint(string(row.Value), 16, 32)
	c.id = id
	return c, err == nil && base.CheckKeyspaceName(c.name) == nil
}

// readCatalog returns the keyspaces in the order of their names. It skips rows that it has not written.
func (s *Service) readCatalog(ctx context.Context) (catalog []catalogRow, err error) {
	for row, err := range (rows{router: s.cfg.Router}).scan(ctx, prefixSpan([]byte(catalogPrefix)), 0) {
		if err != nil {
			return nil, err
		}
		if c, ok := decodeCatalogRow(row); ok {
			catalog = append(catalog, c)
		}
	}
	return catalog, nil
}

func (s *Service) readCatalogRow(ctx context.Context, name string) (catalogRow, error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return catalogRow{}, status.Error(codes.InvalidArgument, err.Error())
	}
	found, err := rows{router: s.cfg.Router}.get(ctx, atLeader, catalogKey(name))
	if err != nil {
		return catalogRow{}, err
	}
	if found[0].Version != 0 {
		if c, ok := decodeCatalogRow(found[0]); ok {
			return c, nil
		}
	}
	return catalogRow{}, errNotFound(name)
}

// find returns the rows and the head of a keyspace in any state. A deletion removes the head before the catalog row, so a
// keyspace without a head is being deleted.
func (s *Service) find(ctx context.Context, name string) (rows, head, error) {
	c, err := s.readCatalogRow(ctx, name)
	if err != nil {
		return rows{}, head{}, err
	}
	r := newRows(s.cfg.Router, name, c.id)
	h, err := s.readHead(ctx, r)
	if errors.Is(err, errNoHead) {
		return r, head{state: Deleting}, nil
	}
	return r, h, err
}

// Limits are the settings of one keyspace.
type Limits struct {
	// QuotaBytes bounds the size of all versions. At the quota, the keyspace refuses puts and new leases. With 0, there is no quota.
	QuotaBytes int64
	// HistoryAge is the age at which revisions are compacted. With 0, only clients compact.
	HistoryAge time.Duration
}

// Create creates an empty keyspace at revision 1. It fails with AlreadyExists if the name is taken.
func (s *Service) Create(ctx context.Context, name string, limits Limits) error {
	r, h, err := s.beginAs(ctx, name, limits, Creating)
	if status.Code(err) == codes.AlreadyExists {
		if found, stored, findErr := s.find(ctx, name); findErr == nil && stored.state == Creating {
			r, h, err = found, stored, nil
			h.quota, h.historyAge = limits.QuotaBytes, limits.HistoryAge
		}
	}
	if err == nil {
		err = s.giveBirth(ctx, name, r, h)
	}
	return err
}

// begin creates a keyspace in the state Loading.
func (s *Service) begin(ctx context.Context, name string, limits Limits) (rows, head, error) {
	return s.beginAs(ctx, name, limits, Loading)
}

func (s *Service) beginAs(ctx context.Context, name string, limits Limits, state State) (rows, head, error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return rows{}, head{}, status.Error(codes.InvalidArgument, err.Error())
	}
	id := uint64(rand.Uint32())
	r := newRows(s.cfg.Router, name, id)
	h := head{state: state, revision: 1, compacted: -1, quota: limits.QuotaBytes, historyAge: limits.HistoryAge, term: 1}
	b := r.newBatch(&h)
	b.add(wire.Sub{Code: wire.OpCheckAbsent, Key: catalogKey(name)})
	b.put(catalogKey(name), encodeCatalogRow(id))
	err := b.commit(ctx, &h)
	if errors.Is(err, errRowExists) {
		err = status.Errorf(codes.AlreadyExists, "keyspace %s exists already", name)
	}
	return r, h, err
}

// giveBirth makes a keyspace active with the given head. The head has to name the version of the birth row, so it takes two
// batches. After the first, all nodes close the keyspace.
func (s *Service) giveBirth(ctx context.Context, name string, r rows, h head) (err error) {
	b := r.newBatch(&h)
	b.put(r.birthKey(), nil)
	if h.birth, err = b.run(ctx); err != nil {
		return err
	}
	h.state, h.origin, h.recovery = Active, h.revision, max(h.recovery, s.cfg.Recovery())
	if err := r.newBatch(&h).commit(ctx, &h); err != nil {
		return err
	}
	// Any request starts the sequencer, which may have leases to expire and rows to sweep.
	_, err = s.Configure(ctx, name, &pb.KeyspaceLimits{})
	return err
}

// Configure changes the limits of an active keyspace, and returns all its limits.
func (s *Service) Configure(ctx context.Context, name string, limits *pb.KeyspaceLimits) (*pb.KeyspaceLimits, error) {
	return sequence[*pb.KeyspaceLimits](ctx, s, name, pb.SequencerCall_KIND_CONFIGURE, limits)
}

// Delete deletes a keyspace with all its rows. If it fails, the keyspace may be left in the state Deleting, and another call
// completes the deletion.
func (s *Service) Delete(ctx context.Context, name string) error {
	c, err := s.readCatalogRow(ctx, name)
	if err != nil {
		return err
	}
	// The head changes first, so that no reader takes a half-deleted keyspace for one with fewer keys. That also stops the sequencer.
	r := newRows(s.cfg.Router, name, c.id)
	if err := (&batch{rows: r}).commit(ctx, &head{state: Deleting}); err != nil {
		return err
	}
	if _, err := s.cfg.Router.DeleteRange(ctx, r.prefix, base.PrefixEnd(r.prefix)); err != nil {
		return err
	}
	b := &batch{rows: r}
	b.add(wire.Sub{Code: wire.OpCheckVersion, Key: catalogKey(name), Arg: c.version})
	b.delete(catalogKey(name))
	if _, err := b.run(ctx); err != nil && !errors.Is(err, errRowExists) { // another deletion was faster
		return err
	}
	if k := s.lookUp(name); k != nil && string(k.rows.prefix) == string(r.prefix) {
		s.forget(k)
	}
	return nil
}

// revisionGap is how far an activation raises the revision at least.
const revisionGap = 1_000_000_000

// activate makes a keyspace active whose rows were copied or may have lost writes. Clients may have seen later revisions than
// the rows have, so the keyspace continues far above them, and compacts everything before. The clock keeps two activations of
// one backup apart. Every watcher is thus told to list again, and no revision is used twice.
func (s *Service) activate(ctx context.Context, name string, r rows, h head) error {
	if err := r.settleLargeChange(ctx, &h); err != nil {
		return err
	}
	h.revision = max(h.revision+revisionGap, s.cfg.Clock.Wall().UnixMicro())
	h.compacted = h.revision
	h.term++
	return s.giveBirth(ctx, name, r, h)
}

// Info describes a keyspace.
type Info struct {
	Name   string
	Prefix []byte // of the user keys of its rows
	State  State
	Limits
	// ClusterID is what responses report as the id of the etcd cluster. It changes with each activation.
	ClusterID uint64
	Revision  int64
	Compacted int64 // -1 before the first compaction
	Bytes     int64
	// Sequencer is the node that last took over the keyspace, and Term counts such changes.
	Sequencer base.StoreID
	Term      uint64
}

// Full reports whether the keyspace has reached its quota.
func (i *Info) Full() bool { return i.State == Active && i.QuotaBytes > 0 && i.Bytes >= i.QuotaBytes }

// Problem says why the keyspace rejects some or all requests, and what to do about it. It returns "" if there is no problem.
func (i *Info) Problem() string {
	switch {
	case i.State != Active:
		return status.Convert(errInactive(i.Name, i.State)).Message()
	case i.Full():
		return fmt.Sprintf("keyspace %s has reached its quota and rejects puts: raise the quota with `shardctl keyspace set %[1]s --quota SIZE`, "+
			"or delete keys and compact the history", i.Name)
	}
	return ""
}

func newInfo(name string, r rows, h *head) Info {
	return Info{
		Name: name, Prefix: r.prefix[1:], State: h.state, Limits: Limits{h.quota, h.historyAge}, ClusterID: h.birth,
		Revision: h.revision, Compacted: h.compacted, Bytes: h.bytes, Sequencer: base.StoreID(h.sequencer), Term: h.term,
	}
}

// Describe describes a keyspace in any state.
func (s *Service) Describe(ctx context.Context, name string) (Info, error) {
	r, h, err := s.find(ctx, name)
	if err != nil {
		return Info{}, err
	}
	return newInfo(name, r, &h), nil
}

// Status describes an active keyspace. Its errors are those of etcd.
func (s *Service) Status(ctx context.Context, name string) (Info, error) {
	return with(ctx, s, name, func(k *Keyspace) (Info, error) {
		h, err := k.head(ctx)
		if err != nil {
			return Info{}, err
		}
		return newInfo(name, k.rows, h), nil
	})
}

// Names returns the names of all keyspaces in order.
func (s *Service) Names(ctx context.Context) (names []string, err error) {
	catalog, err := s.readCatalog(ctx)
	for _, c := range catalog {
		names = append(names, c.name)
	}
	return names, err
}

// List describes all keyspaces in the order of their names.
func (s *Service) List(ctx context.Context) (all []Info, err error) {
	names, err := s.Names(ctx)
	for _, name := range names {
		if info, err := s.Describe(ctx, name); err == nil {
			all = append(all, info)
		} else if status.Code(err) != codes.NotFound {
			return nil, err
		}
	}
	return all, err
}

// Activate makes a keyspace serve requests after a restore or a quorum recovery. It does nothing to an active keyspace.
func (s *Service) Activate(ctx context.Context, name string) error {
	r, h, err := s.find(ctx, name)
	switch {
	case err != nil || h.state == Active:
		return err
	case h.state != Restored && h.state != Recovered:
		return errInactive(name, h.state)
	}
	return s.activate(ctx, name, r, h)
}
