package backups

import (
	"context"
	"crypto/rand"
	"slices"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// Every node tracks the keys that are written after the moment of a backup, so that the next one reads only those (B4).
//
//	Begin  before a view is opened, each node begins a tracker under a random token
//	Name   the nodes that have answered by then rename it to the view; a later response may stand for a later beginning
//	Keep   when the backup is complete, the older trackers of its target go
//
// No replica is ahead of what is committed. So whatever changes a row after the moment comes to this store after Begin, as an
// entry or within a snapshot, whether or not the node has a copy of that view. Calls that are lost only cost reading.

const (
	// maxTrackers bounds the work of writes, and how thin the trackers' memory is spread.
	maxTrackers = 8
	// trackFor lets weekly backups build on each other, and ends the cost of one that nothing follows.
	trackFor = 8 * 24 * time.Hour
)

type tracker struct {
	*engine.WriteTracker
	target *pb.BackupSpec
	name   string // a token, then a view
	expiry *time.Timer
}

// trackers has those of a node, the oldest first.
type trackers struct {
	mu   sync.Mutex
	list []*tracker
}

func (ts *trackers) drop(unwanted func(*tracker) bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.list = slices.DeleteFunc(ts.list, func(t *tracker) bool {
		if !unwanted(t) {
			return false
		}
		t.expiry.Stop()
		t.Close()
		return true
	})
}

func (ts *trackers) add(t *tracker) {
	ts.mu.Lock()
	t.expiry = time.AfterFunc(trackFor, func() { ts.drop(func(o *tracker) bool { return o == t }) })
	ts.list = append(ts.list, t)
	surplus := slices.Clone(ts.list[:max(0, len(ts.list)-maxTrackers)])
	ts.mu.Unlock()
	ts.drop(func(o *tracker) bool { return slices.Contains(surplus, o) })
}

func (ts *trackers) rename(from, to string) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if t := find(ts.list, func(t *tracker) bool { return t.name == from }); t != nil {
		t.name = to
	}
}

func (ts *trackers) named(name string) *tracker {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	return find(ts.list, func(t *tracker) bool { return t.name == name })
}

// routingSpan returns the routing keys of a span of user keys.
func routingSpan(s backup.Span) wire.Span { return wire.UserSpan(s.Start, s.End) }

// TrackWrites implements BackupPeerService.
func (s *Service) TrackWrites(ctx context.Context, req *pb.TrackWritesRequest) (*pb.TrackWritesResponse, error) {
	if req.Target == nil {
		return nil, invalid("tracking writes requires a backup target")
	}
	if req.ViewId != "" {
		s.trackers.rename(req.Token, req.ViewId)
		return &pb.TrackWritesResponse{}, nil
	}
	s.trackers.drop(func(t *tracker) bool {
		return sameTarget(t.target, req.Target) && !slices.Contains(req.KeepViews, t.name)
	})
	if req.Token != "" {
		t, err := s.cfg.Engine.TrackWrites(ctx, routingSpan(spanOf(req.Target)))
		if err != nil {
			return nil, errcode.Status(err)
		}
		s.trackers.add(&tracker{WriteTracker: t, target: req.Target, name: req.Token})
	}
	return &pb.TrackWritesResponse{}, nil
}

// nodes returns all nodes of the cluster.
func (s *Service) nodes() []base.StoreID {
	return slices.Compact(slices.Sorted(slices.Values(append(slices.Clone(s.cfg.Peers()), s.cfg.Node))))
}

// trackAt calls TrackWrites at nodes, and returns those that have done it.
func (j *job) trackAt(ctx context.Context, nodes []base.StoreID, req *pb.TrackWritesRequest) (tracking []base.StoreID) {
	req.Target = j.claimed.Spec
	for _, r := range longjob.Bind(j.s.peers(), j.s.TrackWrites, peerClient.TrackWrites).AskAll(ctx, askTimeout, nodes, req) {
		if r.Err == nil {
			tracking = append(tracking, r.Node)
		}
	}
	return tracking
}

// openTracked opens the view of a backup, with the steps Begin and Name around it.
func (c *copier) openTracked(ctx context.Context, req *pb.OpenViewRequest) (*pb.OpenViewResponse, error) {
	begin := &pb.TrackWritesRequest{Token: rand.Text()}
	for _, sh := range c.known {
		if !slices.Contains(begin.KeepViews, sh.View) {
			begin.KeepViews = append(begin.KeepViews, sh.View)
		}
	}
	tracking := c.trackAt(ctx, c.s.nodes(), begin)
	opened, err := c.s.cfg.Views.OpenView(ctx, req)
	if err == nil {
		c.trackAt(ctx, tracking, &pb.TrackWritesRequest{Token: begin.Token, ViewId: opened.ViewId})
	}
	return opened, err
}

// members returns at least those shards of the view that the task has keys of.
func (w *shardWriter) members(ctx context.Context) ([]*pb.ViewShard, error) {
	if shards := w.s.cfg.Shards; shards != nil {
		return shards(ctx, w.shard.View, w.shard.Start, w.shard.End)
	}
	plan, err := w.s.cfg.Views.Plan(ctx, w.shard.View)
	return plan.GetShards(), err
}

// changes returns the parts of the shard or run that may differ from its earlier files. That includes all of a changed shard if
// this node cannot tell.
func (w *shardWriter) changes(ctx context.Context) ([]backup.Span, error) {
	sh := &w.shard
	if len(sh.Files)+len(sh.Lists) == 0 {
		return nil, nil
	}
	members, err := w.members(ctx)
	if err != nil {
		return nil, err
	}
	var written wire.Spans
	whole, tracked, untracked := routingSpan(sh.Span), false, 0
	if t := w.s.trackers.named(w.req.BaseViewId); t != nil {
		written, tracked = t.Written(whole)
	}
	unchanged := slices.Sorted(slices.Values(w.req.UnchangedShardIds))
	for _, vs := range members {
		span, ok := whole.Within(vs.Start, vs.End)
		if !ok {
			continue
		}
		if _, skip := slices.BinarySearch(unchanged, vs.ShardId); skip {
			continue
		}
		if !slices.Contains(vs.Nodes, uint64(w.s.cfg.Node)) { // this store may not have seen the writes (B4)
			written = append(written, span)
		} else if !tracked {
			written = append(written, span)
			untracked++
		}
		// Open batches that count are not written yet. Those of the earlier view are by now, or still count.
		for _, participant := range vs.Parts {
			if s, ok := span.Within(participant.Start, participant.End); ok {
				written = append(written, s)
			}
		}
	}
	if untracked > 0 {
		w.s.metrics.untracked.Add(float64(untracked))
		w.s.cfg.Logger.Info("backup reads a changed shard in full: this node has not tracked the writes since the previous backup",
			"job", w.req.Id, "shard", base.ShardID(sh.ID).String(), "shards", untracked)
	}
	var changed []backup.Span
	for _, s := range wire.Union(written) {
		changed = append(changed, backup.Span{Start: s.Start[1:], End: s.End[1:]})
	}
	return changed, nil
}
