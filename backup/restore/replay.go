package restore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
)

// A replay writes the changes of an archive's rounds over a restored backup (docs/design/backup.md). Its coordinator reads the
// indexes, and gives the files to the nodes (changes.go). Changes are plain puts and deletes, so it is harmless to repeat files in order.
//
//	Claim  the coordinator makes itself the owner of the replay's record, and takes a new epoch
//	Goal   the record gets the restore point to be reached, before anything is written (H8)
//	Write  wave after wave; after any failure the coordinator takes a new epoch, and repeats the wave
//	Close  the goal's overlay is written, and the record says that the rows are a state of the source
//
// After a crash, the next owner goes on from the last round in the record.

const (
	// taskTimeout bounds the replay of about one file.
	taskTimeout = 2 * time.Minute
	// taskFiles bounds the files of one call, since a quiet source leaves many tiny ones.
	taskFiles = 256
	// localBytes is the size up to which the coordinator replays files itself, because a call would gain nothing.
	localBytes = 256 << 10
	// shunTime is how long a node gets no files after it has failed.
	shunTime = 5 * time.Minute
)

var errNotOwner = finalError{status.Error(codes.Aborted, "another node has taken over the replay, or it has ended")}

// replayer coordinates one replay.
type replayer struct {
	*Service
	key   []byte          // of its record in the meta shard
	state *pb.ReplayState // as last read or written
	rate  uint64          // bytes of keys and values per second; 0 means no limit
	// retry repeats a step that may succeed later, and report is told of the progress.
	retry  func(context.Context, func() error) error
	report func(round, changes uint64)

	goal    uint64                         // the round that replayTo is to reach
	source  backup.Storage                 // from which it reads
	shunned map[base.StoreID]time.Duration // until when
	savedAt time.Duration
}

// readState returns the record at a key of the meta shard, or nil.
func readState(ctx context.Context, meta placement.KV, key []byte) (_ *pb.ReplayState, version uint64, _ error) {
	value, version, err := meta.Get(ctx, key)
	if err != nil {
		return nil, 0, status.Errorf(codes.Unavailable, "read the state of the replay: %v", err)
	} else if version == 0 {
		return nil, 0, nil
	}
	state := &pb.ReplayState{}
	if err := proto.Unmarshal(value, state); err != nil {
		return nil, 0, finalError{status.Errorf(codes.DataLoss, "the state of the replay: %v", err)}
	}
	return state, version, nil
}

// changeState replaces a record, which may be nil, with what change makes of it. change also gets the cluster's highest epoch, and
// that rises with the record's. change runs again if another writer was quicker.
func (s *Service) changeState(ctx context.Context, key []byte, change func(old *pb.ReplayState, epoch uint64) (*pb.ReplayState, error)) (
	*pb.ReplayState, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for {
		old, version, err := readState(ctx, s.cfg.Meta, key)
		if err != nil {
			return nil, err
		}
		stored, epochVersion, err := s.cfg.Meta.Get(ctx, placement.ReplayEpochKey())
		if err != nil {
			return nil, status.Errorf(codes.Unavailable, "read the epoch of replays: %v", err)
		}
		epoch, _ := binary.Uvarint(stored) // 0 if there is none
		next, err := change(proto.CloneOf(old), epoch)
		if err != nil {
			return nil, err
		}
		steps, err := s.markStep(ctx, key, next)
		if err != nil || len(steps) == 0 && proto.Equal(old, next) {
			return next, err
		}
		value, err := proto.Marshal(next)
		if err != nil {
			return nil, err
		}
		steps = append(steps, wire.Sub{Code: wire.OpCheckVersion, Key: key, Arg: version}, wire.Sub{Code: wire.OpPut, Key: key, Value: value})
		if next.Epoch > epoch {
			steps = append(steps, wire.Sub{Code: wire.OpCheckVersion, Key: placement.ReplayEpochKey(), Arg: epochVersion},
				wire.Sub{Code: wire.OpPut, Key: placement.ReplayEpochKey(), Value: binary.AppendUvarint(nil, next.Epoch)})
		}
		if err := s.cfg.Meta.Apply(ctx, steps); err == nil {
			return next, nil
		} else if !errors.Is(err, placement.ErrConflict) {
			return nil, status.Errorf(codes.Unavailable, "write the state of the replay: %v", err)
		}
	}
}

