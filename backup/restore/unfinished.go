package restore

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// This file lists, reports and abandons the restores whose targets are closed (closed.go).
//
// Abandon. Stop: the stage discarding keeps a coordinator that still runs from recording further work. Discard: each shard deletes
// its rows, and raises its timestamp and epoch above the ingestions and replays in flight. Open: the stage is empty again, so a
// repetition deletes nothing that clients write from then on.

// unfinished is the record of a closed target.
type unfinished struct {
	name restoreName
	*pb.ReplayState
}

func closedRecords() wire.Span { return prefixSpan([]byte{base.SpaceSystem, closedTag}) }

func decodeUnfinished(key, value []byte) (unfinished, error) {
	u := unfinished{ReplayState: &pb.ReplayState{}}
	copy(u.name[:], key[2:])
	if err := proto.Unmarshal(value, u.ReplayState); err != nil {
		return u, finalError{status.Errorf(codes.DataLoss, "the record of restore %s: %v", u.name.id(), err)}
	}
	return u, nil
}

func readUnfinished(ctx context.Context, meta placement.KV) (all []unfinished, _ error) {
	span := closedRecords()
	records, err := meta.Scan(ctx, span.Start, span.End, 0, false)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "read the unfinished restores: %v", err)
	}
	for _, record := range records {
		u, err := decodeUnfinished(record.Key, record.Value)
		if err != nil {
			return nil, err
		}
		all = append(all, u)
	}
	return all, nil
}

// Unfinished returns the restores whose targets are closed.
func Unfinished(ctx context.Context, meta placement.KV) (states []*pb.ReplayState, _ error) {
	all, err := readUnfinished(ctx, meta)
	for _, u := range all {
		states = append(states, u.ReplayState)
	}
	return states, err
}

// localUnfinished reads the records from this node's replica if that leads the meta shard, which wakes no shard.
func (s *Service) localUnfinished(leads func() bool) (all []unfinished, _ error) {
	if !leads() || !s.calls.TryAcquire(1) {
		return nil, nil
	}
	defer s.calls.Release(1)
	span := closedRecords()
	it, err := s.cfg.Engine.NewPage(span.Start, span.End, false, engine.Work{Keys: math.MaxInt})
	if err != nil {
		return nil, err
	}
	for ; it.Valid() && err == nil; it.Next() {
		var u unfinished
		u, err = decodeUnfinished(it.Key(), it.Value())
		all = append(all, u)
	}
	return all, errors.Join(err, it.Close())
}

// describe names an unfinished restore.
func describe(state *pb.ReplayState) string {
	if state.BulkImport {
		return "bulk import " + state.RestoreId
	}
	return "restore of backup " + state.BackupId
}

// remedy says how to end an unfinished restore.
func remedy(state *pb.ReplayState) string {
	abandon := fmt.Sprintf("run `shardctl backup abandon %s`", state.RestoreId)
	switch {
	case state.Stage != stageDiscarding && state.BulkImport:
		return "repeat its command with the same rows, or " + abandon
	case state.Stage == stageDiscarding || state.BackupId == "":
		return abandon + " again"
	case state.At != "":
		return fmt.Sprintf("repeat its command with the ID %s and --at %s, or %s", state.BackupId, state.At, abandon)
	}
	return fmt.Sprintf("repeat its command with the ID %s, or %s", state.BackupId, abandon)
}

// CheckUnfinished is a health check. It returns the restores that have stopped as trouble, and those that run as a warning. Only the
// meta shard's leader tells.
func (s *Service) CheckUnfinished(leads func() bool) (warning string, trouble error) {
	all, err := s.localUnfinished(leads)
	if err != nil {
		return "", fmt.Errorf("cannot read the unfinished restores: %w", err)
	}
	var running, stopped []string
	for _, u := range all {
		if u.Error == "" {
			running = append(running, fmt.Sprintf("the %s is running, so its keys are closed: see `shardctl backup status`", describe(u.ReplayState)))
		} else {
			stopped = append(stopped, fmt.Sprintf("the %s has stopped, so its keys stay closed: %s", describe(u.ReplayState), remedy(u.ReplayState)))
		}
	}
	if len(stopped) > 0 {
		return "", errors.New(strings.Join(stopped, "; "))
	}
	return strings.Join(running, "; "), nil
}

// heard is the last heartbeat of a restore, and when the meta shard's leader has first seen it.
type heard struct {
	heartbeat uint64
	at        time.Duration
}

// reportSilentRestores marks the restores as stopped whose coordinators have died. It takes and returns what it has heard of each.
func (s *Service) reportSilentRestores(ctx context.Context, leads func() bool, before map[restoreName]heard) map[restoreName]heard {
	all, err := s.localUnfinished(leads)
	if err != nil || len(all) == 0 { // CheckUnfinished reports the error
		return nil
	}
	after, now := make(map[restoreName]heard), s.cfg.Clock.Boot()
	for _, u := range all {
		last, known := before[u.name]
		if !known || last.heartbeat != u.Heartbeat {
			last = heard{u.Heartbeat, now}
		}
		after[u.name] = last
		if u.Error == "" && now-last.at > maxSilence {
			s.reportSilence(ctx, u.name.closedKey(), last.heartbeat, "its command shows no sign of life")
		}
	}
	return after
}

