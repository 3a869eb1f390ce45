package restore

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"iter"
	"log/slog"
	"math"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
)

// Check: earlier calls' work is found, and the rest of the target must be empty. Close and open: closed.go. Split: each piece becomes a shard. Ingest:
// piece.go. Each ingestion is recorded in the meta shard before it is proposed, and has happened if its span has a row of its
// version. So the coordinator may die anywhere. The records go once the caller has been told of the end.
// Keyspaces: keyspaces.go and replace.go. The cluster's configuration: configuration.go.

const (
	recordTag = 't' // in the meta shard; package placement lists all tags
	// retryTimeout is for how long a step is tried again after its first failure.
	retryTimeout  = time.Minute
	splitAtOnce   = 64
	recordsAtOnce = 1024
	// workerRate is a rate that one piece at a time reaches.
	workerRate = 32 << 20
)

// job fills one target. A call of Restore or BulkImport has one job, and one more for each keyspace that it replaces.
type job struct {
	*Service
	*plan
	*meter
	total   backup.Summary      // of the files that overlap the target
	point   *backup.PointSource // nil unless an archive is replayed over the backup
	upload  *upload             // nil unless the rows come from the caller
	req     *pb.RestoreRequest
	log     *slog.Logger
	rules   SplitRules
	name    restoreName
	records []byte // the prefix of their keys
	floor   uint64 // the versions that the source had given out
	workers int

	configuration *pb.BackupConfiguration // of the backup, for a dry run or to be applied; may be nil

	closed *pb.ReplayState // the record of the closed target, as the job has found or claimed it; nil if there is none

	// The job either adopts the replay that another caller has left of the same point, or knows it as interrupted.
	adopts, interrupted bool

	occupied, skipped wire.Spans // as in the survey

	excluded wire.Spans // left out
	done     wire.Spans // restored or left out; guarded by meter
}

// meter is the progress of one call, to which all its jobs add.
type meter = longjob.Progress[*pb.RestoreResponse]

// Restore implements RestoreService. It calls report on the caller's goroutine.
func (s *Service) Restore(ctx context.Context, req *pb.RestoreRequest, report func(*pb.RestoreResponse) error) error {
	if !s.calls.TryAcquire(1) {
		return errStopping
	}
	defer s.calls.Release(1)
	j, err := s.newJob(ctx, req)
	if err != nil {
		return err
	}
	return j.supervise(ctx, report, func() error { return j.explain(ctx, j.run(ctx)) })
}

// supervise calls run, and reports the progress until that ends.
func (j *job) supervise(ctx context.Context, report func(*pb.RestoreResponse) error, run func() error) error {
	if err := report(j.Snapshot()); err != nil {
		return err
	}
	j.running.Inc()
	defer j.running.Dec()
	j.log.Info("restore started", "files", j.total.Files, "bytes", j.Snapshot().TotalBytes, "dry run", j.req.DryRun)
	ended := make(chan error, 1)
	go func() { ended <- run() }()
	for {
		select {
		case <-time.After(time.Second):
			_ = report(j.Snapshot()) // a broken stream ends ctx
		case err := <-ended:
			return j.finish(ctx, err, report)
		}
	}
}