// markStep returns the write, if any, that makes the row of wire.StepKey agree with the next record of the standby. It compares with the
// row and not with the old record, because an older release may have changed only the record.
func (s *Service) markStep(ctx context.Context, key []byte, next *pb.ReplayState) ([]wire.Sub, error) {
	// Before its first point, a standby rejects all reads. After a recovery of lost quorums, it stays where it was, also within a step.
	hasNoPoint := next.GetPhase() == following && next.Cut == 0
	if !bytes.Equal(key, placement.StandbyKey()) || hasNoPoint {
		return nil, nil
	}
	var keys wire.PackedSpans
	if next.GetPhase() == following && !isConsistent(next) {
		keys = wire.Spans{targetOf(next)}.Pack()
	}
	stored, _, err := s.cfg.Meta.Get(ctx, []byte(wire.StepKey))
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "read the step of the standby: %v", err)
	} else if string(stored) == string(keys) {
		return nil, nil
	}
	return []wire.Sub{{Code: wire.OpPut, Key: []byte(wire.StepKey), Value: []byte(keys)}}, nil
}

// claim makes this replayer the owner of the record that choose makes of the present one.
func (r *replayer) claim(ctx context.Context, choose func(old *pb.ReplayState) (*pb.ReplayState, error)) error {
	owner := rand.Uint64()
	return r.retry(ctx, func() error {
		state, err := r.changeState(ctx, r.key, func(old *pb.ReplayState, epoch uint64) (*pb.ReplayState, error) {
			next, err := choose(old)
			if err == nil {
				next.Owner, next.Epoch = owner, epoch+1
			}
			return next, err
		})
		if err == nil {
			r.state = state
		}
		return err
	})
}

// save changes the record, if this replayer still owns it.
func (r *replayer) save(ctx context.Context, change func(state *pb.ReplayState, epoch uint64)) error {
	return r.retry(ctx, func() error {
		state, err := r.changeState(ctx, r.key, func(state *pb.ReplayState, epoch uint64) (*pb.ReplayState, error) {
			if state.GetOwner() != r.state.Owner {
				return nil, errNotOwner
			}
			change(state, epoch)
			return state, nil
		})
		if err == nil {
			r.state, r.savedAt = state, r.cfg.Clock.Boot()
		}
		return err
	})
}

// errHigherEpoch is the epoch for which a shard has rejected a write.
type errHigherEpoch uint64

func (errHigherEpoch) Error() string { return "another replay has written to the shard" }

// fenced repeats writes until they succeed. After a failure, some of them may still arrive, so the repetition has a higher epoch
// (H8). It is the cluster's present epoch if that is high enough, so that two replays into one shard do not outbid each other.
func (r *replayer) fenced(ctx context.Context, write func() error) error {
	var failure error
	return r.retry(ctx, func() error {
		if failure != nil {
			seen, _ := errors.AsType[errHigherEpoch](failure)
			if err := r.save(ctx, func(state *pb.ReplayState, epoch uint64) { state.Epoch = max(state.Epoch+1, epoch, uint64(seen)) }); err != nil {
				return err
			}
		}
		failure = write()
		return failure
	})
}

// tellShards sends a replay to all shards of a span.
func (r *replayer) tellShards(ctx context.Context, span wire.Span, replay wire.Replay, steps ...wire.Sub) error {
	return r.fenced(ctx, func() error {
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(batchesAtOnce)
		for start := span.Start; bytes.Compare(start, span.End) < 0; {
			route, err := r.cfg.Router.Locate(ctx, start)
			if err != nil {
				return errors.Join(group.Wait(), err)
			}
			part, _ := span.Within(start, route.Desc.End)
			group.Go(func() error { return r.write(ctx, r.state.Epoch, replay, part, steps, new(lastWrite)) })
			start = part.End
		}
		return group.Wait()
	})
}

