package restore

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

var errBadKey = errors.New("choose another prefix")

type peerClient = pb.RestorePeerServiceClient

func (s *Service) peers() longjob.Peers[peerClient] {
	return longjob.Peers[peerClient]{Self: s.cfg.Node, Dial: s.cfg.Dial, NewClient: pb.NewRestorePeerServiceClient}
}

// StageRows implements RestorePeerService.
func (s *Service) StageRows(ctx context.Context, req *pb.StageRowsRequest) (*pb.StageRowsResponse, error) {
	var files []backup.File
	cmd, err := wire.DecodeIngest(req.Command)
	if err := errors.Join(err, json.Unmarshal(req.Files, &files)); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	id, resp := base.ShardID(req.ShardId), &pb.StageRowsResponse{}
	if resp.Stamp, err = s.awaitReplica(ctx, id); err != nil {
		return nil, errcode.Status(err)
	} else if resp.Stamp >= cmd.Version {
		return resp, nil
	}
	read := func(add engine.RowFunc) error { return s.readRows(ctx, req, files, cmd.Span, add) }
	if req.UploadNode != 0 { // it takes no token, because all replicas must read together; an import uploads one set at a time
		read = func(add engine.RowFunc) error { return s.receiveRows(ctx, base.StoreID(req.UploadNode), &cmd, add) }
	} else {
		if err := s.staging.Acquire(ctx, 1); err != nil {
			return nil, errcode.Status(err)
		}
		defer s.staging.Release(1)
	}
	err = s.stageTables(shard.TablesOf(id, &cmd), storedBytes(files...), func(add engine.RowFunc) error {
		return read(func(key, value []byte, expiry uint64) error {
			resp.Rows++
			resp.Bytes += uint64(len(key) - 1 + len(value))
			return add(key, value, expiry)
		})
	})
	s.stagedBytes.Add(float64(resp.Bytes))
	if err == nil {
		resp.Stamp, err = s.timestampOf(id)
	}
	if err != nil {
		return nil, stepStatus(err)
	}
	return resp, nil
}

// timestampOf returns the highest version that the local replica of a shard has applied.
func (s *Service) timestampOf(id base.ShardID) (uint64, error) {
	st, err := s.cfg.Store.AppliedState(id)
	return st.Timestamp, err
}

// awaitReplica returns the timestamp of a shard, whose split this store may be about to apply.
func (s *Service) awaitReplica(ctx context.Context, id base.ShardID) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	for ; ; ctxutil.Sleep(ctx, 10*time.Millisecond) {
		timestamp, err := s.timestampOf(id)
		if _, absent := errors.AsType[*shard.NotFoundError](err); !absent || ctx.Err() != nil {
			return timestamp, err
		}
	}
}

func (s *Service) stageTables(set engine.TableSet, size uint64, fill func(engine.RowFunc) error) error {
	if !s.calls.TryAcquire(1) {
		return errStopping
	}
	defer s.calls.Release(1)
	err := s.cfg.Engine.StageTables(set, size, fill)
	ctxutil.Poke(s.staged)
	return err
}

// stretch is the work of a restore between two chances to yield to foreground requests.
type stretch struct {
	began time.Duration
	bytes int
}

const stretchBytes = 64 << 10

// noteWork adds bytes to a stretch, and yields if that completes it.
func (s *Service) noteWork(ctx context.Context, work *stretch, bytes int) {
	work.bytes += bytes
	if work.bytes >= stretchBytes {
		s.cfg.Store.Yield(ctx, s.cfg.Clock.Boot()-work.began)
		*work = stretch{began: s.cfg.Clock.Boot()}
	}
}