func (s *Service) newJob(ctx context.Context, req *pb.RestoreRequest) (*job, error) {
	to := req.ToPrefix
	if to == nil {
		to = req.Prefix
	}
	switch {
	case max(len(req.Prefix), len(to)) > base.MaxKeySize:
		return nil, status.Errorf(codes.InvalidArgument, "a prefix has at most %d bytes", base.MaxKeySize)
	case req.ReplaceKeyspaces && req.KeepKeyspaces:
		return nil, status.Error(codes.InvalidArgument, "a restore can either replace or keep the keyspaces that exist: choose one")
	case req.Resume && (req.At == "" || req.Follow):
		return nil, status.Error(codes.InvalidArgument, "--resume is only for a restore with --at: other restores resume without it")
	}
	storage, err := backup.Open(req.Url, s.cfg.Storage)
	if err != nil {
		return nil, errcode.Status(err)
	}
	defer storage.Close()
	cluster, err := placement.NewDirectory(s.cfg.Meta).Cluster(ctx)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	standby, err := readStandby(ctx, s.cfg.Meta)
	if err == nil && req.Follow {
		req, err = continueStandby(req, to, standby)
	}
	if err != nil {
		return nil, err
	}
	var m *backup.Manifest
	var point *backup.PointSource
	var notes []string
	earlier := func(m *backup.Manifest) bool { // a cluster that was built again has the id of the earlier one
		return m.Cluster == cluster.ID.String() && m.Moment.Before(time.UnixMilli(int64(cluster.CreatedMS)))
	}
	if req.At != "" || req.Follow {
		if point, err = s.findPoint(ctx, storage, req); err != nil {
			return nil, err
		}
		m, notes = point.Manifest, point.Notes
	} else if m, notes, err = backup.FindBackup(ctx, storage, req.BackupId, earlier); err != nil {
		return nil, errcode.Status(err)
	}
	j := &job{
		Service: s, plan: newPlan(m, req.Prefix, to), point: point, req: req, log: s.cfg.Logger.With("url", storage.URL(), "backup", m.ID),
		workers: max(s.cfg.Nodes(), stagers),
	}
	if j.plan == nil {
		return nil, status.Errorf(codes.InvalidArgument,
			"backup %s covers the keys from %.64q to %.64q, and the prefix %.64q is outside that range",
			m.ID, m.Start, m.End, req.Prefix)
	}
	if err := j.readConfiguration(); err != nil {
		return nil, err
	}
	if j.floor = max(m.MaxVersion, wire.TimestampAt(m.Moment)); j.floor > math.MaxInt64 {
		return nil, status.Errorf(codes.DataLoss,
			"backup %s has version %d, which is too high to assign newer versions to the restored rows", m.ID, j.floor)
	}
	if j.rules, err = s.cfg.Rules(ctx); err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	if max(len(j.target.Start), len(j.target.End)) > 1+base.MaxKeySize {
		return nil, stepStatus(fmt.Errorf("keys would have more than %d bytes: %w", base.MaxKeySize, errBadKey))
	}
	if err := j.checkStandby(standby); err != nil {
		return nil, err
	}
	if req.BytesPerSecond > 0 {
		j.workers = int(min(uint64(j.workers), 1+req.BytesPerSecond/workerRate))
	}
	p := &pb.RestoreResponse{BackupId: m.ID, MomentMs: m.Moment.UnixMilli(), Phase: "checking", Start: j.target.Start[1:], End: j.target.End[1:]}
	p.WithConfiguration, p.Notes = req.WithConfiguration, notes
	what := fmt.Appendf(nil, "%s %x %x", m.SHA256, req.Prefix, to)
	if point != nil {
		p.At, p.MomentMs, p.TotalRounds = point.At(), point.Last.Point().Time.UnixMilli(), point.Last.Number-point.Base.Start
	}
	if req.Follow { // its restore point moves on, and the records of an earlier standby must not count
		what = append(what, req.Token...)
	} else {
		what = append(what, p.At...)
	}
	hash := sha256.Sum256(what)
	j.name = restoreName(hash[:len(j.name)])
	j.records = j.name.records()
	if j.isUnauthenticated() {
		p.Notes = append(p.Notes, "the backup is not encrypted, so nothing proves that your cluster has written it")
	}
	if j.total, err = m.Sum(ctx, storage, j.sourceOf(j.target)); err != nil {
		return nil, errcode.Status(err)
	}
	p.TotalRows, p.TotalBytes = uint64(j.total.Rows), uint64(max(j.total.Bytes+j.total.Rows*int64(len(to)-len(req.Prefix)), 0))
	j.meter = longjob.NewProgress(p)
	return j, nil
}

