package restore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/google/btree"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// A node's side of a replay. It reduces some files to their net effect, and writes that in batches that each go to one shard:
// first the range deletions, and then the last change of each key.

const (
	batchBytes    = 128 << 10
	batchesAtOnce = 128
	filesAtOnce   = 8
)

// netEffect is what a series of changes leaves.
type netEffect struct {
	cleared []wire.Span
	points  *btree.BTreeG[wire.Sub] // they come after the deletions of cleared
}

func newNetEffect() *netEffect {
	return &netEffect{points: btree.NewG(32, func(a, b wire.Sub) bool { return bytes.Compare(a.Key, b.Key) < 0 })}
}

func (n *netEffect) add(step wire.Sub) {
	if step.Code != wire.OpDeleteRange {
		n.points.ReplaceOrInsert(step)
		return
	}
	n.cleared = append(n.cleared, step.Span())
	var covered []wire.Sub
	n.points.AscendRange(wire.Sub{Key: step.Key}, wire.Sub{Key: step.Value}, func(s wire.Sub) bool {
		covered = append(covered, s)
		return true
	})
	for _, s := range covered {
		n.points.Delete(s)
	}
}

// step returns a copy of a change with the keys of the target. ok is false if it has no key with the prefix.
func (p *plan) step(e *feed.Event) (_ wire.Sub, ok bool) {
	if e.Kind == feed.DeleteRange {
		span, ok := p.translate(backup.Span{Start: e.Key[1:], End: e.Value[1:]})
		step := wire.Sub{Code: wire.OpDeleteRange, Key: backup.Bound(span.Start), Value: backup.Bound(span.End)}
		return step, ok && !bytes.Equal(step.Key, step.Value)
	}
	rest, ok := bytes.CutPrefix(e.Key[1:], p.from)
	if !ok {
		return wire.Sub{}, false
	}
	both := slices.Concat(e.Key[:1], p.to, rest, e.Value)
	keyLen := len(both) - len(e.Value)
	step := wire.Sub{Code: wire.OpPut, Key: both[:keyLen:keyLen], Value: both[keyLen:], Arg: e.Expiry}
	if e.Kind == feed.Delete {
		step.Code = wire.OpDelete
	} else if e.Expiry != 0 {
		step.Code = wire.OpPutUntil
	}
	return step, true
}

// readSteps returns the changes of a file that lie in allowed.
func (p *plan) readSteps(ctx context.Context, storage backup.Storage, f backup.ChangeFile, allowed wire.Spans) (steps []wire.Sub, _ error) {
	err := backup.ReadChanges(ctx, storage, f, func(e *feed.Event) error {
		step, ok := p.step(e)
		if !ok {
			return nil
		}
		if n := len(step.Key) - 1; step.Code != wire.OpDeleteRange && (n == 0 || n > base.MaxKeySize) {
			return fmt.Errorf("the key %.64q would have %d bytes, but must have 1 to %d: %w", e.Key[1:], n, base.MaxKeySize, errBadKey)
		}
		from, _ := slices.BinarySearchFunc(allowed, step.Key, func(s wire.Span, key []byte) int { return cmp.Or(bytes.Compare(s.End, key), -1) })
		for _, span := range allowed[from:] {
			part, ok := step.Within(span.Start, span.End)
			if !ok {
				break
			}
			steps = append(steps, part)
		}
		return nil
	})
	return steps, err
}

// ReplayChanges implements RestorePeerService.
func (s *Service) ReplayChanges(ctx context.Context, req *pb.ReplayChangesRequest) (*pb.ReplayChangesResponse, error) {
	storage, err := backup.Open(req.Url, s.cfg.Storage)
	if err != nil {
		return nil, stepStatus(err)
	}
	defer storage.Close()
	return s.replayChanges(ctx, storage, req)
}

