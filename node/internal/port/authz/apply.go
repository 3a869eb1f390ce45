package authz

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/internal/call/caller"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
)

// Get returns the access document in the meta shard, and the live nodes that do not have it yet. Only the leader of the meta
// shard calls it.
func (s *Distributor) Get(ctx context.Context) (*pb.GetAccessResponse, error) {
	if err := s.refresh(ctx, 0); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	h := s.cfg.Authorizer.Document()
	if h == nil {
		return &pb.GetAccessResponse{}, nil
	}
	live, err := s.cfg.LiveNodes(ctx)
	if err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	return &pb.GetAccessResponse{
		Yaml: h.Record.YAML, Version: h.Record.Version, AppliedBy: h.Record.By, AppliedUnixMs: h.Record.UnixMS,
		Behind: s.behind(live, h.Record.Version),
	}, nil
}

// Apply validates a document from who, writes it to the meta shard as the next version, and waits briefly for the live nodes
// to confirm it. Only the leader of the meta shard calls it.
func (s *Distributor) Apply(ctx context.Context, who caller.Identity, req *pb.ApplyAccessRequest) (*pb.ApplyAccessResponse, error) {
	next, err := access.ParseNew("access document", []byte(req.Yaml))
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	var live []uint64 // a dry run waits for no node
	if !req.DryRun {
		if live, err = s.cfg.LiveNodes(ctx); err != nil {
			return nil, cluster.DirectoryStatus(err)
		}
	}
	if err := s.refresh(ctx, 0); err != nil {
		return nil, cluster.DirectoryStatus(err)
	}
	var old *access.Document
	var now placement.Access
	if h := s.cfg.Authorizer.Document(); h != nil {
		old, now = h.Set.Document(), h.Record
		text, err := access.WithVersion(req.Yaml, now.Version)
		if err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
		if text == now.YAML { // already applied, perhaps by an attempt whose response was lost
			return &pb.ApplyAccessResponse{Version: now.Version, Behind: s.Await(ctx, live, now.Version)}, nil
		}
	}
	resp := &pb.ApplyAccessResponse{Version: now.Version}
	resp.Diff = access.Diff(old, next)
	switch {
	case req.Version != nil && *req.Version != now.Version:
		return nil, staleAccess(now.Version, *req.Version)
	case next.Version != 0 && next.Version != now.Version:
		return nil, staleAccess(now.Version, next.Version)
	}
	resp.Warnings = accessWarnings(old, next, who)
	refusal := s.checkChange(who, req.Yaml, now.Version+1)
	if req.DryRun && status.Code(refusal) != codes.InvalidArgument {
		if refusal != nil { // only a warning, because `shardctl access apply --dry-run` still needs the changes
			resp.Warnings = append(resp.Warnings, "error: "+status.Convert(refusal).Message())
		}
		return resp, nil
	}
	if refusal != nil {
		return nil, refusal
	}
	rec, err := s.cfg.Directory.UpdateAccess(ctx, func(present placement.Access) (placement.Access, error) {
		if present.Version != now.Version {
			return present, fmt.Errorf("the access document has changed to version %d since version %d was read: %w",
				present.Version, now.Version, placement.ErrStale)
		}
		text, err := access.WithVersion(req.Yaml, now.Version+1)
		return placement.Access{
			Version: now.Version + 1, YAML: text, By: who.String(), UnixMS: uint64(s.cfg.Clock.Wall().UnixMilli()),
		}, err
	})
	switch {
	case errors.Is(err, placement.ErrStale):
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	case err != nil:
		return nil, cluster.WriteStatus(err)
	}
	resp.Version = rec.Version
	s.cfg.Logger.Info("access document applied", "version", rec.Version, "by", rec.By, "changes", len(resp.Diff))
	s.cfg.Authorizer.Receive(rec.Append(nil))
	if own := s.cfg.Certificate; own != nil && s.cfg.Authorizer.Document().Set.RevokedSerial(own.Serial()) {
		resp.Behind = s.behind(live, rec.Version) // this node is revoked, so no node will confirm to it
		return resp, nil
	}
	resp.Behind = s.Await(ctx, live, rec.Version)
	return resp, nil
}

// checkChange returns why a valid document cannot be stored as the given version, or nil if it can.
func (s *Distributor) checkChange(who caller.Identity, yaml string, version uint64) error {
	text, err := access.WithVersion(yaml, version)
	switch {
	case err != nil:
		return status.Error(codes.InvalidArgument, err.Error())
	case len(text) > placement.MaxAccess:
		return status.Errorf(codes.InvalidArgument,
			"the access document has %d bytes; the limit is %d", len(text), placement.MaxAccess)
	case who.Anonymous():
		return status.Error(codes.FailedPrecondition, "applying an access document requires a client certificate: afterwards, "+
			"callers without a certificate may do nothing, so you could not undo the change")
	}
	return nil
}

func staleAccess(is, named uint64) error {
	if is == 0 {
		return status.Errorf(codes.FailedPrecondition, "there is no access document yet, but yours is based on version %d: "+
			"remove its version line to apply it as the first document", named)
	}
	return status.Errorf(codes.FailedPrecondition, "the access document has version %d, but yours is based on version %d: "+
		"get the current document and make your change in it", is, named)
}

// accessWarnings returns the effects of a document that its author may not intend.
func accessWarnings(old, next *access.Document, who caller.Identity) (out []string) {
	if old == nil {
		out = append(out, "this is the first access document: once it is applied, everything that it does not allow is denied")
	}
	if admins := next.Admins(); who.Principal != "" && !slices.Contains(admins, who.Principal) {
		out = append(out, fmt.Sprintf("you are %s, and will not be an admin: only %s can undo this change", who.Principal, admins[0]))
	}
	for _, p := range next.Principals {
		if len(p.Grants) == 0 {
			out = append(out, fmt.Sprintf("principal %s has no grants, so it may do nothing", p.Name))
		}
	}
	return slices.Concat(out, keyspaceWarnings(old, next), access.Doubts(old, next))
}