func (j *job) run(ctx context.Context) error {
	if j.req.Follow {
		return j.seed(ctx)
	}
	var s *survey
	err := j.retry(ctx, func() (err error) {
		if err := j.resumeClosed(ctx); err != nil {
			return err
		}
		if j.point != nil {
			if err := j.resumeReplay(ctx); err != nil {
				return err
			}
		}
		s, err = j.surveyKeyspaces(ctx)
		return err
	})
	if err != nil {
		return err
	}
	j.exclude(s)
	if err := j.checkKeyspaceExists(len(s.added)+len(s.replacing) > 0); err != nil {
		return err
	}
	if err := j.checkTarget(ctx); err != nil {
		return err
	}
	toClose := j.keysToClose()
	if j.req.DryRun {
		return j.retry(ctx, func() error { return j.rehearse(ctx) })
	}
	if j.interrupted { // its rows are gone, so nobody may resume it
		if err := j.retry(ctx, func() error {
			return j.cfg.Meta.Apply(ctx, []wire.Sub{{Code: wire.OpDelete, Key: replayKey(j.records)}})
		}); err != nil {
			return err
		}
	}
	if err := j.whileClosed(ctx, toClose, func() error { return j.load(ctx, s) }); err != nil || len(s.added)+len(s.replacing) == 0 {
		return err
	}
	var prepared []*replacing
	for _, k := range s.replacing {
		r, err := j.beginReplacement(ctx, k)
		if err != nil {
			return err
		}
		defer r.end(ctx)
		if err := r.prepare(ctx); err != nil {
			return err
		}
		prepared = append(prepared, r)
	}
	// The restore must not be resumed from here on. It would ingest a piece again if clients had deleted all rows of that piece.
	j.Update(func(p *pb.RestoreResponse) { p.Phase = "activating" })
	if err := j.retry(ctx, func() error { return j.deleteRecords(ctx, j.records) }); err != nil {
		return err
	}
	for _, r := range prepared {
		if err := r.commit(ctx); err != nil {
			return err
		}
	}
	return j.activateKeyspaces(ctx, s.added)
}

// load brings the configuration and the rows, except those of keyspaces that are replaced.
func (j *job) load(ctx context.Context, s *survey) error {
	if j.isComplete() {
		return nil
	}
	if err := j.configurePlacement(ctx); err != nil {
		return err
	}
	if err := j.reserveKeyspaces(ctx, s.added); err != nil {
		return err
	}
	if err := j.fill(ctx); err != nil {
		return err
	}
	return j.configure(ctx, false, j.accessPart())
}

// checkTarget fails if the target has other rows than those of earlier calls, if the configuration cannot be applied, or if the
// destination lacks a part of the restore point.
func (j *job) checkTarget(ctx context.Context) error {
	if err := j.retry(ctx, func() error { return j.check(ctx, j.target) }); err != nil {
		return err
	}
	j.Update(func(p *pb.RestoreResponse) { p.ResumedRows, p.ResumedBytes = p.Rows, p.Bytes })
	if j.point != nil {
		if err := j.retry(ctx, func() error { return j.checkPlan(ctx) }); err != nil {
			return err
		}
	}
	return j.configure(ctx, true, append(j.placementParts(), j.accessPart())...)
}

// fill ingests all pieces, and brings them to the restore point if there is one. A standby replays later.
func (j *job) fill(ctx context.Context) error {
	j.Update(func(p *pb.RestoreResponse) { p.Phase = "splitting" })
	if err := j.retry(ctx, func() error { return j.findPieces(ctx) }); err != nil {
		return err
	}
	if err := j.presplit(ctx); err != nil {
		return err
	}
	if j.upload != nil {
		if err := j.checkRoom(ctx); err != nil {
			return err
		}
	}
	j.Update(func(p *pb.RestoreResponse) { p.Phase = "ingesting" })
	// The leaders of the new shards give out versions above the ceiling (T19). While clients read, the ceiling is seconds ahead of the clock.
	above := max(j.floor, j.cfg.Engine.Ceiling())
	group, ingesting := errgroup.WithContext(ctx)
	group.SetLimit(j.workers)
	for _, span := range j.pieces {
		group.Go(func() error { return (&piece{job: j, span: span, above: above}).restore(ingesting) })
	}
	if err := group.Wait(); err != nil || j.point == nil || j.req.Follow {
		return err
	}
	return j.replay(ctx)
}

