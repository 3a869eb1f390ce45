package node

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/shard"
)

// The leader of a shard splits it. The request brings the ids of the new shards, so that a repeated request finds the
// work of the first. The meta leader hears of an applied split at once, and not with the next regular report.

// splits splits the shards that this store leads, and chooses where.
type splits struct {
	m        *member
	choosing semaphore // of searches for keys
}

func newSplits(m *member) *splits { return &splits{m: m, choosing: make(semaphore, choosers)} }

// SplitShard implements InternalService.
func (s *internalService) SplitShard(ctx context.Context, req *pb.SplitShardRequest) (*pb.SplitShardResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	descs, err := m.splits.split(ctx, req)
	var not *cluster.NotLeaderError
	switch {
	case errors.As(err, &not):
		return &pb.SplitShardResponse{NotLeader: true, Leader: uint64(not.Leader)}, nil
	case err != nil:
		return nil, err
	}
	resp := &pb.SplitShardResponse{}
	for _, d := range descs {
		resp.Descriptors = append(resp.Descriptors, d.Append(nil))
	}
	return resp, nil
}

// split splits a shard that this store leads, and returns the descriptors of its parts from left to right.
// *cluster.NotLeaderError: it does not lead. Other errors are gRPC statuses. FailedPrecondition is a refusal that stands, Aborted
// one that may pass. After Unknown the shard may be split or not: look at it, then decide.
func (sp *splits) split(ctx context.Context, req *pb.SplitShardRequest) ([]*base.Descriptor, error) {
	id := base.ShardID(req.ShardId)
	if done := sp.before(req); done != nil {
		return done, nil
	}
	sides, err := sp.sides(ctx, req)
	if err != nil {
		return nil, err
	}
	epoch := base.Epoch{ConfVer: req.ConfVer, Version: req.Version}
	left, rights, err := sp.m.store.Split(ctx, id, epoch, sides)
	if err != nil {
		return nil, boundaryStatus(err)
	}
	return append([]*base.Descriptor{left}, rights...), nil
}

// before returns the parts of a split that the leader chose the keys of and that has happened, nil if it has not.
func (sp *splits) before(req *pb.SplitShardRequest) (out []*base.Descriptor) {
	if len(req.Keys) > 0 {
		return nil // Split itself finds out
	}
	left, ok := sp.m.store.Descriptor(base.ShardID(req.ShardId))
	if !ok {
		return nil
	}
	for _, id := range req.NewShardIds {
		if d, ok := sp.m.store.Descriptor(base.ShardID(id)); ok {
			out = append(out, d)
		}
	}
	if out == nil {
		return nil
	}
	return append([]*base.Descriptor{left}, out...)
}

// sides turns a request into keys. It takes them from the request, or has the leader choose them.
func (sp *splits) sides(ctx context.Context, req *pb.SplitShardRequest) ([]shard.SplitSide, error) {
	keys := req.Keys
	var shares []uint32
	if len(keys) == 0 {
		chosen, err := sp.chooseKeys(ctx, req)
		if err != nil {
			return nil, err
		}
		keys, shares = chosen.keys, chosen.shares
	}
	if len(req.NewShardIds) == 0 { // checked after the keys are chosen, since a dry run sends none: see splitObstacles
		return nil, status.Errorf(codes.InvalidArgument, "split s%d: no ids for new shards", req.ShardId)
	}
	if len(keys) > len(req.NewShardIds) {
		return nil, status.Errorf(codes.InvalidArgument, "split s%d: %d keys, but ids for %d new shards",
			req.ShardId, len(keys), len(req.NewShardIds))
	}
	sides := make([]shard.SplitSide, len(keys))
	for i, key := range keys {
		// Of what lies between keys that are given, nothing better is known than that equal parts were wanted.
		share := uint32(wire.SplitShares / (len(keys) + 1))
		if shares != nil {
			share = shares[i+1]
		}
		sides[i] = shard.SplitSide{ID: base.ShardID(req.NewShardIds[i]), Start: key, Share: share}
	}
	return sides, nil
}

// boundaryStatus maps errors of boundary commands.
func boundaryStatus(err error) error {
	var refused *shard.BoundaryError
	switch {
	case errors.As(err, &refused) && refused.Retry:
		return status.Error(codes.Aborted, err.Error())
	case errors.As(err, &refused):
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, shard.ErrAmbiguousBoundary):
		return status.Error(codes.Unknown, err.Error())
	}
	return cluster.LeadStatus(err)
}

// maxSplitParts bounds the new shards of one split that the leader chooses.
const maxSplitParts = 64

// splitLimits say where a shard may be split and how large the parts should be.
type splitLimits struct {
	bytes     uint64
	delimiter []byte
	count     uint32
	prefix    []byte
}

