package node

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/node/internal/caller"
)

// GetAccess implements AdminService.
func (s *adminService) GetAccess(ctx context.Context, req *pb.GetAccessRequest) (*pb.GetAccessResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, _ *pb.GetAccessRequest) (
		*pb.GetAccessResponse, error) {
		return m.access.Get(ctx)
	}, pb.AdminServiceClient.GetAccess)
}

// ApplyAccess implements AdminService.
func (s *adminService) ApplyAccess(ctx context.Context, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, req *pb.ApplyAccessRequest) (
		*pb.ApplyAccessResponse, error) {
		return m.access.Apply(ctx, caller.Requester(ctx), req)
	}, pb.AdminServiceClient.ApplyAccess)
}

// ExplainAccess implements AdminService. It answers by the document that this node decides by.
func (s *adminService) ExplainAccess(ctx context.Context, req *pb.ExplainAccessRequest) (*pb.ExplainAccessResponse, error) {
	if _, err := s.n.needMember(); err != nil {
		return nil, err
	}
	may := req.May
	if may == "" {
		may = access.Read.String()
	}
	verb, ok := access.ParseVerb(may)
	if !ok {
		return nil, status.Errorf(codes.InvalidArgument, "unknown verb %.32q, want read, write or watch", req.May)
	}
	principal, who := req.Principal, caller.Requester(ctx)
	if principal == "" && who.Node != 0 {
		return &pb.ExplainAccessResponse{Allowed: true, Why: "nodes may do everything"}, nil
	}
	if principal == "" {
		principal = who.Principal
	}
	if err := access.CheckName(principal); err != nil && !who.Anonymous() {
		return nil, status.Errorf(codes.InvalidArgument, "principal %.64q %v", req.Principal, err)
	}
	on := access.Keys{From: req.Key, To: req.To}
	switch {
	case max(len(req.Key), len(req.To)) > base.MaxKeySize+1: // a bound may lie right behind a key
		return nil, status.Errorf(codes.InvalidArgument, "key or bound of %d bytes, at most %d", max(len(req.Key), len(req.To)), base.MaxKeySize)
	case req.To == nil && (len(req.Key) == 0 || len(req.Key) > base.MaxKeySize):
		return nil, status.Errorf(codes.InvalidArgument, "key of %d bytes, want 1 to %d", len(req.Key), base.MaxKeySize)
	case req.To == nil:
		on = access.OneKey(req.Key)
	case on.Empty():
		return nil, status.Errorf(codes.InvalidArgument, "range start %q is not below its end %q", req.Key, req.To)
	}
	h := s.n.auth.Document()
	if h == nil {
		return &pb.ExplainAccessResponse{
			Allowed: true, Why: "there is no access document: everybody who can connect may do everything",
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
