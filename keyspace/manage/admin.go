package manage

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// Admin implements KeyspaceService. Its errors are meant for operators, and are not those of etcd.
type Admin struct {
	pb.UnimplementedKeyspaceServiceServer
	Manager *Manager
}

// maxHistoryAge keeps the age within a time.Duration.
const maxHistoryAge = 100 * 365 * 24 * time.Hour

// limitsRequest is a request that sets the limits of a keyspace.
type limitsRequest interface {
	GetQuotaBytes() int64
	GetHistoryAgeMs() int64
	GetMaxTxnOps() int64
	GetMaxRequestBytes() int64
}

// newLimits validates the limits of a request.
func newLimits(req limitsRequest) (catalog.Limits, error) {
	quotaBytes, historyAgeMS := req.GetQuotaBytes(), req.GetHistoryAgeMs()
	if quotaBytes < 0 {
		return catalog.Limits{}, status.Errorf(codes.InvalidArgument, "the quota is %d bytes: use a positive size, or 0 for no quota", quotaBytes)
	}
	if historyAgeMS != 0 && (historyAgeMS < time.Second.Milliseconds() || historyAgeMS > maxHistoryAge.Milliseconds()) {
		return catalog.Limits{}, status.Errorf(codes.InvalidArgument, "the history age is %d ms: use one from a second to 100 years, or 0 for none", historyAgeMS)
	}
	if err := base.CheckKeyspaceRequestLimits(req.GetMaxTxnOps(), req.GetMaxRequestBytes()); err != nil {
		return catalog.Limits{}, status.Error(codes.InvalidArgument, err.Error())
	}
	return catalog.Limits{
		QuotaBytes: quotaBytes, HistoryAge: time.Duration(historyAgeMS) * time.Millisecond,
		Requests: rows.NewRequestLimits(req.GetMaxTxnOps(), req.GetMaxRequestBytes()),
	}, nil
}

// adminStatus turns an error into the status of an admin call.
func adminStatus(ctx context.Context, err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	switch {
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	case errors.Is(err, rows.ErrHeadChanged), errors.Is(err, rows.ErrRowExists):
		return status.Error(codes.Aborted, "somebody else has changed the keyspace at the same time: try again")
	case errors.Is(err, router.ErrDiskFull):
		return status.Error(codes.ResourceExhausted, err.Error())
	case errors.Is(err, router.ErrUnavailable), errors.Is(err, router.ErrAmbiguous), errors.Is(err, router.ErrOverloaded):
		return status.Error(codes.Unavailable, err.Error())
	}
	return status.Error(codes.Internal, err.Error())
}

func infoToProto(i *catalog.Info) *pb.KeyspaceInfo {
	return &pb.KeyspaceInfo{
		Name: i.Name, State: i.State.String(), Problem: i.Problem(), Prefix: string(base.KeyspacePrefix(i.Name)), Revision: i.Revision,
		CompactedRevision: max(i.Compacted, 0), Bytes: i.Bytes, QuotaBytes: i.QuotaBytes, HistoryAgeMs: i.HistoryAge.Milliseconds(),
		SequencerNode: uint64(i.Sequencer), MaxTxnOps: i.Requests.TxnOps(), MaxRequestBytes: i.Requests.RequestBytes(),
	}
}

// limitsText describes the limits of a keyspace for an event.
func limitsText(k *pb.KeyspaceInfo) string {
	quota, age := "none", "none"
	if k.QuotaBytes > 0 {
		quota = fmt.Sprintf("%d bytes", k.QuotaBytes)
	}
	if k.HistoryAgeMs > 0 {
		age = (time.Duration(k.HistoryAgeMs) * time.Millisecond).String()
	}
	text := "quota " + quota + ", history age " + age
	if !base.HasDefaultRequestLimits(k.MaxTxnOps, k.MaxRequestBytes) {
		text += fmt.Sprintf(", %d operations in a transaction, %d bytes in a request", k.MaxTxnOps, k.MaxRequestBytes)
	}
	return text
}

func (a Admin) describe(ctx context.Context, name string) (*pb.KeyspaceInfo, error) {
	info, err := a.Manager.cfg.Catalog.Describe(ctx, name)
	if err != nil {
		return nil, adminStatus(ctx, err)
	}
	return infoToProto(&info), nil
}

// CreateKeyspace implements KeyspaceService.
func (a Admin) CreateKeyspace(ctx context.Context, req *pb.CreateKeyspaceRequest) (*pb.CreateKeyspaceResponse, error) {
	limits, err := newLimits(req)
	if err != nil {
		return nil, err
	}
	err = a.Manager.Create(ctx, req.Name, limits)
	created := err == nil
	if !created && status.Code(err) != codes.AlreadyExists {
		return nil, adminStatus(ctx, err)
	}
	k, err := a.describe(ctx, req.Name)
	switch {
	case err != nil:
		return nil, err
	case !created && k.State != rows.Active.String():
		return nil, status.Error(codes.AlreadyExists, "the name is taken: "+k.Problem)
	case !created && (k.QuotaBytes != req.QuotaBytes || k.HistoryAgeMs != req.HistoryAgeMs ||
		rows.NewRequestLimits(k.MaxTxnOps, k.MaxRequestBytes) != limits.Requests):
		return nil, status.Errorf(codes.AlreadyExists, "keyspace %s exists already with other limits: change them with `shardctl keyspace set %[1]s`", req.Name)
	}
	if created {
		a.Manager.cfg.Event("A keyspace was created", k.Name+": "+limitsText(k))
	}
	return &pb.CreateKeyspaceResponse{Keyspace: k, Created: created}, nil
}