// target is what the rules and settings say of the splits of a shard.
func (sp *splits) target(d *base.Descriptor) splitLimits {
	p := sp.m.rules.get()
	e := p.effective(d.Start)
	out := splitLimits{bytes: p.planConfig().SplitBytes}
	if e.SplitSize > 0 {
		out.bytes = uint64(e.SplitSize)
	}
	prefix, delimiter, count := e.GroupPrefix()
	out.prefix, out.delimiter, out.count = prefix, delimiter, uint32(count)
	return out
}

// Keys that a shard's leader chooses: where to split by size or by load, and which are the busiest.

// chosenKeys are where to split, with each part's share of the whole, the left one's first, in millionths.
type chosenKeys struct {
	keys   [][]byte
	shares []uint32
}

// choosers bounds what looks for keys at the same time: each may scan the keys of a shard.
const choosers = 2

// chooseKeys chooses the keys of a split that names none: by size or by load, never inside a group of keys, and no more
// than there are ids for. *cluster.NotLeaderError: this store does not lead the shard. FailedPrecondition: there is no such key,
// unless the data or the load changes. Aborted: too little is known yet.
func (sp *splits) chooseKeys(ctx context.Context, req *pb.SplitShardRequest) (chosenKeys, error) {
	id := base.ShardID(req.ShardId)
	d, ok := sp.m.store.Descriptor(id)
	if !ok {
		return chosenKeys{}, &cluster.NotLeaderError{}
	}
	if want := (base.Epoch{ConfVer: req.ConfVer, Version: req.Version}); d.Epoch != want {
		// Split would find out, but a scan comes before it.
		return chosenKeys{}, status.Errorf(codes.FailedPrecondition, "split %s: its epoch is %s, not %s", id, d.Epoch, want)
	}
	var groups []engine.KeyGroup
	if req.GroupCount > 0 {
		if len(req.GroupDelimiter) == 0 {
			return chosenKeys{}, status.Errorf(codes.InvalidArgument, "split %s: a group of keys without a delimiter", id)
		}
		groups = []engine.KeyGroup{{
			Prefix: req.GroupPrefix, Delimiter: req.GroupDelimiter, Count: int(min(req.GroupCount, base.MaxKeySize)),
		}}
	}
	switch req.By {
	case "", "size":
		return sp.keysBySize(ctx, req, groups)
	case "load":
		return sp.keysByLoad(id, groups)
	}
	return chosenKeys{}, status.Errorf(codes.InvalidArgument, "split %s by %q: want size or load", id, req.By)
}

func (sp *splits) keysBySize(ctx context.Context, req *pb.SplitShardRequest, groups []engine.KeyGroup) (chosenKeys, error) {
	if err := sp.choosing.acquire(ctx); err != nil {
		return chosenKeys{}, status.FromContextError(err).Err()
	}
	defer sp.choosing.release()
	id := base.ShardID(req.ShardId)
	div, err := sp.m.store.SplitKeys(ctx, id, engine.SplitOptions{
		Parts: int(min(req.Parts, 1<<16)), TargetBytes: req.TargetBytes, MaxKeys: max(len(req.NewShardIds), 1), Groups: groups,
	})
	switch {
	case errors.Is(err, engine.ErrOneGroup):
		return chosenKeys{}, status.Errorf(codes.FailedPrecondition,
			"split %s: all of its keys are one group that the rules keep together", id)
	case errors.Is(err, engine.ErrTooFewKeys):
		return chosenKeys{}, status.Errorf(codes.FailedPrecondition, "split %s: it has less than two keys", id)
	case errors.Is(err, engine.ErrCorrupt):
		return chosenKeys{}, status.Errorf(codes.DataLoss, "split %s: %v", id, err)
	case err != nil:
		return chosenKeys{}, cluster.LeadStatus(err)
	}
	return chosenKeys{keys: div.Keys, shares: sharesOf(div.Bytes)}, nil
}

// sharesOf turns the sizes of parts into millionths of the whole that add up to it.
func sharesOf(sizes []uint64) []uint32 {
	var total float64
	for _, n := range sizes {
		total += float64(n)
	}
	out := make([]uint32, len(sizes))
	rest := uint32(wire.SplitShares)
	for i, n := range sizes {
		part := uint32(wire.SplitShares / len(sizes))
		if total > 0 {
			part = uint32(float64(n) / total * wire.SplitShares)
		}
		out[i] = min(part, rest)
		rest -= out[i]
	}
	out[0] += rest
	return out
}

