package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// GetAccess implements AdminService.
func (s *adminService) GetAccess(ctx context.Context, req *pb.GetAccessRequest) (*pb.GetAccessResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, _ *pb.GetAccessRequest) (
		*pb.GetAccessResponse, error) {
		if err := m.access.refresh(ctx, 0); err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		h := m.access.held.Load()
		if h == nil {
			return &pb.GetAccessResponse{}, nil
		}
		live, err := m.access.liveNodes(ctx)
		if err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
		return &pb.GetAccessResponse{
			Yaml: h.record.YAML, Version: h.record.Version, AppliedBy: h.record.By, AppliedUnixMs: h.record.UnixMS,
			Behind: m.access.behind(live, h.record.Version),
		}, nil
	}, pb.AdminServiceClient.GetAccess)
}

// ApplyAccess implements AdminService.
func (s *adminService) ApplyAccess(ctx context.Context, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
	return callMetaLeader(ctx, s.n, req, func(ctx context.Context, m *member, req *pb.ApplyAccessRequest) (
		*pb.ApplyAccessResponse, error) {
		return applyAccess(ctx, m, caller.Requester(ctx), req)
	}, pb.AdminServiceClient.ApplyAccess)
}

func applyAccess(ctx context.Context, m *member, who caller.Identity, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
	next, err := access.ParseNew("access document", []byte(req.Yaml))
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	var live []uint64 // none is waited for in a dry run
	if !req.DryRun {
		if live, err = m.access.liveNodes(ctx); err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
	}
	if err := m.access.refresh(ctx, 0); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	var old *access.Document
	var now placement.Access
	if h := m.access.held.Load(); h != nil {
		old, now = h.set.Document(), h.record
		text, err := access.WithVersion(req.Yaml, now.Version)
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		if text == now.YAML { // perhaps by an earlier attempt whose answer was lost
			return &pb.ApplyAccessResponse{Version: now.Version, Behind: m.access.await(ctx, live, now.Version)}, nil
		}
	}
	resp := &pb.ApplyAccessResponse{Version: now.Version}
	resp.Diff = access.Diff(old, next)
	for _, v := range []struct {
		named bool
		is    uint64
	}{{req.Version != nil, req.GetVersion()}, {next.Version != 0, next.Version}} {
		if v.named && v.is != now.Version {
			return nil, staleAccess(now.Version, v.is)
		}
	}
	resp.Warnings = accessWarnings(old, next, who)
	refusal := whyNoAccessChange(m, who, req.Yaml, now.Version+1)
	if req.DryRun && status.Code(refusal) != codes.InvalidArgument {
		if refusal != nil { // not an error of the call, since `shardctl access diff` wants the changes all the same
			resp.Warnings = append(resp.Warnings, "error: "+status.Convert(refusal).Message())
		}
		return resp, nil
	}
	if refusal != nil {
		return nil, refusal
	}
	rec, err := m.dir.UpdateAccess(ctx, func(present placement.Access) (placement.Access, error) {
		if present.Version != now.Version {
			return present, fmt.Errorf("the access document has version %d by now, not %d: %w", present.Version, now.Version,
				placement.ErrStale)
		}
		text, err := access.WithVersion(req.Yaml, now.Version+1)
		return placement.Access{
			Version: now.Version + 1, YAML: text, By: who.String(), UnixMS: uint64(m.clock.Wall().UnixMilli()),
		}, err
	})
	switch {
	case errors.Is(err, placement.ErrStale):
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	case err != nil:
		return nil, cluster.WriteStatus(err)
	}
	resp.Version = rec.Version
	m.log.Info("access document applied", "version", rec.Version, "by", rec.By, "changes", len(resp.Diff))
	encoded := rec.Append(nil)
	m.access.take(&encoded)
	if own := m.n.secure.own; own != nil && m.access.held.Load().set.RevokedSerial(own.Serial()) {
		resp.Behind = m.access.behind(live, rec.Version) // whoever knows of it does not wait for the answer of this node any more
		return resp, nil
	}
	resp.Behind = m.access.await(ctx, live, rec.Version)
	return resp, nil
}

// whyNoAccessChange returns the status with which a valid document is refused as the given version, or nil.
func whyNoAccessChange(m *member, who caller.Identity, yaml string, version uint64) error {
	text, err := access.WithVersion(yaml, version)
	switch {
	case err != nil:
		return status.Error(codes.InvalidArgument, err.Error())
	case len(text) > placement.MaxAccess:
		return status.Errorf(codes.InvalidArgument, "access document of %d bytes, at most %d", len(text), placement.MaxAccess)
	case !m.gate.Allows(clusterversion.V2):
		return status.Error(codes.FailedPrecondition, "some nodes run a release that knows no access document, and would "+
			"allow everything: finish the upgrade first (shardctl upgrade status)")
	case who.Anonymous():
		return status.Error(codes.FailedPrecondition, "whoever applies an access document has to show a certificate: from "+
			"then on callers without one may do nothing, and you could not take it back")
	}
	return nil
}

func staleAccess(is, named uint64) error {
	if is == 0 {
		return status.Errorf(codes.FailedPrecondition, "there is no access document yet, and this one was made from version %d: "+
			"remove its line version, if it is to be the first", named)
	}
	return status.Errorf(codes.FailedPrecondition, "the access document has version %d, and this one was made from version %d: "+
		"get it again, and put your change into that", is, named)
}

// accessWarnings says what a document does that its author may not have meant.
func accessWarnings(old, next *access.Document, who caller.Identity) (out []string) {
	if old == nil {
		out = append(out, "this is the first access document: from then on everything is denied that it does not allow")
	}
	if admins := next.Admins(); who.Principal != "" && !slices.Contains(admins, who.Principal) {
		out = append(out, fmt.Sprintf("you are %s, and will not be an admin: only %s can change it back", who.Principal, admins[0]))
	}
	for _, p := range next.Principals {
		if len(p.Grants) == 0 {
			out = append(out, fmt.Sprintf("principal %s has no grants: it may do nothing", p.Name))
		}
	}
	return append(out, access.Doubts(old, next)...)
}

// ExplainAccess implements AdminService. It answers by the document that this node decides by.
func (s *adminService) ExplainAccess(ctx context.Context, req *pb.ExplainAccessRequest) (*pb.ExplainAccessResponse, error) {
	m, err := s.n.needMember()
	if err != nil {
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
	h := m.access.held.Load()
	if h == nil {
		return &pb.ExplainAccessResponse{
			Allowed: true, Why: "there is no access document: everybody who can connect may do everything",
		}, nil
	}
	x := h.set.Explain(principal, verb, on)
	resp := &pb.ExplainAccessResponse{Allowed: x.Allowed, Why: x.Why, Remedy: x.Remedy, Version: h.record.Version}
	for _, g := range x.Grants {
		resp.Grants = append(resp.Grants, &pb.AccessGrant{Grant: g.String(), Line: uint32(g.Line())})
	}
	for _, k := range x.Missing {
		resp.Missing = append(resp.Missing, k.String())
	}
	return resp, nil
}
