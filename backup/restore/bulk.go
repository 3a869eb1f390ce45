package restore

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/freespace"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// A bulk import is a restore of a backup that only the caller can read. Its plan becomes a manifest with one shard, whose files are
// the plan's parts. So the target is checked, closed, split, filled, opened and abandoned by the same code. Only the way of the rows
// to the replicas differs (upload.go). The checksum of the rows takes the place of the manifest's, so a caller with the same rows
// finds the records of an earlier one.

// importWorkers lets one piece be committed while the rows of the next are uploaded.
const importWorkers = 2

// BulkImport implements RestoreService, once the plan is read. It returns the last progress, or nil if the import has not begun.
func (s *Service) BulkImport(ctx context.Context, plan *pb.BulkPlan, stream pb.RestoreService_BulkImportServer) (*pb.RestoreResponse, error) {
	if !s.calls.TryAcquire(1) {
		return nil, errStopping
	}
	defer s.calls.Release(1)
	if !s.cfg.Gate.Allows(clusterversion.V9) {
		return nil, status.Errorf(codes.FailedPrecondition, "a bulk import needs cluster version %s, but the cluster is at %s: "+
			"upgrade all nodes and run `shardctl upgrade finalize`, or import without --bulk", clusterversion.V9, s.cfg.Gate.Active())
	}
	if len(plan.GetParts()) == 0 {
		return nil, stream.Send(&pb.BulkImportResponse{Progress: &pb.RestoreResponse{Phase: "done"}})
	}
	j, err := s.newImport(ctx, plan)
	if err != nil {
		return nil, err
	}
	j.upload = newUpload(stream)
	var last *pb.RestoreResponse
	report := func(p *pb.RestoreResponse) error {
		last = p
		return j.upload.send(&pb.BulkImportResponse{Progress: p})
	}
	err = j.supervise(ctx, report, func() error { return j.runImport(ctx) })
	return last, err
}

// manifestOf returns a manifest whose files stand for the parts of a plan.
func manifestOf(plan *pb.BulkPlan) (*backup.Manifest, error) {
	all := backup.Span{Start: plan.StartKey, End: plan.EndKey}
	files := make([]backup.File, len(plan.Parts))
	for i, part := range plan.Parts {
		span := backup.Span{Start: part.StartKey, End: all.End}
		if i+1 < len(files) {
			span.End = plan.Parts[i+1].StartKey
		}
		isInOrder := span.Contains(span.Start) && all.Contains(span.Start) && (i > 0 || bytes.Equal(span.Start, all.Start))
		if !isInOrder || len(span.Start) == 0 || max(len(span.Start), len(span.End)) > base.MaxKeySize {
			return nil, status.Errorf(codes.InvalidArgument, "part %d of the plan must begin at a valid key, in order and within the target", i)
		}
		files[i] = backup.File{
			Span: span, Totals: backup.Totals{Rows: int64(part.Rows), Bytes: int64(part.Bytes)}, Data: backup.Object{Size: int64(part.StoredBytes)},
		}
	}
	return &backup.Manifest{Span: all, Shards: []backup.Shard{{Span: all, Files: files}}}, nil
}

func (s *Service) newImport(ctx context.Context, plan *pb.BulkPlan) (*job, error) {
	m, err := manifestOf(plan)
	if err != nil {
		return nil, err
	}
	hash := sha256.Sum256(fmt.Appendf(nil, "import %x %x %x", plan.Checksum, plan.StartKey, plan.EndKey))
	j := &job{Service: s, plan: newPlan(m, nil, nil), req: &pb.RestoreRequest{}, workers: importWorkers, total: m.Shards[0].Sum()}
	j.name = restoreName(hash[:len(j.name)])
	j.records, j.log = j.name.records(), s.cfg.Logger.With("bulk import", j.name.id())
	j.meter = longjob.NewProgress(&pb.RestoreResponse{
		Phase: "checking", Start: plan.StartKey, End: plan.EndKey, TotalRows: uint64(j.total.Rows), TotalBytes: uint64(j.total.Bytes),
	})
	if j.rules, err = s.cfg.Rules(ctx); err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	standby, err := readStandby(ctx, s.cfg.Meta)
	if err != nil {
		return nil, err
	}
	return j, j.checkStandby(standby)
}

func (j *job) runImport(ctx context.Context) error {
	if err := j.retry(ctx, func() error { return j.resumeClosed(ctx) }); err != nil {
		return err
	}
	j.exclude(&survey{occupied: wire.Spans{wire.KeyspaceRoot()}})
	if err := j.checkTarget(ctx); err != nil {
		return err
	}
	return j.whileClosed(ctx, j.keysToClose(), func() error { return j.load(ctx, &survey{}) })
}

// checkRoom fails if a node has no room for the rows that its replicas still lack. A node that does not respond gets its rows later
// in Raft snapshots, which have their own check.
func (j *job) checkRoom(ctx context.Context) error {
	needs := make(map[base.StoreID]uint64)
	for _, piece := range j.pieces {
		var size uint64
		for _, gap := range j.todo(piece) {
			for f := range j.files(ctx, nil, gap) { // nothing is read, so nothing fails
				size += storedBytes(f.File)
			}
		}
		var d *base.Descriptor
		if err := j.retry(ctx, func() (err error) {
			d, err = j.cfg.Locate(ctx, piece.Start)
			return err
		}); err != nil {
			return err
		}
		for _, r := range d.Replicas {
			needs[r.Store] += size
		}
	}
	ctx, cancel := context.WithTimeout(ctx, stragglerWait)
	defer cancel()
	check := longjob.Bind(j.peers(), j.CheckRoom, peerClient.CheckRoom)
	replies := longjob.CallAll(slices.Sorted(maps.Keys(needs)), func(node base.StoreID) (*pb.CheckRoomResponse, error) {
		return check(ctx, node, &pb.CheckRoomRequest{Bytes: needs[node]})
	})
	for _, r := range replies.Wait() {
		if status.Code(r.Err) == codes.ResourceExhausted {
			return errcode.AtNode(r.Node, r.Err)
		}
	}
	return nil
}

// CheckRoom implements RestorePeerService.
func (s *Service) CheckRoom(_ context.Context, req *pb.CheckRoomRequest) (*pb.CheckRoomResponse, error) {
	if !s.calls.TryAcquire(1) {
		return nil, errStopping
	}
	defer s.calls.Release(1)
	err := s.cfg.Engine.SpaceAccount().Check(freespace.Deferrable, req.Bytes)
	if short, ok := errors.AsType[*freespace.Shortage](err); ok && req.Bytes > 0 {
		return nil, status.Errorf(codes.ResourceExhausted, "the disk has no room: its rows need about %d MiB, but %d MiB are free, "+
			"and %d MiB must stay free (disk-low)", req.Bytes>>20+1, short.Free>>20, (short.MinFree+short.Others)>>20)
	}
	return &pb.CheckRoomResponse{}, nil
}