func (sp *splits) keysByLoad(id base.ShardID, groups []engine.KeyGroup) (chosenKeys, error) {
	v, err := sp.m.store.LoadSplit(id, groups...)
	switch {
	case err != nil:
		return chosenKeys{}, cluster.LeadStatus(err)
	case v.Key != nil:
		left := uint32((v.Left + v.Across/2) * wire.SplitShares)
		return chosenKeys{keys: [][]byte{v.Key}, shares: []uint32{left, wire.SplitShares - left}}, nil
	case v.HotKey != nil:
		return chosenKeys{}, status.Errorf(codes.FailedPrecondition,
			"split %s by load: key %x has %.0f%% of it, so that no split helps", id, v.HotKey, 100*v.HotShare)
	case v.Samples == 0:
		return chosenKeys{}, status.Errorf(codes.Aborted, "split %s by load: too few requests lately to tell where", id)
	}
	return chosenKeys{}, status.Errorf(codes.FailedPrecondition,
		"split %s by load: of %d sampled requests no key leaves enough on both sides", id, v.Samples)
}

const (
	keysHot  = "hot"
	keysEven = "even"
	maxKeys  = 1000
)

// ShardKeys implements InternalService.
func (s *internalService) ShardKeys(ctx context.Context, req *pb.ShardKeysRequest) (*pb.ShardKeysResponse, error) {
	m, err := s.member(ctx, req.ClusterId)
	if err != nil {
		return nil, err
	}
	resp, err := m.splits.keys(ctx, base.ShardID(req.ShardId), req.What, int(min(req.Limit, maxKeys)))
	var not *cluster.NotLeaderError
	if errors.As(err, &not) {
		return &pb.ShardKeysResponse{NotLeader: true, Leader: uint64(not.Leader)}, nil
	}
	return resp, err
}

// keys answers at the leader; *cluster.NotLeaderError if this store is not.
func (sp *splits) keys(ctx context.Context, id base.ShardID, what string, limit int) (*pb.ShardKeysResponse, error) {
	resp := &pb.ShardKeysResponse{}
	switch what {
	case keysHot:
		if limit == 0 {
			limit = hotKeys
		}
		keys, sampled, err := sp.m.store.HotKeys(id, limit)
		if err != nil {
			return nil, cluster.LeadStatus(err)
		}
		resp.Sampled = sampled
		for _, k := range keys {
			resp.Keys = append(resp.Keys, &pb.HotKey{Key: k.Key, Share: k.Share, Error: k.Error})
		}
	case keysEven:
		if limit == 0 {
			return nil, status.Errorf(codes.InvalidArgument, "keys of %s: how many?", id)
		}
		if err := sp.choosing.acquire(ctx); err != nil {
			return nil, status.FromContextError(err).Err()
		}
		defer sp.choosing.release()
		keys, err := sp.m.store.SampleKeys(ctx, id, limit)
		if err != nil && !errors.Is(err, engine.ErrTooFewKeys) && !errors.Is(err, engine.ErrOneGroup) {
			return nil, cluster.LeadStatus(err)
		}
		for _, k := range keys {
			resp.Keys = append(resp.Keys, &pb.HotKey{Key: k})
		}
	default:
		return nil, status.Errorf(codes.InvalidArgument, "keys of %s: %q is neither %s nor %s", id, what, keysHot, keysEven)
	}
	return resp, nil
}

// semaphore bounds how many callers go on at the same time.
type semaphore chan struct{}

func (t semaphore) acquire(ctx context.Context) error {
	select {
	case t <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for a turn: %w", ctx.Err())
	}
}

func (t semaphore) release() { <-t }

// splitLimits returns the limits from this node's settings, which hold until the meta leader sends those of the cluster.
func (s *Settings) splitLimits() shard.SplitLimits {
	return shard.SplitLimits{Bytes: s.SplitBytes, Requests: s.SplitLoadRequests, RequestBytes: s.SplitLoadBytes}
}

// neverSplit is a size, or a rate, that nothing reaches.
const neverSplit = 1 << 60

// settings returns the cluster's limits for the other nodes, nil while the meta leader does not know them. The largest
// size of all rules counts for all shards: no shard may refuse writes below the size at which it splits.
func (sp *splits) settings() (size *uint64, requests *float64) {
	p, known := sp.m.rules.known()
	if !known {
		return nil, nil
	}
	cfg := p.planConfig()
	bytes, rate := cfg.SplitBytes, float64(cfg.SplitRequests)
	for i := range p.set.Rules {
		bytes = max(bytes, uint64(p.set.Rule(i).SplitSize))
	}
	if bytes >= neverSplit {
		bytes = 0
	}
	if rate >= neverSplit {
		rate = 0
	}
	return &bytes, &rate
}

// applySettings takes the cluster's limits over from the meta leader.
func (sp *splits) applySettings(size *uint64, requests *float64) {
	if size == nil || requests == nil {
		return
	}
	l := sp.m.n.cfg.Settings.splitLimits()
	if l.Bytes = int64(*size); l.Bytes == 0 {
		l.Bytes = -1
	}
	if l.Requests = *requests; l.Requests == 0 {
		l.Requests = -1
	}
	sp.m.store.SetSplitLimits(l)
}