// readRows passes on the rows of files whose new keys lie in span. Each file is read to its end, where its checksum is checked.
func (s *Service) readRows(ctx context.Context, req *pb.StageRowsRequest, files []backup.File, span wire.Span, add engine.RowFunc) error {
	storage, err := backup.Open(req.Url, s.cfg.Storage)
	if err != nil {
		return err
	}
	defer storage.Close()
	storage = backup.WithKey(storage, req.KeyId)
	const burst = base.MaxKeySize + 1 + base.MaxValueSize
	limiter := rate.NewLimiter(rate.Limit(req.BytesPerSecond), burst)
	limiter.AllowN(time.Now(), burst) // or many small pieces would pass at any speed
	key, work := base.UserKey(req.ToPrefix), stretch{began: s.cfg.Clock.Boot()}
	for _, f := range files {
		err := backup.ReadFile(ctx, storage, f, func(row backup.Row) error {
			rest, ok := bytes.CutPrefix(row.Key, req.Prefix)
			if key = append(key[:1+len(req.ToPrefix)], rest...); !ok || !span.Contains(key) {
				return nil
			}
			if n := len(key) - 1; n == 0 || n > base.MaxKeySize {
				return fmt.Errorf("the key %.64q would have %d bytes, but must have 1 to %d: %w",
					row.Key, n, base.MaxKeySize, errBadKey)
			}
			if req.BytesPerSecond > 0 {
				from := s.cfg.Clock.Boot()
				if err := limiter.WaitN(ctx, len(key)+len(row.Value)); err != nil {
					return err
				}
				work.began += s.cfg.Clock.Boot() - from // waiting is no work
			}
			s.noteWork(ctx, &work, len(key)+len(row.Value))
			return add(key, row.Value, row.Expiry)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// ingest has a shard's leader propose a command. A second copy of one is refused, or has no effect.
func (s *Service) ingest(ctx context.Context, id base.ShardID, cmd *wire.Ingest, holder base.StoreID) error {
	req := &pb.IngestRowsRequest{ShardId: uint64(id), Command: cmd.Append(nil), Holder: uint64(holder)}
	return s.cfg.AtLeader(ctx, id, func(at base.StoreID) error {
		_, err := longjob.Bind(s.peers(), s.IngestRows, peerClient.IngestRows)(ctx, at, req)
		return err
	})
}

// IngestRows implements RestorePeerService.
func (s *Service) IngestRows(ctx context.Context, req *pb.IngestRowsRequest) (*pb.IngestRowsResponse, error) {
	cmd, err := wire.DecodeIngest(req.Command)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	set := shard.TablesOf(base.ShardID(req.ShardId), &cmd)
	leader, _, _ := s.cfg.Store.Leader(set.Shard)
	overtaken := func() bool {
		timestamp, _ := s.timestampOf(set.Shard)
		return timestamp >= cmd.Version
	}
	if leader == s.cfg.Node && cmd.Rows > 0 && !overtaken() && !s.cfg.Engine.HasTables(set) {
		if err := s.copyTables(ctx, missingTables{set, base.StoreID(req.Holder)}); err != nil {
			return nil, status.Errorf(codes.Unavailable, "copy staged rows: %v", err)
		}
	}
	// Most refusals, as for a view or a change of leaders, pass much sooner than the rows could be staged again.
	var refused *shard.BoundaryError
	err = longjob.Retry{
		Pauses: ctxutil.Backoff{First: 20 * time.Millisecond, Most: 250 * time.Millisecond},
		Final:  func(err error) bool { return !errors.As(err, &refused) || !refused.Retry || overtaken() },
		GiveUp: func(f *longjob.Failure) bool { return f.Count > 6 },
	}.Do(ctx, func() error { return s.cfg.Store.Ingest(ctx, set.Shard, &cmd) })
	if errors.As(err, &refused) {
		return nil, status.Error(codes.Aborted, err.Error())
	} else if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &pb.IngestRowsResponse{}, nil
}

// CopyRows implements RestorePeerService.
func (s *Service) CopyRows(req *pb.CopyRowsRequest, out pb.RestorePeerService_CopyRowsServer) error {
	return s.copyRows(out.Context(), req, out.Send)
}

func (s *Service) copyRows(_ context.Context, req *pb.CopyRowsRequest, send func(*pb.CopyRowsResponse) error) error {
	if !s.calls.TryAcquire(1) {
		return errStopping
	}
	defer s.calls.Release(1)
	const pageBytes, rowOverhead = 512 << 10, 100
	set := engine.TableSet{Shard: base.ShardID(req.ShardId), ID: req.Id, Version: req.Version}
	page, size := &pb.CopyRowsResponse{}, 0
	err := s.cfg.Engine.ReadTables(set, func(key, value []byte, expiry uint64) (err error) {
		page.Rows = append(page.Rows, &pb.StagedRow{Key: bytes.Clone(key), Value: bytes.Clone(value), Expiry: expiry})
		if size += len(key) + len(value) + rowOverhead; size >= pageBytes {
			err = send(page)
			page, size = &pb.CopyRowsResponse{}, 0
		}
		return err
	})
	if err != nil {
		return status.Error(codes.Aborted, err.Error())
	}
	return send(page)
}

type missingTables struct {
	set    engine.TableSet
	holder base.StoreID
}

// OnMissingTables is for shard.Config. While one set is being copied others are ignored: the store asks again.
func (s *Service) OnMissingTables(set engine.TableSet, leader base.StoreID) {
	select {
	case s.missing <- missingTables{set, leader}:
	default:
	}
}

func (s *Service) copyMissing(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case m := <-s.missing:
			log := s.cfg.Logger.With("shard", m.set.Shard.String(), "leader", m.holder.String())
			if err := s.copyTables(ctx, m); err != nil {
				log.Info("cannot copy staged tables; the replica will retry or receive a Raft snapshot", "reason", err)
				ctxutil.Sleep(ctx, time.Second)
			} else {
				log.Info("staged tables copied")
			}
		}
	}
}

func (s *Service) copyTables(ctx context.Context, m missingTables) error {
	req := &pb.CopyRowsRequest{ShardId: uint64(m.set.Shard), Id: m.set.ID, Version: m.set.Version}
	copyRows := longjob.BindStream(s.peers(), callTimeout, s.copyRows, peerClient.CopyRows)
	return s.stageTables(m.set, 0, func(add engine.RowFunc) error {
		return copyRows(ctx, m.holder, req, func(page *pb.CopyRowsResponse) error {
			for _, row := range page.Rows {
				if err := add(row.Key, row.Value, row.Expiry); err != nil {
					return err
				}
			}
			return nil
		})
	})
}
