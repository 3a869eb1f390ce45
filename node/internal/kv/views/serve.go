package views

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// maxKeys bounds the keys of one GetInView.
	maxKeys = 1024
	// maxNamedFailures bounds the nodes that an error names.
	maxNamedFailures = 5
)

func checkID(id string) error {
	if _, err := strconv.ParseUint(id, 16, 64); err != nil || len(id) != 16 {
		return status.Errorf(codes.InvalidArgument, "view id %.32q: want 16 hex digits, as `shardctl views list` prints them", id)
	}
	return nil
}

// failures is what nodes have answered in place of serving a view.
type failures []error

// status returns what the reader is told, given how many nodes could have served. The view is lost only if that is certain.
func (f failures) status(id string, nodes int) error {
	var texts []string
	for _, err := range f {
		switch status.Code(err) {
		case codeClosed:
			return status.Errorf(codes.NotFound, "view %s: %s", id, longjob.Text(err))
		case codeNoCopy:
			nodes--
		}
		texts = append(texts, longjob.Text(err))
	}
	slices.Sort(texts)
	if more := len(texts) - maxNamedFailures; more > 1 {
		texts = append(texts[:maxNamedFailures], strconv.Itoa(more)+" more nodes have failed")
	}
	if nodes == 0 {
		return status.Errorf(codes.NotFound, "view %s: %s", id, cmp.Or(strings.Join(texts, "; "), "no node has a copy of one of its shards"))
	}
	return status.Errorf(codes.Unavailable, "no copy of view %s can be reached: %s", id, strings.Join(texts, "; "))
}

// find returns the plan of a view that the caller may use, or a part of it. It asks the other nodes if this one has none.
func (s *Service) find(ctx context.Context, id string) (*plan, error) {
	if err := checkID(id); err != nil {
		return nil, err
	}
	p := s.table.planOf(id)
	if p == nil {
		err := s.fetch(ctx, s.allNodes(), &pb.FetchPlanRequest{ViewId: id}, func(fetched *pb.ViewPlan) bool {
			p = newPlan(fetched)
			return true
		})
		if err != nil {
			return nil, err
		}
		s.table.cachePlan(p)
	}
	if c := callerOf(ctx); !c.Admin && c.Principal != p.Principal {
		return nil, status.Errorf(codes.PermissionDenied, "view %s can only be used by %s and by admins, not by %s",
			id, p.Owner, c.Name)
	}
	return p, nil
}

// GetInView implements ViewService.
func (s *Service) GetInView(ctx context.Context, req *pb.GetInViewRequest) (*pb.GetInViewResponse, error) {
	if len(req.Keys) == 0 || len(req.Keys) > maxKeys {
		return nil, status.Errorf(codes.InvalidArgument, "the request has %d keys, but must have 1 to %d", len(req.Keys), maxKeys)
	}
	p, err := s.find(ctx, req.ViewId)
	if err != nil {
		return nil, err
	}
	for _, k := range req.Keys {
		if len(k) == 0 || len(k) > base.MaxKeySize {
			return nil, status.Errorf(codes.InvalidArgument, "the key has %d bytes, but must have 1 to %d", len(k), base.MaxKeySize)
		}
		if !p.spans.Covers(wire.SpanOf(base.UserKey(k))) {
			return nil, status.Errorf(codes.OutOfRange, "%.64q is outside the ranges of view %s", k, p.ViewId)
		}
	}
	sh, err := s.locate(ctx, p, wire.SpanOf(base.UserKey(req.Keys[0])), false)
	if err != nil {
		return nil, err
	}
	resp, err := s.read(ctx, p, sh, &pb.ReadCopyRequest{Get: req})
	return resp.GetGet(), err
}

// ScanView implements ViewService.
func (s *Service) ScanView(ctx context.Context, req *pb.ScanViewRequest) (*pb.ScanViewResponse, error) {
	if req.Count && (req.Reverse || req.KeysOnly || req.Limit != 0) {
		return nil, status.Error(codes.InvalidArgument, "count cannot be combined with reverse, keys_only or limit")
	}
	if err := checkRange(req.Start, req.End); err != nil {
		return nil, err
	}
	p, err := s.find(ctx, req.ViewId)
	if err != nil {
		return nil, err
	}
	span := wire.UserSpan(req.Start, req.End)
	if !p.spans.Covers(span) {
		return nil, status.Errorf(codes.OutOfRange, "[%.64q, %.64q) extends outside the ranges of view %s",
			req.Start, req.End, p.ViewId)
	}
	ctx = scanqueue.Forward(ctx, callerOf(ctx).Name)
	sh, err := s.locate(ctx, p, span, req.Reverse)
	if err != nil {
		return nil, err
	}
	resp, err := s.read(ctx, p, sh, &pb.ReadCopyRequest{Scan: req})
	return resp.GetScan(), err
}

