package keyspace

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// The catalog has one row for each keyspace, which holds the id in the keyspace's prefix. Everything else is in the head, so a
// copy of the rows below base.KeyspacePrefix is a complete keyspace. Each creation draws a new id. A deletion that is slow can
// therefore never delete the rows of a later keyspace with the same name.

func catalogKey(name string) []byte { return base.UserKey(base.KeyspaceCatalogKey(name)) }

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
func (s *Service) readCatalog(ctx context.Context) (catalog []catalogRow, err error) {
	for row, err := range (rows{router: s.cfg.Router}).scan(ctx, prefixSpan(base.KeyspaceCatalogKey("")), 0) {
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
func (s *Service) readCatalogRow(ctx context.Context, name string) (c catalogRow, ok bool, err error) {
	if err := base.CheckKeyspaceName(name); err != nil {
		return c, false, status.Error(codes.InvalidArgument, err.Error())
	}
	found, err := rows{router: s.cfg.Router}.get(ctx, atLeader, catalogKey(name))
	if err == nil && found[0].Version != 0 {
		c, ok = decodeCatalogRow(found[0])
	}
	return c, ok, err
}

// noteDamage records in a catalog row whether its keyspace is damaged, unless the row has changed since it was read.
func (s *Service) noteDamage(ctx context.Context, c catalogRow, damaged bool) {
	if c.damaged == damaged {
		return
	}
	c.damaged = damaged
	b := &batch{rows: newRows(s.cfg.Router, c.name, c.id)}
	b.require(catalogKey(c.name), c.version)
	b.put(catalogKey(c.name), c.encode())
	if _, err := b.run(ctx); err != nil && !errors.Is(err, errRowExists) {
		s.cfg.Logger.Warn("cannot record whether a keyspace is damaged", "keyspace", c.name, "damaged", damaged, "err", err)
	}
}

// failed counts the error of a request. The first damage that a request meets is recorded in the catalog.
func (k *Keyspace) failed(err error) {
	s := k.service
	if k.figures.countRefusal(err); !isDamage(err) || k.damageNoted.Swap(true) {
		return
	}
	s.cfg.Logger.Error("a keyspace is damaged", "keyspace", k.name, "err", err)
	s.tasks.start(func() {
		if found, err := s.locate(k.ctx, k.name); err == nil && found.head.state == Active && found.head.birth == k.birth {
			s.noteDamage(k.ctx, found.catalog, true)
		}
	})
}

// children returns the distinct names that follow a prefix of user keys and end with a slash. It reads one row for each.
func (s *Service) children(ctx context.Context, prefix []byte) (names []string, err error) {
	span := prefixSpan(prefix)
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
func (s *Service) idsOf(ctx context.Context, name string) (ids []uint64, err error) {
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
	rows    rows
	head    head // only the state is set if the head is missing or cannot be decoded
	catalog catalogRow
	empty   bool // it has a catalog row and nothing else
	several bool // rows of several keyspaces lie below the prefix of the name, and the catalog names none of them
}

// locate finds a keyspace by its catalog row, or else by its rows.
func (s *Service) locate(ctx context.Context, name string) (k location, err error) {
	c, listed, err := s.readCatalogRow(ctx, name)
	if err != nil {
		return k, err
	}
	read := func(id uint64) error {
		k = location{name: name, id: id, rows: newRows(s.cfg.Router, name, id), catalog: c}
		h, err := s.readHead(ctx, k.rows)
		if k.head = h; isDamage(err) {
			k.head, err = head{state: Damaged, rowVersion: h.rowVersion}, nil
		}
		return err
	}
	if listed {
		if err := read(c.id); !errors.Is(err, errNoHead) {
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
		k.head.state, k.empty = Damaged, len(ids) == 0
		return k, nil
	case len(ids) == 0:
		return k, errNotFound(name)
	}
	if err = read(ids[0]); errors.Is(err, errNoHead) {
		k.head.state, err = Incomplete, nil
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
		k.head = head{state: Damaged}
	} else if k.head.state == Active {
		k.head.state = Restored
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
	return errInactive(k.name, k.head.state)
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
	for {
		// Of two callers that complete one creation, the loser waits a moment and then finds the keyspace.
		if err := s.create(ctx, name, limits); !errors.Is(err, errHeadChanged) || !ctxutil.Sleep(ctx, rand.N(failurePause)) {
			return err
		}
	}
}

func (s *Service) create(ctx context.Context, name string, limits Limits) error {
	r, h, err := s.beginAs(ctx, name, limits, Creating)
	if status.Code(err) == codes.AlreadyExists {
		if k, findErr := s.locate(ctx, name); findErr == nil && k.head.state == Creating && k.catalog.version != 0 {
			r, h, err = k.rows, k.head, nil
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
	exists := status.Errorf(codes.AlreadyExists, "keyspace %s exists already", name)
	if _, err := s.locate(ctx, name); status.Code(err) != codes.NotFound {
		return rows{}, head{}, cmp.Or(err, exists)
	}
	id := uint64(rand.Uint32())
	r := newRows(s.cfg.Router, name, id)
	h := head{state: state, revision: 1, compacted: -1, quota: limits.QuotaBytes, historyAge: limits.HistoryAge, term: 1}
	b := r.newBatch(&h)
	b.add(wire.Sub{Code: wire.OpCheckAbsent, Key: catalogKey(name)})
	b.put(catalogKey(name), catalogRow{id: id}.encode())
	err := b.commit(ctx, &h)
	if errors.Is(err, errRowExists) {
		err = exists
	}
	return r, h, err
}

// giveBirth makes a keyspace active with the given head, which is not active. The head has to name the version of the birth row,
// so it takes two batches. The first writes the head too, so that only one of two callers gets to the second.
func (s *Service) giveBirth(ctx context.Context, name string, r rows, h head) error {
	recovery, err := s.lastRecovery(ctx)
	if err != nil {
		return err
	}
	h.origin, h.birth = h.revision, 0 // the old birth does not tell the time of the new origin
	b := r.newBatch(&h)
	b.put(r.birthKey(), nil)
	if err := b.commit(ctx, &h); err != nil {
		return err
	}
	h.state, h.birth, h.recovery = Active, h.rowVersion, recovery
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

// Delete deletes a keyspace in any state with all its rows. It writes no row, so it works on a full disk. If it fails, another
// call completes the deletion.
func (s *Service) Delete(ctx context.Context, name string) error {
	c, listed, err := s.readCatalogRow(ctx, name)
	if err != nil {
		return err
	}
	ids, err := s.idsOf(ctx, name)
	if err != nil {
		return err
	}
	if !listed && len(ids) == 0 {
		return errNotFound(name)
	}
	// The catalog row goes first, because a catalog row without a head means damage.
	b := &batch{rows: newRows(s.cfg.Router, name, c.id)}
	b.require(catalogKey(name), c.version)
	b.delete(catalogKey(name))
	if _, err := b.run(ctx); err != nil {
		return err
	}
	for _, id := range ids {
		// The head goes next, so that no reader takes a half-deleted keyspace for one with fewer keys. That also stops the sequencer.
		r := newRows(s.cfg.Router, name, id)
		if _, err := s.cfg.Router.Do(ctx, wire.Op{Code: wire.OpDelete, Key: r.headKey()}); err != nil {
			return err
		}
		if k := s.lookUp(name); k != nil && bytes.Equal(k.rows.prefix, r.prefix) {
			s.forget(k)
		}
		if _, err := s.cfg.Router.DeleteRange(ctx, r.prefix, base.PrefixEnd(r.prefix)); err != nil {
			return err
		}
	}
	return nil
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

	inactive error // why State is not Active
	damaged  bool
}

// Full reports whether the keyspace has reached its quota.
func (i *Info) Full() bool { return i.State == Active && i.QuotaBytes > 0 && i.Bytes >= i.QuotaBytes }

// Problem says why the keyspace rejects some or all requests, and what to do about it. It returns "" if there is no problem.
func (i *Info) Problem() string {
	switch {
	case i.inactive != nil:
		return status.Convert(i.inactive).Message()
	case i.damaged:
		return fmt.Sprintf("keyspace %s has damaged rows, and requests that need them fail: see `shardctl keyspace check %[1]s`", i.Name)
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
	k, err := s.locate(ctx, name)
	if err != nil {
		return Info{}, err
	}
	info := newInfo(name, k.rows, &k.head)
	if info.damaged = k.catalog.damaged; info.State != Active {
		info.inactive, info.Sequencer = k.errInactive(), 0
	}
	return info, nil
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

// Names returns the names in the catalog, in order.
func (s *Service) Names(ctx context.Context) (names []string, err error) {
	catalog, err := s.readCatalog(ctx)
	for _, c := range catalog {
		names = append(names, c.name)
	}
	return names, err
}

// List describes all keyspaces in the order of their names, including restored keyspaces that are not in the catalog yet. After an
// error, it returns those that it could describe.
func (s *Service) List(ctx context.Context) ([]Info, error) {
	names, err := s.children(ctx, []byte(base.KeyspaceRoot))
	if err != nil || len(names) == 0 {
		return nil, err
	}
	listed, err := s.Names(ctx)
	if err != nil {
		return nil, err
	}
	names = slices.DeleteFunc(append(names, listed...), func(name string) bool { return base.CheckKeyspaceName(name) != nil })
	slices.Sort(names)
	names = slices.Compact(names)
	all := make([]Info, len(names))
	var calls errgroup.Group
	calls.SetLimit(concurrentReads)
	for i, name := range names {
		calls.Go(func() (err error) {
			if all[i], err = s.Describe(ctx, name); status.Code(err) == codes.NotFound {
				return nil
			}
			return err
		})
	}
	err = calls.Wait()
	return slices.DeleteFunc(all, func(i Info) bool { return i.Name == "" }), err
}

// findingsTimeout bounds the reads for the health checks.
const findingsTimeout = 2 * time.Second

// Findings returns the results of the health check of all keyspaces. Only the node that leads the shard of the catalog has any, so
// that each appears once in the health of the cluster. A cluster without keyspaces has none.
func (s *Service) Findings(ctx context.Context) (findings []*pb.HealthCheck) {
	if local := s.cfg.Leaders(wire.SpanOf(catalogKey(""))); len(local) == 0 || local[0].Leader != s.cfg.Node {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, findingsTimeout)
	defer cancel()
	add := func(ok bool, detail string) {
		findings = append(findings, &pb.HealthCheck{Name: "keyspaces", Ok: ok, Detail: detail})
	}
	all, err := s.List(ctx)
	for _, info := range all {
		if problem := info.Problem(); problem != "" {
			add(false, problem)
		}
	}
	switch {
	case err != nil && len(all) > 0: // otherwise there may be no keyspaces, and the checks of the shards name the cause
		add(false, "some keyspaces cannot be read: see `shardctl keyspace list`")
	case len(findings) == 0 && len(all) > 0:
		add(true, fmt.Sprintf("%d of %[1]d active and below their quota", len(all)))
	}
	return findings
}