// SetKeyspaceLimits implements KeyspaceService.
func (a Admin) SetKeyspaceLimits(ctx context.Context, req *pb.SetKeyspaceLimitsRequest) (*pb.SetKeyspaceLimitsResponse, error) {
	if _, err := newLimits(req); err != nil {
		return nil, err
	}
	previous, err := a.describe(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	limits := &pb.KeyspaceLimits{
		QuotaBytes: req.QuotaBytes, HistoryAgeMs: req.HistoryAgeMs, MaxTxnOps: req.MaxTxnOps, MaxRequestBytes: req.MaxRequestBytes,
	}
	if _, err := a.Manager.cfg.Served.Configure(ctx, req.Name, limits); err != nil {
		return nil, err
	}
	k, err := a.describe(ctx, req.Name)
	if err == nil && limitsText(k) != limitsText(previous) {
		a.Manager.cfg.Event("The limits of a keyspace were changed", fmt.Sprintf("%s: %s; before: %s", k.Name, limitsText(k), limitsText(previous)))
	}
	return &pb.SetKeyspaceLimitsResponse{Keyspace: k, Previous: previous}, err
}

// ListKeyspaces implements KeyspaceService.
func (a Admin) ListKeyspaces(ctx context.Context, _ *pb.ListKeyspacesRequest) (*pb.ListKeyspacesResponse, error) {
	all, err := a.Manager.List(ctx)
	resp := &pb.ListKeyspacesResponse{}
	for _, info := range all {
		resp.Keyspaces = append(resp.Keyspaces, infoToProto(&info))
	}
	return resp, adminStatus(ctx, err)
}

// DescribeKeyspace implements KeyspaceService.
func (a Admin) DescribeKeyspace(ctx context.Context, req *pb.DescribeKeyspaceRequest) (*pb.DescribeKeyspaceResponse, error) {
	k, err := a.describe(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	resp, span := &pb.DescribeKeyspaceResponse{Keyspace: k}, rows.PrefixSpan([]byte(k.Prefix))
	routes, err := a.Manager.cfg.Router.Shards(ctx, span.Start, span.End)
	for _, route := range routes {
		resp.ShardIds = append(resp.ShardIds, uint64(route.Desc.Shard))
	}
	return resp, adminStatus(ctx, err)
}

// CheckKeyspace implements KeyspaceService.
func (a Admin) CheckKeyspace(ctx context.Context, req *pb.CheckKeyspaceRequest) (*pb.CheckKeyspaceResponse, error) {
	report, err := a.Manager.Check(ctx, req.Name)
	return &pb.CheckKeyspaceResponse{Check: report}, adminStatus(ctx, err)
}

// ActivateKeyspace implements KeyspaceService.
func (a Admin) ActivateKeyspace(ctx context.Context, req *pb.ActivateKeyspaceRequest) (*pb.ActivateKeyspaceResponse, error) {
	resp, err := a.Manager.checkAndActivate(ctx, req.Name, req.Repair)
	if err != nil {
		return nil, adminStatus(ctx, err)
	}
	k, err := a.describe(ctx, req.Name)
	if err == nil && resp.Activated {
		summary, detail := "A keyspace was activated", fmt.Sprintf("%s: continues at revision %d", k.Name, k.Revision)
		if report := resp.Check; report.ProblemCount > 0 {
			summary, detail = "A keyspace was repaired", fmt.Sprintf("%s; problems found: %d", detail, report.ProblemCount)
		}
		a.Manager.cfg.Event(summary, detail)
	}
	resp.Keyspace = k
	return resp, err
}

// DeleteKeyspace implements KeyspaceService.
func (a Admin) DeleteKeyspace(ctx context.Context, req *pb.DeleteKeyspaceRequest) (*pb.DeleteKeyspaceResponse, error) {
	k, err := a.describe(ctx, req.Name)
	if err != nil { // a keyspace whose head cannot be read can still be deleted
		k = &pb.KeyspaceInfo{Name: req.Name}
	}
	if err := a.Manager.Delete(ctx, req.Name); err != nil {
		return nil, adminStatus(ctx, err)
	}
	a.Manager.cfg.Event("A keyspace was deleted", fmt.Sprintf("%s: %d bytes at revision %d", k.Name, k.Bytes, k.Revision))
	return &pb.DeleteKeyspaceResponse{Keyspace: k}, nil
}
