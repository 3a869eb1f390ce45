// Package manage administers keyspaces. It keeps no state, and it changes the head of an active keyspace only through the sequencer,
// except to repair, replace or delete the keyspace.
//
//	manage.go    create and list, and the health check
//	delete.go    deletion of a keyspace, and of rows that no keyspace uses
//	admin.go     the RPCs of shardctl keyspace
//	check.go     the check that the rows agree with each other
//	snapshot.go  reading all rows as they were at one moment
//	activate.go  activation after a restore or a recovery, and repair
//	origin.go    the revision at which an activation continues
//	restore.go   the other parts of a restore
//	replace.go   replacing the rows of a keyspace with those of a backup
//	import.go    filling a new keyspace from etcd
//	follow.go    keeping such a keyspace up to date until it is activated
package manage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Config holds the dependencies of a manager. All fields are required.
type Config struct {
	Router  *router.Router
	Catalog *catalog.Catalog
	// Views opens the snapshots in which a whole keyspace is read.
	Views  pb.ViewServiceServer
	Served servedKeyspaces
	// Event adds an event for the console. Every principal may read the summary, so only the detail may name a keyspace.
	Event func(summary, detail string)
	// Follows reports whether the cluster is a standby for a routing key.
	Follows func(ctx context.Context, key []byte) bool
	Clock   clock.Clock
	Logger  *slog.Logger
}

// servedKeyspaces is the part of a node that serves active keyspaces.
type servedKeyspaces interface {
	// Configure changes the limits of a keyspace through its sequencer, and returns all its limits.
	Configure(ctx context.Context, name string, limits *pb.KeyspaceLimits) (*pb.KeyspaceLimits, error)
	// Deleted tells the node that the keyspace whose rows have this prefix has been retired.
	Deleted(name string, prefix []byte)
	// LeadsCatalog reports whether this node leads the shard of the catalog.
	LeadsCatalog() bool
}

// Manager administers keyspaces. It has no state and no goroutines, so any node can serve any call.
type Manager struct{ cfg Config }

// New returns a manager.
func New(cfg Config) *Manager { return &Manager{cfg} }

const (
	// createPause bounds how long the loser of two concurrent creations waits.
	createPause = 250 * time.Millisecond
	// concurrentDescriptions bounds the keyspaces that List reads at once.
	concurrentDescriptions = 16
)

// Create creates an empty keyspace at revision 1, or above the revisions of an earlier keyspace of that name. It fails with
// AlreadyExists if the name is taken.
func (s *Manager) Create(ctx context.Context, name string, limits catalog.Limits) error {
	for {
		// Of two callers that complete one creation, the loser waits a moment and then finds the keyspace.
		if err := s.create(ctx, name, limits); !errors.Is(err, rows.ErrHeadChanged) || !ctxutil.Sleep(ctx, rand.N(createPause)) {
			return err
		}
	}
}

func (s *Manager) create(ctx context.Context, name string, limits catalog.Limits) error {
	r, h, err := s.begin(ctx, name, limits, rows.Creating)
	if status.Code(err) == codes.AlreadyExists {
		if k, findErr := s.cfg.Catalog.Locate(ctx, name); findErr == nil && k.Head.State == rows.Creating && k.Catalog.Version != 0 {
			r, h, err = k.Rows, k.Head, nil
			h.Quota, h.HistoryAge, h.Requests = limits.QuotaBytes, limits.HistoryAge, limits.Requests
		}
	}
	if err == nil {
		err = s.passDeleted(ctx, name, &h)
	}
	if err == nil {
		err = s.giveBirth(ctx, name, r, h)
	}
	return err
}

// begin creates a keyspace in the given state.
func (s *Manager) begin(ctx context.Context, name string, limits catalog.Limits, state rows.State) (rows.Tables, rows.Head, error) {
	exists := status.Errorf(codes.AlreadyExists, "keyspace %s exists already", name)
	if _, err := s.cfg.Catalog.Locate(ctx, name); status.Code(err) != codes.NotFound {
		return rows.Tables{}, rows.Head{}, cmp.Or(err, exists)
	}
	if err := s.dropHighWatermark(ctx, name); err != nil {
		return rows.Tables{}, rows.Head{}, err
	}
	id, err := s.unusedId(ctx, name)
	if err != nil {
		return rows.Tables{}, rows.Head{}, err
	}
	r := rows.New(s.cfg.Router, name, id)
	h := rows.Head{
		State: state, Revision: 1, Compacted: -1, Term: 1, Quota: limits.QuotaBytes, HistoryAge: limits.HistoryAge, Requests: limits.Requests,
	}
	b := r.NewBatch(&h)
	b.Add(wire.Sub{Code: wire.OpCheckAbsent, Key: catalog.Key(name)})
	b.Put(catalog.Key(name), catalog.Row{Id: id}.Encode())
	err = b.Commit(ctx, &h)
	if errors.Is(err, rows.ErrRowExists) {
		err = exists
	}
	return r, h, err
}