// read asks the copies of a shard one by one: this node's first, and last those on nodes that have failed before.
func (s *Service) read(ctx context.Context, p *plan, sh *pb.ViewShard, req *pb.ReadCopyRequest) (*pb.ReadCopyResponse, error) {
	rank := func(node uint64) int {
		switch {
		case base.StoreID(node) == s.cfg.Node:
			return 0
		case s.mu.shunned[base.StoreID(node)]:
			return 2
		}
		return 1
	}
	s.mu.Lock()
	nodes := slices.SortedStableFunc(slices.Values(sh.GetNodes()), func(a, b uint64) int { return rank(a) - rank(b) })
	s.mu.Unlock()
	var failed failures
	for _, node := range nodes {
		resp, err := bind(s, s.ReadCopy, peerClient.ReadCopy)(ctx, base.StoreID(node), req)
		if status.Code(err) == codeRestoring {
			return nil, err
		}
		s.mu.Lock()
		s.mu.shunned[base.StoreID(node)] = err != nil
		s.mu.Unlock()
		if err == nil {
			return resp, nil
		}
		if failed = append(failed, err); status.Code(err) == codeClosed || ctx.Err() != nil {
			break
		}
	}
	return nil, failed.status(p.ViewId, len(nodes))
}

// RenewView implements ViewService. It fails unless every shard has a copy that was renewed.
func (s *Service) RenewView(ctx context.Context, req *pb.RenewViewRequest) (*pb.RenewViewResponse, error) {
	p, err := s.find(ctx, req.ViewId)
	if err != nil {
		return nil, err
	}
	nodes := s.holders(p)
	replies := make(map[base.StoreID]longjob.Reply[pb.RenewCopyResponse])
	renew := &pb.RenewCopyRequest{ViewId: p.ViewId, WithPositions: p.isPart()}
	closed := callAll(s, bind(s, s.RenewCopy, peerClient.RenewCopy), toEach(nodes, renew)).Until(ctx,
		func(r longjob.Reply[pb.RenewCopyResponse]) bool {
			replies[r.Node] = r
			err = r.Err
			return status.Code(err) == codeClosed
		})
	if closed { // also if a node has missed that, whose copy would live on
		return nil, failures{err}.status(p.ViewId, 1)
	}
	suspects, ok := p.renewedBy(nodes, replies)
	if ok {
		return &pb.RenewViewResponse{}, nil
	}
	var failed failures
	for _, node := range suspects {
		if err := replies[node].Err; err != nil {
			failed = append(failed, err)
		}
	}
	return nil, failed.status(p.ViewId, len(suspects))
}

// renewedBy reports whether every shard has a copy that was renewed. If one has none, it returns the nodes that may have had one.
func (p *plan) renewedBy(asked []base.StoreID, replies map[base.StoreID]longjob.Reply[pb.RenewCopyResponse]) (suspects []base.StoreID, ok bool) {
	if !p.isPart() {
		for _, sh := range p.Shards {
			if !slices.ContainsFunc(sh.Nodes, func(n uint64) bool { return replies[base.StoreID(n)].Resp != nil }) {
				for _, n := range sh.Nodes {
					suspects = append(suspects, base.StoreID(n))
				}
				return suspects, false
			}
		}
		return nil, true
	}
	renewed := make([]bool, p.TotalShards)
	for _, node := range asked {
		resp := replies[node].Resp
		if resp == nil {
			suspects = append(suspects, node)
		}
		for _, position := range resp.GetPositions() {
			if position < p.TotalShards {
				renewed[position] = true
			}
		}
	}
	return suspects, !slices.Contains(renewed, false)
}

// CloseView implements ViewService. A node that cannot be reached frees its copy when that expires.
func (s *Service) CloseView(ctx context.Context, req *pb.CloseViewRequest) (*pb.CloseViewResponse, error) {
	if _, ok := readerID(req.ViewId); ok {
		return &pb.CloseViewResponse{}, s.closeReader(ctx, req.ViewId)
	}
	p, err := s.find(ctx, req.ViewId)
	if err != nil {
		return nil, err
	}
	by := cmp.Or(callerOf(ctx).Name, "its reader")
	if by != p.Owner {
		s.cfg.Logger.Info("view closed by a caller other than its owner", "view", p.ViewId, "owner", p.Owner, "by", by)
	}
	s.dropCopies(append(s.holders(p), s.cfg.Node), p.ViewId, by).Within(ctx, callTimeout, func(longjob.Reply[pb.DropCopyResponse]) {})
	return &pb.CloseViewResponse{}, nil
}

// ListViews implements ViewService.
func (s *Service) ListViews(ctx context.Context, _ *pb.ListViewsRequest) (*pb.ListViewsResponse, error) {
	views, silent := make(map[string]*pb.ViewInfo), s.allNodes()
	callAll(s, bind(s, s.ListCopies, peerClient.ListCopies), toEach(silent, &pb.ListCopiesRequest{})).Within(ctx, callTimeout,
		func(r longjob.Reply[pb.ListCopiesResponse]) {
			if r.Err == nil {
				silent = slices.DeleteFunc(silent, func(n base.StoreID) bool { return n == r.Node })
			}
			for _, v := range r.Resp.GetViews() {
				maps.Copy(v.KeptBytes, views[v.ViewId].GetKeptBytes())
				v.AgeMs = max(v.AgeMs, views[v.ViewId].GetAgeMs()) // a node may have restarted
				views[v.ViewId] = v
			}
		})
	resp := &pb.ListViewsResponse{Views: slices.SortedFunc(maps.Values(views), func(a, b *pb.ViewInfo) int {
		return cmp.Or(cmp.Compare(b.AgeMs, a.AgeMs), cmp.Compare(a.ViewId, b.ViewId))
	})}
	for _, node := range silent {
		resp.SilentNodes = append(resp.SilentNodes, uint64(node))
	}
	return resp, nil
}
