package main

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
)

// fakeAccess is the access document of a fakeCluster, guarded by its mutex.
type fakeAccess struct {
	text    string
	version uint64
}

func (f *fakeCluster) GetAccess(context.Context, *sharddv1.GetAccessRequest) (*sharddv1.GetAccessResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	r := &sharddv1.GetAccessResponse{Yaml: f.access.text, Version: f.access.version}
	if r.Version > 0 {
		r.AppliedBy, r.AppliedUnixMs = "ops", 1_700_000_000_000
	}
	if r.Version == 1 {
		r.Behind = []uint64{3}
	}
	return r, nil
}

// ApplyAccess leaves n3 behind at the first document.
func (f *fakeCluster) ApplyAccess(_ context.Context, r *sharddv1.ApplyAccessRequest) (*sharddv1.ApplyAccessResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next, err := access.Parse("access document", []byte(r.GetYaml()))
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if v := next.Version; v != 0 && v != f.access.version {
		return nil, status.Errorf(codes.FailedPrecondition, "the access document has version %d, but yours is based on "+
			"version %d: get the current document and make your change in it", f.access.version, v)
	}
	var old *access.Document
	resp := &sharddv1.ApplyAccessResponse{Version: f.access.version}
	if f.access.version > 0 {
		if old, err = access.Parse("access document", []byte(f.access.text)); err != nil {
			return nil, err
		}
	} else {
		resp.Warnings = []string{"this is the first access document"}
	}
	if resp.Diff = access.Diff(old, next); r.GetDryRun() || len(resp.Diff) == 0 {
		return resp, nil
	}
	if r.GetVersion() != f.access.version {
		return nil, status.Error(codes.FailedPrecondition, "somebody else was faster")
	}
	f.access.version++
	if f.access.text, err = access.WithVersion(r.GetYaml(), f.access.version); err != nil {
		return nil, err
	}
	if resp.Version = f.access.version; resp.Version == 1 {
		resp.Behind = []uint64{3}
	}
	return resp, nil
}

func (f *fakeCluster) ExplainAccess(_ context.Context, r *sharddv1.ExplainAccessRequest) (
	*sharddv1.ExplainAccessResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if r.GetPrincipal() == "eve" {
		return nil, status.Error(codes.PermissionDenied, "eve is revoked")
	}
	d, err := access.Parse("access document", []byte(f.access.text))
	if err != nil {
		return nil, err
	}
	verb, _ := access.ParseVerb(r.GetMay())
	on := access.OneKey(r.GetKey())
	if r.To != nil {
		on = access.Keys{From: r.GetKey(), To: r.GetTo()}
	}
	x := d.Compile().Explain(r.GetPrincipal(), verb, on)
	resp := &sharddv1.ExplainAccessResponse{Allowed: x.Allowed, Why: x.Why, Remedy: x.Remedy, Version: f.access.version}
	for _, g := range x.Grants {
		resp.Grants = append(resp.Grants, &sharddv1.AccessGrant{Grant: g.String(), Line: uint32(g.Line())})
	}
	for _, k := range x.Missing {
		resp.Missing = append(resp.Missing, k.String())
	}
	return resp, nil
}

// AccessUsage is that of a node on which shop makes 450 requests a second.
func (f *fakeCluster) AccessUsage(context.Context, *sharddv1.AccessUsageRequest) (*sharddv1.AccessUsageResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.usages++
	limits := func(conns, streams, bytes, requests *sharddv1.LimitUsage) []*sharddv1.LimitUsage {
		conns.Limit, streams.Limit, bytes.Limit, requests.Limit = "connections", "streams", "bytes", "requests"
		return []*sharddv1.LimitUsage{conns, streams, bytes, requests}
	}
	return &sharddv1.AccessUsageResponse{NodeId: 1, Incarnation: 5, TimeUs: 2_000_000 * f.usages, Callers: []*sharddv1.CallerUsage{
		{Host: "10.0.0.7", Limits: limits(&sharddv1.LimitUsage{Used: 1, Most: 14336}, &sharddv1.LimitUsage{Most: 16384},
			&sharddv1.LimitUsage{Most: 128 << 20}, &sharddv1.LimitUsage{Used: 7})},
		{Principal: "shop", Limits: limits(&sharddv1.LimitUsage{Used: 12, Most: 14336}, &sharddv1.LimitUsage{Used: 40, Most: 16384},
			&sharddv1.LimitUsage{Used: 3 << 20, Most: 8 << 20}, &sharddv1.LimitUsage{Used: 900 * f.usages, Most: 500, Refused: 31})},
	}}, nil
}