// unusedId draws an id whose prefix has no keys, so that a keyspace never adopts the keys of a user.
func (s *Manager) unusedId(ctx context.Context, name string) (uint64, error) {
	for {
		id := uint64(rand.Uint32())
		if used, err := catalog.HasRows(ctx, rows.New(s.cfg.Router, name, id)); !used {
			return id, err
		}
	}
}

// giveBirth makes a keyspace active with the given head, which is not active. The head has to name the version of the birth row,
// so it takes two batches. The first writes the head too, so that only one of two callers gets to the second.
func (s *Manager) giveBirth(ctx context.Context, name string, r rows.Tables, h rows.Head) error {
	recovery, err := s.cfg.Catalog.LastRecovery(ctx)
	if err != nil {
		return err
	}
	h.Origin = h.Revision
	b := r.NewBatch(&h)
	b.Put(r.BirthKey(), nil)
	if err := b.Commit(ctx, &h); err != nil {
		return err
	}
	h.State, h.Birth, h.Recovery = rows.Active, h.RowVersion, recovery
	if err := r.NewBatch(&h).Commit(ctx, &h); err != nil {
		return err
	}
	// Any request starts the sequencer, which may have leases to expire and rows to purge.
	_, err = s.cfg.Served.Configure(ctx, name, &pb.KeyspaceLimits{})
	return err
}

// List describes all keyspaces in the order of their names, including restored keyspaces that are not in the catalog yet. After an
// error, it returns those that it could describe.
func (s *Manager) List(ctx context.Context) ([]catalog.Info, error) {
	return s.list(ctx, func(string) bool { return true })
}

// names returns the wanted names that may be those of keyspaces, in order.
func (s *Manager) names(ctx context.Context, wanted func(name string) bool) ([]string, error) {
	names, err := s.cfg.Catalog.Children(ctx, []byte(base.KeyspaceRoot))
	if err != nil || len(names) == 0 {
		return nil, err
	}
	listed, err := s.cfg.Catalog.Names(ctx)
	if err != nil {
		return nil, err
	}
	names = slices.DeleteFunc(append(names, listed...), func(name string) bool { return base.CheckKeyspaceName(name) != nil || !wanted(name) })
	slices.Sort(names)
	return slices.Compact(names), nil
}

func (s *Manager) list(ctx context.Context, wanted func(name string) bool) ([]catalog.Info, error) {
	names, err := s.names(ctx, wanted)
	if err != nil || len(names) == 0 {
		return nil, err
	}
	all := make([]catalog.Info, len(names))
	var calls errgroup.Group
	calls.SetLimit(concurrentDescriptions)
	for i, name := range names {
		calls.Go(func() (err error) {
			if all[i], err = s.cfg.Catalog.Describe(ctx, name); status.Code(err) == codes.NotFound {
				return nil
			}
			return err
		})
	}
	err = calls.Wait()
	return slices.DeleteFunc(all, func(i catalog.Info) bool { return i.Name == "" }), err
}

// findingsTimeout bounds the reads for the health checks.
const findingsTimeout = 2 * time.Second

// Findings returns the results of the health check of all keyspaces. Only the node that leads the shard of the catalog has any, so
// that each appears once in the health of the cluster. A cluster without keyspaces has none.
func (s *Manager) Findings(ctx context.Context) (findings []*pb.HealthCheck) {
	if !s.cfg.Served.LeadsCatalog() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, findingsTimeout)
	defer cancel()
	add := func(ok bool, detail string) {
		findings = append(findings, &pb.HealthCheck{Name: "keyspaces", Ok: ok, Detail: detail})
	}
	all, err := s.List(ctx)
	for _, info := range all {
		if problem := info.Problem(); problem != "" && s.cfg.Follows(ctx, base.UserKey(base.KeyspacePrefix(info.Name))) {
			add(true, fmt.Sprintf("keyspace %s is part of the standby, and serves after `shardctl backup promote`", info.Name))
		} else if problem != "" {
			add(false, problem)
		}
	}
	switch {
	case err != nil && len(all) > 0, // otherwise there may be no keyspaces, and the checks of the shards name the cause
		status.Code(err) == codes.FailedPrecondition: // a head has the layout of a later release
		add(false, "some keyspaces cannot be read: see `shardctl keyspace list`")
	case len(findings) == 0 && len(all) > 0:
		add(true, fmt.Sprintf("%d of %[1]d active and below their quota", len(all)))
	}
	return findings
}
