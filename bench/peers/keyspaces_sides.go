package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
)

// progressInterval is the time between the progress notifications of a keyspace. etcd is set to the same.
const progressInterval = 5 * time.Second

// side is one of the two systems: a Shardd cluster with some keyspaces, or some etcd clusters.
type side struct {
	*system
	tenants []tenant
}

// pair holds the baseline, and then Shardd.
type pair [2]*side

// tenant is a keyspace or an etcd cluster.
type tenant struct {
	name      string
	endpoints []string
	options   []grpc.DialOption
}

// withSides starts both systems, calls f, and stops them. flags are for Shardd.
func (r *keyspacesRun) withSides(ctx context.Context, dir string, tenants int, flags []string, f func(pair) error) (err error) {
	var sides pair
	if flags = slices.Concat(flags, r.Flags); r.Profiles != "" {
		flags = append(flags, "--pprof")
	}
	for i, binary := range r.binaries {
		own, err := scratch(dir)
		if err != nil {
			return err
		}
		s := &side{system: &system{name: "etcd"}}
		defer func() { _ = s.close() }() // only clients are closed, and the data is thrown away
		if i == 0 && r.Baseline == "" {
			err = s.startClusters(ctx, binary, own, min(tenants, r.Clusters))
		} else {
			err = s.startKeyspaces(ctx, binary, own, tenants, flags)
		}
		if err != nil {
			return err
		}
		sides[i] = s
	}
	return f(sides)
}

// startClusters starts etcd clusters of three members each, and takes over their processes.
func (s *side) startClusters(ctx context.Context, binary, dir string, count int) error {
	ports, err := freePorts(6 * count)
	if err != nil {
		return err
	}
	flags := []string{"--progress-interval", progressInterval.String()}
	clusters := make([]*system, count)
	var starts errgroup.Group
	starts.SetLimit(10) // most of a start is the wait for an election
	for i := range clusters {
		starts.Go(func() error {
			own, err := scratch(dir)
			if err == nil {
				clusters[i], err = startEtcdAt(ctx, binary, own, ports[6*i:][:6], flags)
			}
			return err
		})
	}
	err = starts.Wait()
	for i, cluster := range clusters {
		if cluster != nil {
			s.procs, cluster.procs = append(s.procs, cluster.procs...), nil
			s.tenants = append(s.tenants, tenant{name: tenantName(i), endpoints: cluster.endpoints})
			err = errors.Join(err, cluster.close()) // its connections would cost the members memory
		}
	}
	return err
}

func tenantName(i int) string { return fmt.Sprintf("tenant-%d", i) }

// startKeyspaces starts three nodes and creates keyspaces. A single keyspace is bound to the port. Several are chosen by host name.
func (s *side) startKeyspaces(ctx context.Context, binary, dir string, count int, flags []string) error {
	const nodes = 3
	ports, err := freePorts(3 * nodes)
	if err != nil {
		return err
	}
	if count == 1 {
		flags = append([]string{"--etcd-keyspace", tenantName(0)}, flags...)
	}
	endpoints := ports[2*nodes:]
	cluster, err := sharddCluster{binary: binary, dir: dir, ports: ports[:2*nodes], etcd: endpoints, flags: flags}.start(ctx)
	if err != nil {
		return err
	}
	s.system = cluster
	for i := range count {
		t := tenant{name: tenantName(i), endpoints: endpoints}
		if count > 1 {
			t.options = []grpc.DialOption{grpc.WithAuthority(t.name + ".localhost")}
		}
		if _, err := s.admin.CreateKeyspace(ctx, &pb.CreateKeyspaceRequest{Name: t.name}); err != nil {
			return err
		}
		s.tenants = append(s.tenants, t)
	}
	return nil
}

// connect opens clients that are closed with the side. Each has a connection to each of the endpoints.
func (s *side) connect(t tenant, clients int) (*etcdDB, error) {
	db, err := openEtcd(t.endpoints, clients, t.options...)
	if err == nil {
		s.closers = append(s.closers, db.close)
	}
	return db, err
}

// awaitIndex waits until the nodes have indexed all writes. etcd has no such metric.
func (s *side) awaitIndex(ctx context.Context) {
	for {
		bytes, err := s.metric(ctx, "shardd_keyspace_unindexed_bytes")
		if err != nil || bytes == 0 || !ctxutil.Sleep(ctx, 500*time.Millisecond) {
			return
		}
	}
}

// shards returns the number of shards that hold rows of the first keyspace.
func (s *side) shards(ctx context.Context) (n int, err error) {
	prefix := base.KeyspacePrefix(s.tenants[0].name)
	start, end := base.UserKey(prefix), base.UserKey(base.PrefixEnd(prefix))
	for shard, err := range s.admin.ListShards(ctx) {
		if err != nil {
			return 0, err
		}
		if bytes.Compare(shard.Start, end) < 0 && bytes.Compare(start, shard.End) < 0 {
			n++
		}
	}
	return n, nil
}