func (j *job) finish(ctx context.Context, err error, report func(*pb.RestoreResponse) error) error {
	p := j.Snapshot()
	if err == nil {
		p.Phase, p.Detail = "done", ""
	}
	if j.req.DryRun {
		p.Configuration = j.configuration
	}
	if told := report(p); err == nil {
		err = told
	}
	if err != nil {
		j.log.Warn("restore stopped", "rows", p.Rows, "reason", status.Convert(err).Message())
		return err
	}
	if j.req.DryRun {
		return nil
	}
	j.log.Info("restore done", "rows", p.Rows, "bytes", p.Bytes)
	if err := j.deleteRecords(ctx, j.records); err != nil {
		j.log.Warn("cannot remove the records of the restore from the meta shard", "reason", err)
	}
	return nil
}

// deleteRecords deletes the records of the ingestions with a prefix, and that of their replay.
func (s *Service) deleteRecords(ctx context.Context, records []byte) error {
	return s.forgetIngestions(ctx, records, wire.Sub{Code: wire.OpDelete, Key: replayKey(records)})
}

func (s *Service) forgetIngestions(ctx context.Context, records []byte, more ...wire.Sub) error {
	return s.cfg.Meta.Apply(ctx, append(more, wire.Sub{Code: wire.OpDeleteRange, Key: records, Value: base.PrefixEnd(records)}))
}

// scanRecords returns the rows of the meta shard with a prefix, the last first. A restore has one for each ingestion, so it reads
// them in pages.
func scanRecords(ctx context.Context, meta placement.KV, prefix []byte) iter.Seq2[placement.Row, error] {
	return func(yield func(placement.Row, error) bool) {
		for end := base.PrefixEnd(prefix); ; {
			rows, err := meta.Scan(ctx, prefix, end, recordsAtOnce, true)
			if err != nil {
				yield(placement.Row{}, err)
				return
			}
			for _, row := range rows {
				if !yield(row, nil) {
					return
				}
				end = row.Key
			}
			if len(rows) < recordsAtOnce {
				return
			}
		}
	}
}

// eachIngestion passes the ingestions that are recorded under a prefix to visit, the highest version first.
func (s *Service) eachIngestion(ctx context.Context, records []byte, visit func(*wire.Ingest) error) error {
	for row, err := range scanRecords(ctx, s.cfg.Meta, records) {
		if err != nil {
			return err
		}
		cmd, err := wire.DecodeIngest(row.Value)
		if err != nil {
			return err
		}
		if err := visit(&cmd); err != nil {
			return err
		}
	}
	return nil
}

// todo returns the parts of a span that are not known to be restored.
func (j *job) todo(span wire.Span) (rest []wire.Span) {
	j.Update(func(*pb.RestoreResponse) { rest = without(span, j.done) })
	return rest
}

func (j *job) markDone(cmd *wire.Ingest) {
	j.Update(func(p *pb.RestoreResponse) {
		if len(without(cmd.Span, j.done)) > 0 {
			j.done = wire.Union(append(j.done, cmd.Span))
			p.Rows, p.Bytes, p.Detail = p.Rows+cmd.Rows, p.Bytes+cmd.Bytes, ""
		}
	})
}

// retry calls step until it succeeds, fails for good, or has failed for too long.
func (j *job) retry(ctx context.Context, step func() error) error {
	var failedFor time.Duration
	err := ctx.Err()
	if err == nil {
		pauses := ctxutil.Backoff{First: 10 * time.Millisecond, Most: 1280 * time.Millisecond}
		err = longjob.Retry{Pauses: pauses, Final: isFinal, GiveUp: func(f *longjob.Failure) bool {
			failedFor = f.For
			if f.For > time.Second { // the index of shards is often behind for a moment
				j.Update(func(p *pb.RestoreResponse) { p.Detail = longjob.Text(f.Err) })
			}
			j.retries.Inc()
			j.log.Info("a step of the restore has failed", "reason", longjob.Text(f.Err))
			return f.Count > 4 && f.For > retryTimeout
		}}.Do(ctx, step)
	}
	switch {
	case err == nil || isFinal(err):
		return err
	case ctx.Err() != nil:
		return errcode.Status(ctx.Err())
	}
	return status.Errorf(codes.Unknown, "no progress for %s: %s", failedFor.Round(time.Second), longjob.Text(err))
}

