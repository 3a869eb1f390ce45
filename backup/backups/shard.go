package backups

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// A node reads so many bytes or rows at a stretch. Requests that want the processor wait no longer than that takes.
const (
	stretchBytes = 64 << 10
	stretchRows  = 256
	seekRows     = 16 // what the beginning of a span counts as
)

const (
	// burstBytes is what a backup with a rate may make up for at once. Clients feel its bursts more than its average.
	burstBytes = 512 << 10
	// minFolderRate keeps a file of a slow backup from looking like a mount that hangs.
	minFolderRate = 8 << 20
)

// fileWriter stores one file while it builds the next.
type fileWriter struct {
	backup.Writer
	behind backup.WriteBehind
}

// CheckBackupLocation implements BackupPeerService.
func (s *Service) CheckBackupLocation(ctx context.Context, req *pb.CheckBackupLocationRequest) (*pb.CheckBackupLocationResponse, error) {
	resp := &pb.CheckBackupLocationResponse{}
	if req.Timeline != 0 {
		return resp, s.serveProbe(ctx, req)
	}
	err := backup.Use(req.Url, s.cfg.Access, func(st backup.Storage) (err error) {
		if resp.KeyIds, err = backup.KeyIDs(s.cfg.Access.KeyFile); err != nil {
			return err
		}
		if _, err := backup.IDs(ctx, st); err != nil || req.Id == "" {
			return err
		}
		return checkShared(ctx, st, req.Id)
	})
	if req.Id != "" {
		err = errcode.RunningStatus(err)
	}
	return resp, errcode.Status(err)
}

// checkShared fails unless this node sees what the coordinator has written, and has its key.
func checkShared(ctx context.Context, st backup.Storage, id string) error {
	_, err := backup.Owner(ctx, st, id)
	if errors.Is(err, backup.ErrDamaged) { // the node does see it
		return nil
	} else if errors.Is(err, fs.ErrNotExist) { // a backup that was copied may lack that file, and a restore does not need it
		_, err = backup.ReadManifest(ctx, st, id)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return invalid("%s is not shared: this node cannot see a file that another node wrote there. Mount the same directory as "+
			"backup-dir on all nodes, or give them the same S3 service", st.URL())
	}
	return err
}

// BackUpShard implements BackupPeerService.
func (s *Service) BackUpShard(req *pb.BackUpShardRequest, stream grpc.ServerStreamingServer[pb.BackUpShardResponse]) error {
	return s.backUpShard(stream.Context(), req, stream.Send)
}

func (s *Service) backUpShard(ctx context.Context, req *pb.BackUpShardRequest, send func(*pb.BackUpShardResponse) error) error {
	w := &shardWriter{s: s, req: req}
	if err := json.Unmarshal(req.ShardJson, &w.shard); err != nil {
		return invalid("shard to back up: %v", err)
	}
	stop := longjob.Every(ctx, reportEvery, func(context.Context) { _ = send(w.news()) }) // a broken stream ends ctx
	err := w.write(ctx)
	stop()
	if err != nil {
		return errcode.RunningStatus(err)
	}
	last := w.news()
	if last.ShardJson, err = json.Marshal(w.shard); err != nil {
		return err
	}
	return send(last)
}

// shardWriter writes one shard of a view, or one run of shards.
type shardWriter struct {
	s         *Service
	req       *pb.BackUpShardRequest
	shard     backup.Shard
	limit     *rate.Limiter // nil: none
	stretch   struct{ bytes, rows int }
	resumedAt time.Duration // when the stretch began

	read, written atomic.Uint64 // bytes that are not reported yet
}

func (w *shardWriter) news() *pb.BackUpShardResponse {
	resp := &pb.BackUpShardResponse{ReadBytes: w.read.Swap(0), WrittenBytes: w.written.Swap(0)}
	w.s.metrics.read.Add(float64(resp.ReadBytes))
	w.s.metrics.written.Add(float64(resp.WrittenBytes))
	return resp
}

func (w *shardWriter) write(ctx context.Context) error {
	sh := &w.shard
	if !w.req.Joined { // the coordinator has compared the states of a run
		state, err := w.s.cfg.Views.State(sh.View, sh.Start, sh.End)
		if err != nil {
			return err
		}
		sh.State, sh.Unchanged = state, state != "" && state == sh.State
	}
	if sh.Unchanged {
		return nil
	}
	if err := w.s.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer w.s.writing.Release(1)
	w.resumedAt = w.s.cfg.Clock.Boot()
	changed, err := w.changes(ctx)
	if err != nil {
		return err
	}
	access := w.s.cfg.Access.PacedBy(w.s.cfg.Governor)
	if w.req.Rate != 0 {
		w.limit = rate.NewLimiter(rate.Limit(w.req.Rate), burstBytes)
		w.limit.AllowN(time.Now(), burstBytes) // it starts empty, or small shards would never wait
		access.FolderRate = max(w.req.Rate+w.req.Rate/4, minFolderRate)
	}
	return backup.Use(w.req.Url, access, func(st backup.Storage) (err error) {
		if err := checkShared(ctx, st, w.req.Id); err != nil {
			return err
		}
		files, ok := w.s.writers.Get().(*fileWriter)
		if !ok {
			files = new(fileWriter)
		}
		files.behind.Storage = backup.WithKey(st, w.req.KeyId)
		files.Storage, files.ID, files.Stored = &files.behind, w.req.Id, func(o backup.Object) { w.written.Add(uint64(o.Size)) }
		files.Lists = w.s.mayIndex()
		err = files.WriteShard(ctx, sh, w.source(ctx), changed)
		if err == nil {
			err = w.pause(ctx)
		}
		if err = cmp.Or(err, files.behind.Flush()); err == nil { // a failed upload may still read the buffer
			w.s.writers.Put(files)
		}
		return err
	})
}

func (w *shardWriter) source(ctx context.Context) backup.Source {
	return func(span backup.Span, visit func(backup.Row) error) error {
		if err := w.count(ctx, 0, seekRows); err != nil {
			return err
		}
		return w.s.cfg.Views.Walk(ctx, w.shard.View, span.Start, span.End, func(r wire.Row) error {
			if err := w.count(ctx, len(r.Key)-1+len(r.Value), 1); err != nil {
				return err
			}
			return visit(backup.Row{Key: r.Key[1:], Value: r.Value, Version: r.Version, Expiry: r.Expiry})
		})
	}
}

// count adds to the stretch, and rests at its end.
func (w *shardWriter) count(ctx context.Context, bytes, rows int) error {
	s := &w.stretch
	if s.bytes, s.rows = s.bytes+bytes, s.rows+rows; s.bytes < stretchBytes && s.rows < stretchRows {
		return nil
	}
	return w.pause(ctx)
}

// pause ends a stretch, and lets others run.
func (w *shardWriter) pause(ctx context.Context) error {
	size := w.stretch.bytes
	w.stretch.bytes, w.stretch.rows = 0, 0
	w.read.Add(uint64(size))
	if yield := w.s.cfg.Yield; yield != nil {
		yield(ctx, w.s.cfg.Clock.Boot()-w.resumedAt)
	}
	runtime.Gosched()
	for ; w.limit != nil && size > 0; size -= burstBytes {
		if err := w.limit.WaitN(ctx, min(size, burstBytes)); err != nil {
			return err
		}
	}
	w.resumedAt = w.s.cfg.Clock.Boot()
	return ctx.Err()
}
