package restore

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// A restore to a point of an archive restores the point's base like any backup, and then replays the rounds (replay.go). It decides
// about keyspaces by their rows at that point.

const maxToken = 64

// findPoint returns the restore point that a request selects.
func (s *Service) findPoint(ctx context.Context, storage backup.Storage, req *pb.RestoreRequest) (*backup.PointSource, error) {
	at, err := backup.ParseAt(req.At)
	switch {
	case req.At != "" && err != nil:
		return nil, status.Error(codes.InvalidArgument, err.Error())
	case len(req.Token) > maxToken:
		return nil, status.Errorf(codes.InvalidArgument, "the token has %d bytes, but the limit is %d", len(req.Token), maxToken)
	}
	source, err := backup.FindPoint(ctx, storage, at, req.BackupId)
	if err == nil && !req.Follow { // a standby catches up, or reports that it cannot
		err = source.Outdated
	}
	if err != nil {
		return nil, errcode.Status(err)
	}
	return source, nil
}

// replayKey returns the key of the record of the replay that follows some ingestions. LastActive counts it as an unfinished restore.
func replayKey(records []byte) []byte {
	hash := sha256.Sum256(records)
	return append([]byte{base.SpaceSystem, recordTag}, hash[:16]...)
}

// newState returns the record of a replay that has not begun.
func (j *job) newState() *pb.ReplayState {
	chain := j.point.Chain()
	return &pb.ReplayState{
		Url: j.req.Url, Timeline: uint64(chain.Timeline), BackupId: j.manifest.ID, Prefix: j.from, ToPrefix: j.to,
		StartKey: j.target.Start[1:], EndKey: j.target.End[1:], Token: j.req.Token, Round: chain.Round, Encrypted: chain.Encrypted,
		Bounds: boundsOf(without(j.target, j.excluded)),
	}
}

// continuesReplay reports whether a record is that of an earlier call of the same caller. For any other caller, the rows in a
// target that is open may have been written since, so they count as restored only on request.
func (j *job) continuesReplay(old *pb.ReplayState) bool {
	return j.adopts && old != nil || j.req.Token != "" && old.GetToken() == j.req.Token
}

// resumeReplay marks the keys of a replay as ingested if an earlier call has begun it.
func (j *job) resumeReplay(ctx context.Context) error {
	old, _, err := readState(ctx, j.cfg.Meta, replayKey(j.records))
	for _, span := range spansOf(old.GetBounds()) {
		if j.req.Resume && !j.adopts { // in a target that has been emptied, the restore starts over
			key, err := j.findRow(ctx, span, 0)
			if err != nil {
				return err
			}
			j.adopts = key != nil
		}
	}
	j.interrupted = old != nil && !j.continuesReplay(old)
	if j.continuesReplay(old) {
		j.Update(func(p *pb.RestoreResponse) { j.done, p.Rows, p.Bytes = spansOf(old.Bounds), p.TotalRows, p.TotalBytes })
	}
	return err
}

// replay brings the ingested rows to the restore point.
func (j *job) replay(ctx context.Context) error {
	j.Update(func(p *pb.RestoreResponse) { p.Phase = "replaying" })
	r := &replayer{Service: j.Service, key: replayKey(j.records), rate: j.req.BytesPerSecond, retry: j.retry}
	r.report = func(round, changes uint64) {
		j.Update(func(p *pb.RestoreResponse) {
			if p.Changes, p.Detail = p.Changes+changes, ""; round != 0 {
				p.Rounds = round - j.point.Base.Start
			}
		})
	}
	if err := r.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if err := j.checkClosed(ctx); err != nil {
			return nil, err
		}
		if j.continuesReplay(old) {
			old.Token = j.req.Token
			return old, nil
		}
		return j.newState(), nil
	}); err != nil {
		return err
	}
	// From here on, a row of an ingestion no longer proves that its span is as the ingestion has left it.
	if err := j.retry(ctx, func() error { return j.forgetIngestions(ctx, j.records) }); err != nil {
		return err
	}
	storage, err := backup.Open(j.req.Url, j.cfg.Storage)
	if err != nil {
		return j.storageError(err)
	}
	defer storage.Close()
	return r.replayTo(ctx, storage, j.point.Last)
}

// checkKeyspaceExists fails if the request names a keyspace that was not found at its restore point.
func (j *job) checkKeyspaceExists(found bool) error {
	if found || j.point == nil || !j.req.OnlyKeyspaces {
		return nil
	}
	return status.Errorf(codes.NotFound, "the keyspace does not exist at %s: check its name, or choose another time",
		j.point.Last.Point().Time.Format(backup.TimeLayout))
}