// check accounts for the rows in a span: each lies where a recorded ingestion has happened, or the target is not empty.
func (j *job) check(ctx context.Context, span wire.Span) error {
	for _, gap := range j.todo(span) {
		key, err := j.findRow(ctx, gap, 0)
		if err != nil {
			return err
		} else if key == nil {
			continue
		}
		// Only now, so that the records include an ingestion that was still in progress.
		if err := j.findDone(ctx, span); err != nil {
			return err
		}
		if len(j.todo(wire.SpanOf(key))) > 0 {
			return finalError{status.Errorf(codes.AlreadyExists, "the target is not empty: it has the key %.100q", key[1:])}
		}
		return j.check(ctx, span)
	}
	return nil
}

// findDone marks the recorded ingestions that touch a span and have happened. One whose rows were all deleted since is done again.
func (j *job) findDone(ctx context.Context, span wire.Span) error {
	// The last try comes first, which spares the search for rows of the others.
	return j.eachIngestion(ctx, j.records, func(cmd *wire.Ingest) error {
		if common, ok := cmd.Span.Within(span.Start, span.End); !ok || len(j.todo(common)) == 0 {
			return nil
		}
		key, err := j.findRow(ctx, cmd.Span, cmd.Version)
		if err == nil && key != nil {
			j.markDone(cmd)
		}
		return err
	})
}

// findRow returns the first key in a span that has a version, or nil. Version 0 stands for any.
func (j *job) findRow(ctx context.Context, span wire.Span, version uint64) ([]byte, error) {
	options := router.ScanOptions{KeysOnly: true, Restoring: true}
	for row, err := range j.cfg.Router.Scan(ctx, span.Start, span.End, options) {
		if err != nil || version == 0 || row.Version == version {
			return row.Key, err
		}
	}
	return nil, nil
}

// presplit makes the shards of all pieces, and spreads them while they are empty and cheap to move.
func (j *job) presplit(ctx context.Context) error {
	var keys [][]byte
	for _, span := range j.pieces {
		keys = append(keys, span.Start, span.End)
	}
	for some := range slices.Chunk(slices.CompactFunc(keys, bytes.Equal), splitAtOnce) {
		if err := j.retry(ctx, func() error { return j.split(ctx, some...) }); err != nil {
			return err
		}
	}
	if len(j.pieces) <= 1 || j.Snapshot().ResumedRows > 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, retryTimeout+time.Duration(len(j.pieces))*time.Second)
	defer cancel()
	// The index of shards lags behind the splits. A scatter would spread only the shards that it already has.
	unseen := j.pieces
	err := j.retry(ctx, func() error {
		for ; len(unseen) > 0; unseen = unseen[1:] {
			if _, err := j.cfg.Locate(ctx, unseen[0].Start); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil {
		err = j.cfg.Scatter(ctx, j.target)
	}
	if err != nil {
		j.log.Warn("cannot spread the restored shards over the nodes; the placement driver will move them later", "reason", err)
	}
	return nil
}

// split makes shards begin at ascending keys, where the rules allow that.
func (j *job) split(ctx context.Context, keys ...[]byte) error {
	keys = slices.DeleteFunc(slices.Clone(keys), func(key []byte) bool {
		if len(key) == 1 { // an end of the user space
			return true
		}
		start, _ := j.rules(key)
		return !bytes.Equal(start, key)
	})
	for len(keys) > 0 {
		d, err := j.cfg.Locate(ctx, keys[0])
		if err != nil {
			return err
		}
		if bytes.Equal(d.Start, keys[0]) {
			keys = keys[1:]
		}
		n, _ := slices.BinarySearchFunc(keys, d.End, bytes.Compare)
		if n > 0 {
			if err := j.cfg.Split(ctx, d, keys[:n]); err != nil {
				return err
			}
		}
		keys = keys[n:]
	}
	return nil
}
