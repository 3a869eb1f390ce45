package router

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/shardd/shardd/internal/wire"
)

// Piece is the steps of a batch that lie in one shard, in their order.
type Piece struct {
	Span    wire.Span // from its lowest key to behind its highest
	Steps   []byte    // encoded
	Indexes []uint32  // of its steps in the batch
	// Torn has the indexes of the CheckRange steps of which the piece has only a part. Such a condition cannot be checked.
	Torn []uint32
}

// Divide groups valid steps by the shards that are known now, and returns the pieces in key order. A step on a range goes to
// each of its shards. Errors are *Error.
func (r *Router) Divide(ctx context.Context, steps []byte) ([]Piece, error) {
	// A range that was scanned as one page lies in one shard, unless that was split since. If the cache disagrees, it may
	// have missed a merge, and any response of the shard repairs it.
	for _, s := range wire.Steps(steps) {
		if s.Code != wire.OpCheckRange {
			continue
		}
		rt, err := r.Locate(ctx, s.Key)
		if err == nil && bytes.Compare(s.End(), rt.Desc.End) > 0 {
			_, err = r.Do(ctx, wire.Op{Code: wire.OpClaim, Key: s.Key, Arg: rand.Uint64() | 1}) // gives up nothing
		}
		if err != nil {
			return nil, err
		}
	}
	// The bounds come first, in one walk: the cache may change meanwhile, and steps on one key must stay together.
	var pieces []Piece
	var shardEnd []byte
	for _, span := range wire.KeysOf(steps) {
		for bytes.Compare(span.Start, span.End) < 0 {
			if bytes.Compare(span.Start, shardEnd) >= 0 {
				rt, err := r.Locate(ctx, span.Start)
				if err != nil {
					return nil, err
				}
				if len(pieces) == wire.MaxParticipants {
					return nil, &Error{Op: wire.OpBatch, Key: pieces[0].Span.Start, Kind: ErrInvalid,
						Reason: fmt.Errorf("the batch has keys in more than %d shards: split the batch", wire.MaxParticipants)}
				}
				pieces, shardEnd = append(pieces, Piece{Span: span}), rt.Desc.End
			}
			in, _ := span.Within(span.Start, shardEnd)
			pieces[len(pieces)-1].Span.End, span.Start = in.End, in.End
		}
	}
	for i, s := range wire.Steps(steps) {
		at, found := slices.BinarySearchFunc(pieces, s.Key, func(p Piece, key []byte) int { return bytes.Compare(p.Span.Start, key) })
		if !found {
			at--
		}
		for ; at < len(pieces); at++ {
			p := &pieces[at]
			in, ok := s.Within(p.Span.Start, p.Span.End)
			if !ok {
				break
			}
			p.Steps, p.Indexes = in.Append(p.Steps), append(p.Indexes, uint32(i))
			if s.Code == wire.OpCheckRange && !bytes.Equal(in.End(), s.End()) {
				p.Torn = append(p.Torn, uint32(i))
			}
		}
	}
	return pieces, nil
}

// Locate returns the route to a key, from the cache if that has one. Errors are *Error.
func (r *Router) Locate(ctx context.Context, key []byte) (Route, error) {
	if e := r.cache.at(key); e != nil {
		return e.route(), nil
	}
	var req request
	r.prepare(ctx, &req, wire.Op{Code: wire.OpGet, Key: key})
	defer r.release(&req)
	for !req.over {
		r.pause(ctx, req.delay)
		if req.out.err = r.route(ctx, &req); req.out.err == nil {
			return req.entry.route(), nil
		}
		r.handleOutcome(ctx, &req)
	}
	return Route{}, req.err
}

// errStaleDivision ends a Prepare, a Claim, a fenced batch or a part of a DeleteRange whose shard has changed since the operation was
// divided.
var errStaleDivision = fmt.Errorf("the shard of the batch was split: %w", ErrCrossShard)

// spread makes a Batch whose keys reach beyond its shard a Transact, and the reverse.
func spread(req *request) {
	op := &req.call.op
	op.Code, op.Flags = wire.OpBatch, op.Flags&^(wire.FlagResent|wire.FlagSharedVersion|wire.FlagAnchored)
	if op.Anchored { // it has no claim
		op.Arg = 0
	}
	if outside(op, req.entry.desc) == nil {
		return
	}
	if op.Code = wire.OpTransact; req.unsure != nil {
		op.Flags |= wire.FlagResent
	}
	if op.SharesVersion {
		op.Flags |= wire.FlagSharedVersion
	}
	if op.Anchored {
		op.Flags, op.Arg = op.Flags|wire.FlagAnchored, op.At
	}
}

// chooseCoordinator routes a batch that may share its commit, and reports whether that has changed its Key. A Transact goes to the leader
// of its counter, which forms the groups. A Batch records the result of a request id under its Key, so that must be the lowest one (A6).
func chooseCoordinator(op *wire.Op) (changed bool) {
	key := op.Key
	if op.Code == wire.OpTransact {
		key = wire.CounterOf(op.Value)
	} else if op.HasRequestID() {
		key = wire.LowestKey(op.Value)
	}
	changed, op.Key = !bytes.Equal(key, op.Key), key
	return changed
}

// maxAnchoredBytes bounds the batches that Anchor accepts. A larger one would keep its keys locked during many reads.
const maxAnchoredBytes = 64 << 10

// Anchor marks the Batch that commits a transaction as anchored, if it seems to write one shard and to read others. op.At is the
// version at which the transaction has read.
func (r *Router) Anchor(op *wire.Op) {
	anchored := *op
	anchored.Anchored = true
	anchored.Key = anchored.Anchor()
	e := r.cache.at(anchored.Key)
	if e == nil || len(op.Value) > maxAnchoredBytes || outside(op, e.desc) == nil || op.MeetsKeyspaceRoot() { // a fence may move the anchor
		return
	}
	for _, s := range wire.Steps(op.Value) {
		// A step that reveals its row can fail for another reason than a conflict, and the caller would have to know which one has.
		blindWrite := !s.Reveals() && !s.IsStamped() && e.desc.Contains(s.Key) && string(s.End()) <= string(e.desc.End)
		if !blindWrite && !s.IsRead() {
			return
		}
	}
	*op = anchored
}

// FailedRow returns the row on which a batch with FlagReturnValue has failed. If the response lacks the value, it reads the row as
// it is now.
func (r *Router) FailedRow(ctx context.Context, steps []byte, failed *wire.Response) (wire.Row, error) {
	f := wire.FailureOf(failed.Payload)
	row := wire.Row{Key: wire.KeyOfStep(steps, f.Step), Value: f.Value, Version: failed.Arg}
	if row.Version == 0 || row.Value != nil {
		return row, nil
	}
	resp, err := r.Do(ctx, wire.Op{Code: wire.OpGet, Key: row.Key})
	row.Value, row.Version = resp.Payload, resp.Arg
	return row, err
}