// chain returns the place up to which all files are replayed.
func (r *replayer) chain() backup.Chain {
	return backup.Chain{Timeline: backup.Timeline(r.state.Timeline), Round: r.state.Round, SHA256: r.state.RoundSha256, Encrypted: r.state.Encrypted}
}

// replayTo brings the rows to a restore point.
func (r *replayer) replayTo(ctx context.Context, storage backup.Storage, goal *backup.Round) error {
	r.goal, r.source = goal.Number, storage
	defer func() { r.source = nil }() // it may hold files in memory
	chain := r.chain()
	note := func(state *pb.ReplayState, _ uint64) {
		state.Round, state.RoundSha256, state.Encrypted = chain.Round, chain.SHA256, chain.Encrypted
		state.Error = ""
		r.noteProgress(state, "replayed round %d", chain.Round)
	}
	var small backup.Stream // of the last waves, which are written as one
	flush := func() error {
		defer func() { small = nil }()
		return r.replayWave(ctx, []backup.Stream{small})
	}
	var failure error // of a write, which has been retried already
	visit := func(round *backup.Round) (err error) {
		defer func() { failure = err }()
		for _, wave := range round.Waves {
			files := r.wanted(slices.Concat(wave...))
			if memoryOf(files) <= backup.FileBytes/2 {
				small = append(small, files...)
			} else if err := flush(); err != nil {
				return err
			} else if err := r.replayWave(ctx, wave); err != nil {
				return err
			}
		}
		if memoryOf(small) < backup.FileBytes/2 && len(small) > 0 && len(small) < taskFiles {
			return nil
		}
		if err := flush(); err != nil {
			return err
		}
		r.report(round.Number, 0)
		if round.Number == goal.Number || r.cfg.Clock.Boot()-r.savedAt < time.Second {
			return nil
		}
		return r.save(ctx, note)
	}
	err := r.retry(ctx, func() error {
		err := chain.Follow(ctx, storage, goal.Number, visit)
		if failure != nil {
			return finalError{failure}
		}
		return r.storageError(cmp.Or(err, chain.EndsWith(goal)))
	})
	if err != nil {
		return err
	}
	small = append(small, goal.Overlay...)
	if err := flush(); err != nil {
		return err
	}
	r.report(goal.Number, 0)
	return r.save(ctx, func(state *pb.ReplayState, epoch uint64) {
		note(state, epoch)
		state.Goal, state.Cut, state.MomentMs = goal.Number, goal.Number, uint64(goal.Point().Time.UnixMilli())
	})
}

func spansOf(bounds [][]byte) (spans wire.Spans) {
	for i := 1; i < len(bounds); i += 2 {
		spans = append(spans, wire.Span{Start: bounds[i-1], End: bounds[i]})
	}
	return spans
}

func boundsOf(spans wire.Spans) (bounds [][]byte) {
	for _, span := range spans {
		bounds = append(bounds, span.Start, span.End)
	}
	return bounds
}

func memoryOf(files backup.Stream) (bytes int64) {
	for i := range files {
		bytes += files[i].Memory()
	}
	return bytes
}

// wanted returns the files that may have changes for the target.
func (r *replayer) wanted(files backup.Stream) backup.Stream {
	p, allowed := plan{from: r.state.Prefix, to: r.state.ToPrefix}, spansOf(r.state.Bounds)
	return slices.DeleteFunc(slices.Clone(files), func(f backup.ChangeFile) bool {
		span, ok := p.translate(f.Span)
		return !ok || !allowed.Meets(wire.Spans{span})
	})
}

