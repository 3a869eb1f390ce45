package node

import (
	"context"
	"errors"
	"fmt"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/restore"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/jobs"
)

func newRestores(m *member) *restore.Service {
	n, c := m.n, restoreCluster{m}
	return restore.New(restore.Config{
		Node: m.self, Store: m.store, Engine: n.eng, Router: m.router, Meta: cluster.MetaKV{Router: m.router}, Gate: m.gate, Storage: n.cfg.Settings.Backup,
		Nodes: c.nodes, Dial: m.peers.Dial, Locate: c.locate, AtLeader: m.routes.AtLeader, Rules: c.rules, Split: c.split, Scatter: c.scatter,
		Clock: m.clock, Logger: m.log, Registerer: n.reg,
	})
}

// restoreCluster has the functions of restore.Config.
type restoreCluster struct{ m *member }

func (c restoreCluster) nodes() int {
	all := c.m.addresses.All()
	if _, ok := all[c.m.self]; ok {
		return len(all)
	}
	return len(all) + 1
}

func (c restoreCluster) locate(ctx context.Context, key []byte) (*base.Descriptor, error) {
	d, err := jobCluster(c).Find(ctx, key)
	if err != nil {
		return nil, err
	}
	now, err := c.m.shards.Status(ctx, d.Shard)
	if err != nil {
		return nil, err
	}
	if !now.Desc.Contains(key) {
		return nil, fmt.Errorf("the index does not have the last split of %s yet", d.Shard)
	}
	return now.Desc, nil
}

func (c restoreCluster) rules(ctx context.Context) (restore.SplitRules, error) {
	_, err := c.m.rules.refresh(ctx, c.m.dir, c.m.clock.Boot(), false)
	return func(key []byte) ([]byte, uint64) {
		limits := c.m.splitTarget(&base.Descriptor{Start: key})
		var groups []engine.KeyGroup
		if limits.count > 0 {
			groups = append(groups, engine.KeyGroup{Prefix: limits.prefix, Delimiter: limits.delimiter, Count: int(limits.count)})
		}
		start, _ := engine.GroupStart(key, groups)
		return start, limits.bytes
	}, err
}

func (c restoreCluster) split(ctx context.Context, d *base.Descriptor, keys [][]byte) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.LeaderTimeout)
	defer cancel()
	return jobCluster(c).Split(ctx, jobs.SplitCommand{Desc: d, Keys: keys})
}

func (c restoreCluster) scatter(ctx context.Context, span wire.Span) error {
	if d, err := jobCluster(c).Find(ctx, span.Start); err != nil || len(d.Replicas) >= c.nodes() {
		return err
	}
	spec := &pb.JobSpec{Kind: placement.JobScatter.String(), Start: span.Start, End: span.End}
	started, err := (&adminService{n: c.m.n}).StartJob(ctx, &pb.StartJobRequest{Spec: spec})
	if err != nil {
		return err
	}
	for ; ; pause(ctx, cluster.PollInterval) {
		switch j, err := c.m.dir.Job(ctx, placement.JobID(started.Job.JobId)); {
		case err != nil:
			return err
		case j.State == placement.JobFailed:
			return errors.New(j.Error)
		case j.State.Ended() || ctx.Err() != nil:
			return ctx.Err()
		}
	}
}

// restoreService passes restores to the member, which is made after the server.
type restoreService struct {
	pb.UnimplementedRestoreServiceServer
	n *Node
}

func registerRestores(n *Node) {
	pb.RegisterRestoreServiceServer(n.server, restoreService{n: n})
	registerOfMember(n, func(m *member) any { return m.restores }, pb.RestorePeerService_ServiceDesc)
}

// Restore implements RestoreService.
func (s restoreService) Restore(req *pb.RestoreRequest, out pb.RestoreService_RestoreServer) error {
	m, err := s.n.needMember()
	if err != nil {
		return err
	}
	return s.n.auth.RunRestore(req, out, m.restores.Restore)
}