// checkPlan finds all that the job will read, before it writes anything (H14).
func (j *job) checkPlan(ctx context.Context) error {
	return j.withLocation(func(storage backup.Storage) error {
		inventory, keys := backup.NewInventory(storage), map[string]bool{j.manifest.KeyID: true}
		if err := inventory.CheckRows(ctx, j.manifest, j.sourceOf(j.target)); err != nil || j.point == nil {
			return err
		}
		var files, size int64
		if err := j.point.EachFile(ctx, storage, func(f backup.ChangeFile) error {
			if _, wanted := j.translate(f.Span); !wanted {
				return nil
			}
			files, size, keys[f.KeyID] = files+1, size+f.Size, true
			return inventory.CheckChanges(ctx, f)
		}); err != nil {
			return err
		}
		lines := []string{
			fmt.Sprintf("backup %s (files: %d, bytes: %d)", j.manifest.ID, j.total.Files, j.total.RestoreBytes),
			fmt.Sprintf("rounds %d to %d of timeline %s (files: %d, bytes: %d)", j.point.Base.Start+1, j.point.Last.Number, j.point.Last.Timeline, files, size),
		}
		delete(keys, "")
		for _, id := range slices.Sorted(maps.Keys(keys)) {
			lines = append(lines, "encryption key "+id)
		}
		j.Update(func(p *pb.RestoreResponse) { p.Plan = lines })
		return nil
	})
}

// markerRows are the few rows below base.KeyspaceRoot that show which keyspaces exist, by their routing keys in the target.
type markerRows struct {
	rows map[string]backup.Row
	keys []string // sorted; some may have no row any more
	// keyspaces has the prefix of each keyspace that has existed at some time.
	keyspaces map[string]bool
}

func isMarker(key []byte) bool {
	if bytes.HasPrefix(key, catalogKey("")) {
		return true
	}
	rest, ok := bytes.CutPrefix(key[1:], []byte(base.KeyspaceRoot))
	if !ok || !bytes.HasSuffix(rest, []byte("/"+birthSuffix)) && !bytes.HasSuffix(rest, []byte("/"+headSuffix)) {
		return false
	}
	return len(rowKey.Find(rest)) == len(rest)-1
}

func (m *markerRows) put(key []byte, row backup.Row) {
	if i, found := slices.BinarySearch(m.keys, string(key)); !found {
		m.keys = slices.Insert(m.keys, i, string(key))
	}
	m.rows[string(key)] = backup.Row{Value: bytes.Clone(row.Value), Version: row.Version}
}

// advance applies the changes up to the job's restore point to the rows of a span.
func (m *markerRows) advance(ctx context.Context, j *job, span wire.Span) error {
	moved := !bytes.Equal(j.from, j.to) && !bytes.HasPrefix(j.from, []byte(base.KeyspaceRoot)) // other keys may land below the root
	apply := func(e *feed.Event) error {
		switch step, ok := j.step(e); {
		case !ok:
		case e.Kind == feed.DeleteRange:
			from, _ := slices.BinarySearch(m.keys, string(step.Key))
			for ; from < len(m.keys) && m.keys[from] < string(step.Value); from++ {
				delete(m.rows, m.keys[from])
			}
		case e.Kind == feed.Delete:
			delete(m.rows, string(step.Key))
		case span.Contains(step.Key) && isMarker(step.Key):
			m.put(step.Key, backup.Row{Value: step.Value, Version: e.Version})
			if end := len(step.Key) - 1; !bytes.HasPrefix(step.Key, catalogKey("")) && j.cfg.Keyspaces.Recognize(step.Key[end:], step.Value) {
				m.keyspaces[string(step.Key[:end])] = true
			}
		}
		return nil
	}
	return j.withLocation(func(storage backup.Storage) error {
		return j.point.EachFile(ctx, storage, func(f backup.ChangeFile) error {
			target, ok := j.translate(f.Span)
			if _, overlaps := target.Within(span.Start, span.End); !ok || !overlaps || !f.Keyspaces && !moved {
				return nil
			}
			return backup.ReadChanges(ctx, storage, f, apply)
		})
	})
}

func (m *markerRows) each(visit func(key []byte, row backup.Row) error) error {
	for _, key := range slices.Sorted(maps.Keys(m.rows)) {
		if err := visit([]byte(key), m.rows[key]); err != nil {
			return err
		}
	}
	return nil
}