// reportSilence stores an error in a record, unless that has had another heartbeat.
func (s *Service) reportSilence(ctx context.Context, key []byte, heartbeat uint64, text string) {
	_, _ = s.changeState(ctx, key, func(state *pb.ReplayState, _ uint64) (*pb.ReplayState, error) { // Follow tries again
		if state != nil && hasHeartbeat(state) && state.Heartbeat == heartbeat {
			state.Error = text
		}
		return state, nil
	})
}

// AbandonRestore implements RestoreService.
func (s *Service) AbandonRestore(ctx context.Context, req *pb.AbandonRestoreRequest) (*pb.AbandonRestoreResponse, error) {
	if !s.calls.TryAcquire(1) {
		return nil, errStopping
	}
	defer s.calls.Release(1)
	n, err := s.chooseUnfinished(ctx, req.RestoreId)
	if err != nil {
		return nil, err
	}
	state, err := s.giveUp(ctx, n)
	if err != nil && !isFinal(err) {
		err = status.Errorf(codes.Unknown, "the restore is not abandoned yet: %s; see `shardctl health`, and repeat the command", longjob.Text(err))
	}
	return &pb.AbandonRestoreResponse{Restore: state}, err
}

var errNoRestore = finalError{status.Error(codes.NotFound, "there is no such unfinished restore: see `shardctl backup status`")}

func (s *Service) chooseUnfinished(ctx context.Context, id string) (restoreName, error) {
	if id == "" {
		return restoreName{}, s.recordLostRestore(ctx)
	}
	all, err := readUnfinished(ctx, s.cfg.Meta)
	if err != nil {
		return restoreName{}, err
	}
	i := slices.IndexFunc(all, func(u unfinished) bool { return u.RestoreId == id })
	if i < 0 {
		return restoreName{}, errNoRestore
	}
	return all[i].name, nil
}

// recordLostRestore gives the zero name a record for all keys. A recovery of lost quorums may have lost the record of a restore, or
// kept a replica that had missed its end.
func (s *Service) recordLostRestore(ctx context.Context) error {
	_, recovered, err := s.cfg.Meta.Get(ctx, placement.RecoveryKey())
	if err != nil {
		return status.Error(codes.Unavailable, err.Error())
	}
	if recovered == 0 {
		return errNoRestore
	}
	r := &replayer{Service: s, key: restoreName{}.closedKey(), retry: retryBriefly}
	return r.claim(ctx, func(*pb.ReplayState) (*pb.ReplayState, error) {
		all, err := readUnfinished(ctx, s.cfg.Meta)
		if err != nil {
			return nil, err
		}
		standby, err := readStandby(ctx, s.cfg.Meta)
		if err != nil {
			return nil, err
		}
		closed := spansOf(standby.GetBounds())
		if standby.GetStage() == stageOpen {
			closed = nil
		}
		for _, u := range all {
			if u.name != (restoreName{}) {
				closed = append(closed, spansOf(u.Bounds)...)
			}
		}
		lost := wire.Spans{wire.UserSpan(nil, nil)}.Without(wire.Union(closed))
		return &pb.ReplayState{RestoreId: restoreName{}.id(), Bounds: boundsOf(lost), Stage: stageComplete}, nil
	})
}

// giveUp abandons a restore, and returns its last record.
func (s *Service) giveUp(ctx context.Context, n restoreName) (*pb.ReplayState, error) {
	r := &replayer{Service: s, key: n.closedKey(), retry: retryBriefly}
	if err := r.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if old == nil {
			return nil, errNoRestore
		}
		if old.Stage == stageFilling {
			old.Stage = stageDiscarding
		}
		old.Token, old.Error = "", "it is being abandoned"
		return old, nil
	}); err != nil {
		return nil, err
	}
	if r.state.Stage == stageDiscarding {
		if err := r.discard(ctx, n); err != nil {
			return nil, err
		}
	}
	if r.state.Stage == stageComplete {
		if err := r.retry(ctx, func() error { return s.deleteRecords(ctx, n.records()) }); err != nil {
			return nil, err
		}
	}
	return r.state, r.openAndForget(ctx)
}

// discard deletes the rows in a closed target, and leads to the stage empty.
func (r *replayer) discard(ctx context.Context, n restoreName) error {
	var floor uint64
	if err := r.retry(ctx, func() error {
		if err := r.eachIngestion(ctx, n.records(), func(cmd *wire.Ingest) error {
			floor = max(floor, cmd.Version)
			return nil
		}); err != nil {
			return err
		}
		// Without its record, a replay cannot take an epoch above the one that follows here.
		return r.cfg.Meta.Apply(ctx, []wire.Sub{{Code: wire.OpDelete, Key: replayKey(n.records())}})
	}); err != nil {
		return err
	}
	if err := r.save(ctx, func(state *pb.ReplayState, epoch uint64) { state.Epoch = epoch + 1 }); err != nil {
		return err
	}
	for _, span := range spansOf(r.state.Bounds) {
		if err := r.tellShards(ctx, span, wire.Replay{Floor: floor}, wire.Sub{Code: wire.OpDeleteRange, Key: span.Start, Value: span.End}); err != nil {
			return err
		}
	}
	if err := r.retry(ctx, func() error { return r.forgetIngestions(ctx, n.records()) }); err != nil {
		return err
	}
	// A deletion that is still in flight must not meet the rows that clients write once the target is open.
	return r.save(ctx, func(state *pb.ReplayState, epoch uint64) { state.Stage, state.Epoch = stageEmpty, epoch+1 })
}
