package snapshotter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// Delegation. A leader may have a follower that is nearer to the receiver send a snapshot, as CockroachDB does. A leader
// without a free slot may also ask any follower that has one.
//
//	Ask        the leader names its term and the index above which it keeps its log
//	Send       the follower applies that index, and queues a job like one of its own, but in the leader's name
//	Report     it streams the job's progress to the leader, which shows it as that of its own job
//	Take back  if the follower fails, falls silent or stalls, the leader ends the call and queues the job for itself
//
// The receiver responds to the leader's Raft group as if the leader had sent the snapshot. A crash of the leader ends the call, and
// with it the follower's job.

const (
	// sourceWait is how long a follower may take to apply the leader's index.
	sourceWait = 3 * time.Second
	// maxQueuedAhead is how many waiting snapshots make a follower refuse another, because the leader's log grows meanwhile.
	maxQueuedAhead = 16
	// maxQueuedFor is how long a snapshot may wait for a slot at a follower.
	maxQueuedFor = time.Minute
	// reportEvery is how often a follower reports its progress, and delegateSilence how long the leader waits for a report.
	reportEvery     = 250 * time.Millisecond
	delegateSilence = sourceWait + 2*time.Second
)

// errFollowerBusy takes a snapshot back from a follower that was asked only because the leader is busy.
var errFollowerBusy = errors.New("the follower has no free slot either")

// Source is a follower's replica that sends a snapshot; shard.SnapshotSource is one.
type Source interface {
	// Check returns nil if a view of the replica that was opened before the call may be sent.
	Check() error
	// Failed is told why the snapshot was not installed.
	Failed(error)
}

// delegateJob is the leader's side.
func (s *Service) delegateJob(j *job) {
	if follower, nearer := j.req.Delegate(j.ctx, s.queue.busy()); follower != 0 {
		j.meter.setDelegate(follower)
		err := s.askFollower(j, follower, nearer)
		// A receiver that asks for time would ask the leader too. One that refuses this state may still take the leader's.
		d, declined := errors.AsType[*DeclinedError](err)
		if err == nil || (declined && d.Wait > 0) {
			s.queue.leave(j, false, 0)
			j.finish(err)
			return
		}
		if j.ctx.Err() == nil && !errors.Is(err, errFollowerBusy) {
			s.metrics.takenBack.Inc()
			s.log.Info("a follower could not send a Raft snapshot, so the leader sends it", "shard", j.req.Shard.String(),
				"follower", follower.String(), "to", j.req.ToStore.String(), "error", err)
		}
		j.meter.setDelegate(0)
		j.meter.enter(Waiting)
	}
	j.setQueued(true)
	if !s.queue.leave(j, true, 0) {
		j.finish(j.cause(ErrReplaced))
	}
}

// askFollower returns the outcome of a follower's snapshot.
func (s *Service) askFollower(j *job, follower base.StoreID, nearer bool) error {
	cc, err := s.cfg.Dial(follower)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(j.ctx)
	defer cancel(nil)
	silence := time.AfterFunc(delegateSilence, func() { cancel(errSilent) })
	defer silence.Stop()
	req := &j.req
	stream, err := sharddv1.NewSnapshotServiceClient(cc).Delegate(ctx, &sharddv1.DelegateRequest{
		ClusterId: s.cfg.Cluster[:], ShardId: uint64(req.Shard), LeaderNode: uint64(s.cfg.Store), LeaderReplicaId: uint64(req.From),
		Term: req.Term, ToNode: uint64(req.ToStore), ToReplicaId: uint64(req.To), Index: req.Index, Priority: req.Priority.String(),
	})
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	for moved := s.cfg.Clock.Boot(); ; {
		resp, err := stream.Recv()
		switch {
		case err != nil:
			return cmp.Or(context.Cause(ctx), err)
		case resp.Ended && resp.Declined != nil:
			return declinedBy(req.ToStore, resp.Declined)
		case resp.Ended:
			return nil
		}
		silence.Reset(delegateSilence)
		advances := j.mirror(resp)
		now := s.cfg.Clock.Boot()
		queued := Phase(resp.Phase) == Waiting && resp.Declined == nil
		if queued && !nearer {
			return errFollowerBusy
		}
		if queued && j.meter.spent()[Waiting] > maxQueuedFor {
			return fmt.Errorf("%w: no slot for %s", ErrTimeout, maxQueuedFor)
		}
		if advances {
			moved = now
		} else if now-moved > s.cfg.Timeouts.ReserveWait+delegateSilence {
			return fmt.Errorf("%w: no progress for %s", ErrTimeout, now-moved)
		}
	}
}