func (s *Service) replayChanges(ctx context.Context, storage backup.Storage, req *pb.ReplayChangesRequest) (*pb.ReplayChangesResponse, error) {
	var files backup.Stream
	if err := json.Unmarshal(req.FilesJson, &files); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if err := s.staging.Acquire(ctx, 1); err != nil { // which bounds the memory
		return nil, errcode.Status(err)
	}
	defer s.staging.Release(1)
	net, floor, err := readNetEffect(ctx, storage, req, files)
	if err != nil {
		return nil, stepStatus(err)
	}
	var deletions, points []wire.Sub
	for _, span := range wire.Union(net.cleared) {
		deletions = append(deletions, wire.Sub{Code: wire.OpDeleteRange, Key: span.Start, Value: span.End})
	}
	net.points.Ascend(func(step wire.Sub) bool {
		points = append(points, step)
		return true
	})
	// On a standby, the versions of the writes lie between the beginning of the step and its end (router/standby.go).
	step, err := s.cfg.Router.ReadStep(ctx, 0, 0)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	var last lastWrite
	for _, steps := range [][]wire.Sub{deletions, points} {
		err := s.writeAll(router.WithLowPriority(ctx), req.Epoch, max(floor, step.Version), steps, &last)
		if higher, ok := errors.AsType[errHigherEpoch](err); ok {
			return &pb.ReplayChangesResponse{HigherEpoch: uint64(higher)}, nil
		} else if err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
	}
	if len(step.Keys) > 0 {
		if _, err := s.cfg.Router.ReadStep(ctx, last.version, last.node); err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
	}
	s.replayed.Add(float64(len(deletions) + len(points)))
	return &pb.ReplayChangesResponse{Changes: uint64(len(deletions) + len(points))}, nil
}

// readNetEffect also returns the highest version in the files.
func readNetEffect(ctx context.Context, storage backup.Storage, req *pb.ReplayChangesRequest, files backup.Stream) (_ *netEffect, floor uint64, _ error) {
	p, steps := &plan{from: req.Prefix, to: req.ToPrefix}, make([][]wire.Sub, len(files))
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(filesAtOnce)
	for i, f := range files {
		floor = max(floor, f.MaxVersion)
		reads.Go(func() (err error) {
			steps[i], err = p.readSteps(ctx, storage, f, spansOf(req.Bounds))
			return err
		})
	}
	if err := reads.Wait(); err != nil {
		return nil, 0, err
	}
	net := newNetEffect()
	for i := range steps {
		for _, step := range steps[i] {
			net.add(step)
		}
	}
	return net, floor, nil
}

// lastWrite is the highest version of some concurrent writes, and the node that can confirm it.
type lastWrite struct {
	mu      sync.Mutex
	version uint64
	node    uint32
}

func (l *lastWrite) note(resp *wire.Response) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if resp.Arg > l.version {
		l.version, l.node = resp.Arg, resp.Node
	}
}

// writeAll writes steps that are in key order, and share no key.
func (s *Service) writeAll(ctx context.Context, epoch, floor uint64, steps []wire.Sub, last *lastWrite) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(batchesAtOnce)
	for len(steps) > 0 {
		route, err := s.cfg.Router.Locate(ctx, steps[0].Key)
		if err != nil {
			return cmp.Or(group.Wait(), err)
		}
		n, size := 1, steps[0].Size()
		for ; n < len(steps) && size < batchBytes && route.Desc.Contains(steps[n].Key); n++ {
			size += steps[n].Size()
		}
		batch := steps[:n]
		span := wire.Span{Start: batch[0].Key, End: batch[n-1].Span().End}
		group.Go(func() error { return s.write(ctx, epoch, wire.Replay{Floor: floor}, span, batch, last) })
		steps = steps[n:]
	}
	return group.Wait()
}

// write sends a replay to each shard of a span, with the steps that lie there. Usually there is one.
func (s *Service) write(ctx context.Context, epoch uint64, replay wire.Replay, span wire.Span, steps []wire.Sub, last *lastWrite) error {
	for start := span.Start; bytes.Compare(start, span.End) < 0; {
		value := replay.Append(nil)
		for _, step := range steps {
			if step, ok := step.Within(start, span.End); ok {
				value = step.Append(value)
			}
		}
		call, cancel := context.WithTimeout(ctx, callTimeout)
		resp, err := s.cfg.Router.Do(call, wire.Op{Code: wire.OpReplay, Key: start, Value: value, Arg: epoch})
		cancel()
		if err != nil {
			return err
		} else if resp.Code != wire.OK {
			return errHigherEpoch(resp.Arg)
		}
		last.note(&resp)
		start = resp.Payload
	}
	return nil
}