// replayWave writes streams at the same time, each on a node of its own if there are enough.
func (r *replayer) replayWave(ctx context.Context, wave []backup.Stream) error {
	var left []backup.Stream
	var size int64
	for _, stream := range wave {
		if stream = r.wanted(stream); len(stream) > 0 {
			left, size = append(left, stream), size+memoryOf(stream)
		}
	}
	// The goal is stored before the first write (H8), but no earlier: until then the rows are still those of the last restore point.
	if len(left) > 0 && r.state.Goal != r.goal {
		if err := r.save(ctx, func(state *pb.ReplayState, _ uint64) {
			if !state.Force {
				state.Goal = r.goal
			}
		}); err != nil {
			return err
		}
		if r.state.Force { // a forced promotion gets the whole point
			return errNotOwner
		}
	}
	limit := rate.NewLimiter(rate.Limit(r.rate), int(size))
	limit.AllowN(time.Now(), limit.Burst()) // it starts empty, and fills during the writes
	err := r.fenced(ctx, func() (failure error) {
		nodes, replies := r.workers(), longjob.NewReplies[struct{}](len(left))
		for i := range left {
			node := nodes[i%len(nodes)]
			replies.Go(node, func() (*struct{}, error) { return nil, r.replayStream(ctx, node, &left[i]) })
		}
		for _, reply := range replies.Wait() {
			if _, rejected := errors.AsType[errHigherEpoch](reply.Err); reply.Err != nil && !rejected {
				r.shunned[reply.Node] = r.cfg.Clock.Boot() + shunTime
			}
			failure = cmp.Or(failure, reply.Err)
		}
		return failure
	})
	if r.rate > 0 {
		ctxutil.Sleep(ctx, limit.ReserveN(time.Now(), limit.Burst()).Delay())
	}
	return err
}

// workers returns the nodes that may get files, beginning with this one.
func (r *replayer) workers() []base.StoreID {
	if r.shunned == nil {
		r.shunned = make(map[base.StoreID]time.Duration)
	}
	nodes := []base.StoreID{r.cfg.Node}
	for _, node := range r.cfg.Peers() {
		if node != r.cfg.Node && r.shunned[node] <= r.cfg.Clock.Boot() {
			nodes = append(nodes, node)
		}
	}
	return nodes
}

// replayStream has a node write files in order, and takes those that are done off the stream.
func (r *replayer) replayStream(ctx context.Context, node base.StoreID, stream *backup.Stream) error {
	req := &pb.ReplayChangesRequest{Url: r.state.Url, Prefix: r.state.Prefix, ToPrefix: r.state.ToPrefix, Bounds: r.state.Bounds, Epoch: r.state.Epoch}
	replay := longjob.Bind(r.peers(), func(ctx context.Context, req *pb.ReplayChangesRequest) (*pb.ReplayChangesResponse, error) {
		return r.replayChanges(ctx, r.source, req)
	}, peerClient.ReplayChanges)
	for len(*stream) > 0 {
		n, size := 1, (*stream)[0].Memory()
		for ; n < min(len(*stream), taskFiles) && size+(*stream)[n].Memory() <= backup.FileBytes; n++ {
			size += (*stream)[n].Memory()
		}
		var err error
		if req.FilesJson, err = json.Marshal((*stream)[:n]); err != nil {
			return err
		}
		at := node
		if size <= localBytes {
			at = r.cfg.Node
		}
		call, cancel := context.WithTimeout(ctx, taskTimeout)
		resp, err := replay(call, at, req)
		cancel()
		if at == r.cfg.Node && slices.Contains(finalCodes, status.Code(err)) { // another node may just be set up wrongly
			return finalError{errcode.AtNode(at, err)}
		} else if err != nil {
			return fmt.Errorf("replay changes on %s: %s", at, longjob.Text(err))
		} else if resp.HigherEpoch != 0 {
			return errHigherEpoch(resp.HigherEpoch)
		}
		*stream = (*stream)[n:]
		r.report(0, resp.Changes)
	}
	return nil
}