// mirror copies a follower's progress to the leader's job. It reports whether the snapshot has advanced, or is in a phase in which
// no bytes move.
func (j *job) mirror(resp *sharddv1.DelegateResponse) bool {
	before := j.meter.progress().Done
	phase := Phase(min(resp.Phase, uint32(Installing)))
	j.meter.enter(phase)
	j.meter.setTotal(resp.BytesTotal)
	if resp.BytesDone > before {
		j.meter.add(int(resp.BytesDone - before))
	}
	j.meter.setDone(resp.BytesDone)
	if resp.Declined != nil {
		j.meter.decline(declinedBy(j.req.ToStore, resp.Declined))
	}
	return resp.BytesDone > before || phase == Waiting || phase == Installing
}

// Delegate implements the gRPC service. It is the follower's side.
func (s *Service) Delegate(req *sharddv1.DelegateRequest, stream grpc.ServerStreamingServer[sharddv1.DelegateResponse]) error {
	_, ok := s.begin()
	if !ok {
		return status.Error(codes.Unavailable, "the snapshot service is not running")
	}
	defer s.tasks.Done()
	source, err := s.admitDelegated(stream.Context(), req)
	if err != nil {
		return err
	}
	done := make(chan error, 1)
	j := newJob(s, Request{
		Shard: base.ShardID(req.ShardId), From: base.ReplicaID(req.LeaderReplicaId), To: base.ReplicaID(req.ToReplicaId),
		ToStore: base.StoreID(req.ToNode), Term: req.Term, Index: req.Index, Priority: parsePriority(req.Priority),
		Done: func(err error) { done <- err },
	})
	j.leader = base.StoreID(req.LeaderNode)
	j.source = source
	s.enqueue(j)
	defer j.cancel(ErrReplaced)

	reports := time.NewTicker(reportEvery)
	defer reports.Stop()
	for err == nil {
		select {
		case <-reports.C:
			err = stream.Send(reportOf(j.meter.progress()))
		case <-stream.Context().Done():
			err = status.FromContextError(stream.Context().Err()).Err()
		case outcome := <-done:
			last := &sharddv1.DelegateResponse{Ended: true}
			if d, ok := errors.AsType[*DeclinedError](outcome); ok {
				last.Declined = &sharddv1.SnapshotDeclined{Reason: d.Reason, WaitMs: uint64(d.Wait.Milliseconds()), NoRoom: d.NoRoom}
			} else if outcome != nil {
				source.Failed(outcome)
				return status.Error(codes.Aborted, outcome.Error())
			}
			return stream.Send(last)
		}
	}
	return err
}

// admitDelegated returns the replica that sends a leader's snapshot, or a status.
func (s *Service) admitDelegated(ctx context.Context, req *sharddv1.DelegateRequest) (Source, error) {
	if string(req.ClusterId) != string(s.cfg.Cluster[:]) {
		return nil, status.Error(codes.FailedPrecondition, "this node belongs to another cluster")
	}
	if err := checkCaller(ctx, base.StoreID(req.LeaderNode)); err != nil {
		return nil, err
	}
	_, waiting := s.queue.state()
	switch {
	case s.cfg.Source == nil:
		return nil, status.Error(codes.Unimplemented, "this node sends no snapshots for others")
	case waiting >= maxQueuedAhead:
		return nil, status.Errorf(codes.ResourceExhausted, "%d snapshots are already waiting at this node", waiting)
	}
	ctx, cancel := context.WithTimeout(ctx, sourceWait)
	defer cancel()
	source, err := s.cfg.Source(ctx, base.ShardID(req.ShardId), req.Term, req.Index)
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return source, nil
}

func reportOf(p Progress) *sharddv1.DelegateResponse {
	resp := &sharddv1.DelegateResponse{Phase: uint32(p.Phase), BytesDone: p.Done, BytesTotal: p.Total}
	if p.Declined != "" {
		resp.Declined = &sharddv1.SnapshotDeclined{Reason: p.Declined, NoRoom: p.NoRoom}
	}
	return resp
}
