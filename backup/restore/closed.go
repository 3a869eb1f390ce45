package restore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// Rows arrive shard by shard, and a restore may stop anywhere. A client must never take a part of them for the whole. So the target
// is closed to clients from before its first row until after its last (G4). The shards enforce that, because it is their applied
// state: it survives restarts, follows splits, merges and moves, and needs no lookup. The meta shard has a record that says who has
// closed the keys, and what is still to be done:
//
//	empty       the record exists, and shards are being closed. A client may still write to one that is open.
//	filling     all shards are closed, and were found empty after that. So every row in them is the restore's.
//	complete    all rows are there, and shards are being opened. Clients may write to those.
//	discarding  the restore is being abandoned (unfinished.go), which leads back to empty
//
// The record is written first and deleted last, so no crash leaves closed keys without one. Closing and opening are replays, whose
// epochs keep a late message from undoing a newer one (H8).
//
// The keys below base.KeyspaceRoot stay open, because the nodes themselves use them during a restore. A restored keyspace serves nothing
// until it is activated.

const (
	closedTag = 'T' // in the meta shard; package placement lists all tags

	stageOpen       = pb.RestoreStage_RESTORE_STAGE_UNSPECIFIED
	stageEmpty      = pb.RestoreStage_RESTORE_STAGE_EMPTY
	stageFilling    = pb.RestoreStage_RESTORE_STAGE_FILLING
	stageComplete   = pb.RestoreStage_RESTORE_STAGE_COMPLETE
	stageDiscarding = pb.RestoreStage_RESTORE_STAGE_DISCARDING
)

var errEnded = finalError{status.Error(codes.FailedPrecondition, "another command has finished or abandoned this restore or import: see `shardctl backup status`")}

// restoreName identifies a restore by its backup, its restore point and its prefixes. The keys of its records are made from it.
type restoreName [16]byte

func (n restoreName) id() string { return hex.EncodeToString(n[:4]) }

// closedKey returns the key of the record of the closed target.
func (n restoreName) closedKey() []byte { return append([]byte{base.SpaceSystem, closedTag}, n[:]...) }

// records returns the prefix of the records of the ingestions.
func (n restoreName) records() []byte { return append([]byte{base.SpaceSystem, recordTag}, n[:]...) }

// closable returns those keys of a target that a restore closes.
func closable(target wire.Spans) wire.Spans { return target.Without(wire.Spans{wire.KeyspaceRoot()}) }

// findUnfinished returns the record that an earlier call of this restore has left, or nil. It fails if another restore has closed
// keys of the target.
func (j *job) findUnfinished(ctx context.Context) (own *pb.ReplayState, _ error) {
	all, err := readUnfinished(ctx, j.cfg.Meta)
	if err != nil {
		return nil, err
	}
	for _, u := range all {
		switch {
		case u.name == j.name && u.Stage != stageDiscarding:
			own = u.ReplayState
		case u.name == j.name || spansOf(u.Bounds).Meets(wire.Spans{j.target}):
			return nil, finalError{status.Errorf(codes.FailedPrecondition, "an unfinished %s has closed keys of the target: %s",
				describe(u.ReplayState), remedy(u.ReplayState))}
		}
	}
	return own, nil
}

// resumeClosed takes over what the record of an earlier call proves. No client has written to a target that has stayed closed.
func (j *job) resumeClosed(ctx context.Context) (err error) {
	j.closed, err = j.findUnfinished(ctx)
	j.adopts = j.closed.GetStage() == stageFilling || j.isComplete()
	if j.isComplete() {
		j.Update(func(p *pb.RestoreResponse) {
			j.done, p.Rows, p.Bytes = spansOf(j.closed.Bounds), p.TotalRows, p.TotalBytes
		})
	}
	return err
}

func (j *job) isComplete() bool { return j.closed.GetStage() == stageComplete }

// keysToClose returns the keys that this call closes, after checkTarget.
//
// An earlier call may have left rows in keys that are open, because it ran at version 7 or failed after it had opened the target.
// Clients may have written among those rows. These keys stay open, so that abandoning the restore does not delete such writes.
func (j *job) keysToClose() wire.Spans {
	spans := without(j.target, j.excluded)
	if j.closed == nil && !j.req.Resume { // with Resume, the caller vouches that no client has written
		spans = j.todo(j.target)
	}
	return closable(spans)
}

// whileClosed closes some keys of the target, runs fill, and opens them if that succeeds.
func (j *job) whileClosed(ctx context.Context, spans wire.Spans, fill func() error) error {
	if len(spans) == 0 {
		return fill()
	}
	isNew := j.closed == nil
	r := &replayer{Service: j.Service, key: j.name.closedKey(), retry: j.retry}
	if err := j.claimTarget(ctx, r, spans); err != nil {
		return err
	}
	stop := r.heartbeat(ctx, j.noteFilling)
	err := j.closeTarget(ctx, r)
	if err == nil {
		err = fill()
	}
	if err == nil {
		err = j.openTarget(ctx, r)
	}
	stop()
	if err != nil {
		j.leaveTarget(ctx, r, isNew, err)
	}
	return err
}

