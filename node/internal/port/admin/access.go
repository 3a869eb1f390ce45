package admin

import (
	"cmp"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/node/internal/port/authz"
)

// Access handles the RPCs about the access document and quotas.
type Access struct {
	Meta        *cluster.Meta
	Authorizer  *authz.Authorizer
	Distributor *authz.Distributor
	Self        cluster.Self
	Clock       clock.Clock
}

func (s *Access) GetAccess(ctx context.Context, req *pb.GetAccessRequest) (*pb.GetAccessResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.GetAccess); !local {
		return resp, err
	}
	return s.Distributor.Get(ctx)
}

func (s *Access) ApplyAccess(ctx context.Context, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
	if resp, local, err := forward(ctx, s.Meta, req, pb.AdminServiceClient.ApplyAccess); !local {
		return resp, err
	}
	return s.Distributor.Apply(ctx, caller.Requester(ctx), req)
}

// ExplainAccess implements AdminService. It uses this node's copy of the document.
func (s *Access) ExplainAccess(ctx context.Context, req *pb.ExplainAccessRequest) (*pb.ExplainAccessResponse, error) {
	verb, ok := access.ParseVerb(cmp.Or(req.May, access.Read.String()))
	if !ok {
		return nil, status.Errorf(codes.InvalidArgument, "unknown verb %.32q, want read, write or watch", req.May)
	}
	principal, who := req.Principal, caller.Requester(ctx)
	if principal == "" && who.Node != 0 {
		return &pb.ExplainAccessResponse{Allowed: true, Why: "nodes may do everything"}, nil
	}
	principal = cmp.Or(principal, who.Principal)
	if err := access.CheckName(principal); err != nil && !who.Anonymous() {
		return nil, status.Errorf(codes.InvalidArgument, "principal %.64q %v", req.Principal, err)
	}
	on := access.Keys{From: req.Key, To: req.To}
	switch {
	case max(len(req.Key), len(req.To)) > base.MaxKeySize+1: // a bound may lie right behind a key
		return nil, status.Errorf(codes.InvalidArgument, "the key or bound has %d bytes; the limit is %d",
			max(len(req.Key), len(req.To)), base.MaxKeySize)
	case req.To == nil && (len(req.Key) == 0 || len(req.Key) > base.MaxKeySize):
		return nil, status.Errorf(codes.InvalidArgument, "key of %d bytes, want 1 to %d", len(req.Key), base.MaxKeySize)
	case req.To == nil:
		on = access.OneKey(req.Key)
	case on.Empty():
		return nil, status.Errorf(codes.InvalidArgument, "range start %.64q is not below its end %.64q", req.Key, req.To)
	}
	if err := s.Authorizer.CheckOpen(); err != nil {
		return &pb.ExplainAccessResponse{Why: err.Error()}, nil
	}
	h := s.Authorizer.Document()
	if h == nil {
		return &pb.ExplainAccessResponse{
			Allowed: true, Why: "there is no access document, so every caller that can connect may do everything",
		}, nil
	}
	x := h.Set.Explain(principal, verb, on)
	resp := &pb.ExplainAccessResponse{Allowed: x.Allowed, Why: x.Why, Remedy: x.Remedy, Version: h.Record.Version}
	for _, g := range x.Grants {
		resp.Grants = append(resp.Grants, &pb.AccessGrant{Grant: g.String(), Line: uint32(g.Line())})
	}
	for _, k := range x.Missing {
		resp.Missing = append(resp.Missing, k.String())
	}
	return resp, nil
}

func (s *Access) AccessUsage(context.Context, *pb.AccessUsageRequest) (*pb.AccessUsageResponse, error) {
	out := &pb.AccessUsageResponse{
		NodeId: uint64(s.Self.Store), Incarnation: s.Self.Incarnation, TimeUs: uint64(s.Clock.Boot().Microseconds()),
	}
	for _, u := range s.Authorizer.Quotas.Usage() {
		c := &pb.CallerUsage{Principal: u.Who.Principal, Host: u.Who.Host}
		for k := range quota.NumKinds {
			l := &pb.LimitUsage{Limit: k.String(), Used: uint64(max(u.Used[k], 0)), Refused: u.Refused[k]}
			if u.Limits[k] != quota.None {
				l.Most = uint64(u.Limits[k])
			}
			c.Limits = append(c.Limits, l)
		}
		out.Callers = append(out.Callers, c)
	}
	return out, nil
}
