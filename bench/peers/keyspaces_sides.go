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
	"github.com/shardd/shardd/client/admin"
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
			err = s.startKeyspaces(ctx, binary, own, 3, tenants, flags)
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

// startKeyspaces starts nodes and creates keyspaces. A single keyspace is bound to the port. Several are chosen by host name.
func (s *side) startKeyspaces(ctx context.Context, binary, dir string, nodes, count int, flags []string) error {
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

// span returns the routing keys of the first keyspace.
func (s *side) span() (start, end []byte) {
	prefix := base.KeyspacePrefix(s.tenants[0].name)
	return base.UserKey(prefix), base.UserKey(base.PrefixEnd(prefix))
}

// listShards returns the shards that hold rows of the first keyspace.
func (s *side) listShards(ctx context.Context) (shards []*pb.ShardInfo, err error) {
	start, end := s.span()
	for shard, err := range s.admin.ListShards(ctx) {
		if err != nil {
			return nil, err
		}
		if bytes.Compare(shard.Start, end) < 0 && bytes.Compare(start, shard.End) < 0 {
			shards = append(shards, shard)
		}
	}
	return shards, nil
}

// shards returns the number of shards that hold rows of the first keyspace. An etcd cluster counts as one.
func (s *side) shards(ctx context.Context) (int, error) {
	if s.admin == nil {
		return 1, nil
	}
	shards, err := s.listShards(ctx)
	return len(shards), err
}

// split divides the only shard of the first keyspace into parts of equal size, and spreads their leaders. It leaves etcd as it is.
func (s *side) split(ctx context.Context, parts uint32) error {
	if s.admin == nil {
		return nil
	}
	shards, err := s.listShards(ctx)
	for err == nil && len(shards) == 1 { // the first split only separates the keyspace from other rows
		shards, err = s.splitShard(ctx, shards[0], parts)
	}
	if err != nil {
		return err
	}
	start, end := s.span()
	if err := s.runJob(ctx, &pb.JobSpec{Kind: "scatter", Start: start, End: end}); err != nil {
		return err
	}
	_, err = s.settle(ctx)
	return err
}

// splitShard splits the only shard of the first keyspace, and returns the keyspace's shards once their list shows the split.
func (s *side) splitShard(ctx context.Context, old *pb.ShardInfo, parts uint32) (shards []*pb.ShardInfo, err error) {
	if err := s.runJob(ctx, &pb.JobSpec{Kind: "split", ShardId: old.ShardId, Parts: parts}); err != nil {
		return nil, err
	}
	err = s.wait(ctx, func(ctx context.Context) (err error) {
		shards, err = s.listShards(ctx)
		if err == nil && (len(shards) == 0 || shards[0].ShardId == old.ShardId && shards[0].Version == old.Version) {
			err = fmt.Errorf("the list of shards does not show the split of s%d", old.ShardId)
		}
		return err
	})
	return shards, err
}

func (s *side) runJob(ctx context.Context, spec *pb.JobSpec) error {
	job, err := s.admin.StartJob(ctx, spec, false)
	for err == nil && !admin.Ended(job) {
		ctxutil.Sleep(ctx, 100*time.Millisecond)
		job, err = s.admin.GetJob(ctx, job.JobId)
	}
	if err == nil && job.State != admin.JobDone {
		err = fmt.Errorf("the %s job has ended as %s: %s", spec.Kind, job.State, job.Error)
	}
	return err
}