// claimTarget creates the record, or takes it over. Every claim raises the cluster's epoch, so no other comes between the search for
// rivals and the write.
func (j *job) claimTarget(ctx context.Context, r *replayer, spans wire.Spans) error {
	token, at := rand.Text(), j.Snapshot().At
	err := r.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if _, err := j.findUnfinished(ctx); err != nil {
			return nil, err
		}
		// What this call has found in the target counts only for the restore whose record it has read before.
		isOutdated := j.closed != nil && (old == nil || old.Token != j.closed.Token && old.Token != token)
		switch {
		case isOutdated || old.GetStage() == stageComplete && !j.isComplete():
			return nil, errEnded
		case old == nil:
			old = &pb.ReplayState{
				RestoreId: j.name.id(), Url: j.req.Url, BackupId: j.manifest.ID, At: at, Prefix: j.from, ToPrefix: j.to,
				StartKey: j.target.Start[1:], EndKey: j.target.End[1:], Bounds: boundsOf(spans), Stage: stageEmpty,
				BulkImport: j.upload != nil,
			}
		}
		old.Token = cmp.Or(old.Token, token) // an interrupted attempt to abandon the restore has removed it
		j.noteFilling(old)
		return old, nil
	})
	if err == nil {
		j.closed = r.state
	}
	return err
}

// closeTarget leads to the stage filling.
func (j *job) closeTarget(ctx context.Context, r *replayer) error {
	if j.isComplete() {
		return nil
	}
	if err := r.tellTarget(ctx, wire.BeginRestore); err != nil {
		return err
	}
	if err := j.retry(ctx, func() error { return j.check(ctx, j.target) }); err != nil {
		return err
	}
	return r.save(ctx, func(state *pb.ReplayState, _ uint64) { state.Stage = stageFilling })
}

// checkClosed fails unless the job may still add rows. An ingestion calls it after it has written its own record. Whoever abandons the
// restore goes the other way round, so either the ingestion stops, or it is found and made obsolete.
func (j *job) checkClosed(ctx context.Context) error {
	if j.closed == nil {
		return nil
	}
	state, _, err := readState(ctx, j.cfg.Meta, j.name.closedKey())
	if err == nil && (state.GetToken() != j.closed.Token || state.Stage != stageFilling) {
		return errEnded
	}
	return err
}

func (j *job) openTarget(ctx context.Context, r *replayer) error {
	if err := r.claim(ctx, func(old *pb.ReplayState) (*pb.ReplayState, error) {
		if old.GetToken() != j.closed.Token || old.Stage != stageFilling && old.Stage != stageComplete {
			return nil, errEnded
		}
		old.Stage = stageComplete
		return old, nil
	}); err != nil {
		return err
	}
	return r.openAndForget(ctx)
}

// leaveTarget records why a call has failed. A new restore that fails before its first row opens the target again instead.
func (j *job) leaveTarget(ctx context.Context, r *replayer, isNew bool, failure error) {
	p, interrupted := j.Snapshot(), ctx.Err() != nil
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	state, err := j.changeState(ctx, r.key, func(state *pb.ReplayState, _ uint64) (*pb.ReplayState, error) {
		if state.GetOwner() != r.state.Owner {
			return nil, errNotOwner
		}
		j.noteFilling(state)
		state.Error = longjob.Text(failure)
		if interrupted {
			state.Error = "its command was interrupted"
		}
		return state, nil
	})
	if err != nil { // another command has the record, or the meta shard's leader will notice the silence
		return
	}
	hasNoRows := state.Stage == stageEmpty || state.Stage == stageFilling && p.Rows+p.Changes == 0
	if isNew && hasNoRows && !interrupted {
		if _, err := j.giveUp(ctx, j.name); err != nil {
			j.log.Warn("cannot open the target of a restore that has failed; see `shardctl backup status`", "reason", err)
		}
	}
}

// noteFilling is the heartbeat of a call that has closed its target.
func (j *job) noteFilling(state *pb.ReplayState) {
	p := j.Snapshot()
	state.Heartbeat, state.Error = state.Heartbeat+1, ""
	verb := "restored"
	if state.BulkImport {
		verb = "imported"
	}
	j.noteProgress(state, "%s %d of %d rows", verb, p.Rows, p.TotalRows)
}

// hasHeartbeat reports whether a record is driven by a call of Restore, and not by the meta shard's leader.
func hasHeartbeat(state *pb.ReplayState) bool { return state.Phase <= seeding }

// heartbeat changes the record regularly, as long as the replayer owns it.
func (r *replayer) heartbeat(ctx context.Context, note func(*pb.ReplayState)) (stop func()) {
	owner := r.state.Owner
	return longjob.Every(ctx, heartbeatInterval, func(ctx context.Context) {
		_, _ = r.changeState(ctx, r.key, func(state *pb.ReplayState, _ uint64) (*pb.ReplayState, error) { // the next one may succeed
			if state.GetOwner() == owner && hasHeartbeat(state) {
				note(state)
			}
			return state, nil
		})
	})
}

// tellTarget sends an action to all shards of the keys that the record closes.
func (r *replayer) tellTarget(ctx context.Context, action wire.ReplayAction) error {
	for _, span := range closable(spansOf(r.state.Bounds)) {
		if err := r.tellShards(ctx, span, wire.Replay{Action: action, Keys: span}); err != nil {
			return err
		}
	}
	return nil
}

// openAndForget opens the target, and deletes the record. The record's epoch must be above that with which the target was closed.
func (r *replayer) openAndForget(ctx context.Context) error {
	if err := r.tellTarget(ctx, wire.EndRestore); err != nil {
		return err
	}
	return r.retry(ctx, func() error {
		state, version, err := readState(ctx, r.cfg.Meta, r.key)
		if err != nil || state == nil { // an earlier attempt may have succeeded
			return err
		}
		if state.Owner != r.state.Owner {
			return errNotOwner
		}
		return r.cfg.Meta.Apply(ctx, []wire.Sub{{Code: wire.OpCheckVersion, Key: r.key, Arg: version}, {Code: wire.OpDelete, Key: r.key}})
	})
}
