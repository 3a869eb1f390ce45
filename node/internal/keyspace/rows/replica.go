package rows

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Replica is a replica on this node, for as long as it keeps its range. It serves the rows that it has applied, and asks no other
// node, so they may be of any age. It applies whole batches in order, so a later read never sees an earlier state.
type Replica struct {
	Shard base.ShardID
	Epoch base.Epoch
	// Read appends the encoded response to a get or a scan to buf.
	Read  func(op *wire.Op, buf []byte) []byte
	Scans *scanqueue.Queue
}

// ErrNotLocal means that a Replica cannot serve a read. For example, its range has changed, or a row is locked.
var ErrNotLocal = errors.New("the local replica cannot serve the read")

type replicaKey struct{}

// WithReplica returns a context in which Tables reads all rows from one replica, whatever the mode of the read.
func WithReplica(ctx context.Context, r *Replica) context.Context {
	return context.WithValue(ctx, replicaKey{}, r)
}

// ReplicaOf returns the replica of a context from WithReplica, or nil.
func ReplicaOf(ctx context.Context) *Replica {
	r, _ := ctx.Value(replicaKey{}).(*Replica)
	return r
}

func (r *Replica) do(op wire.Op) (a wire.Answer, err error) {
	op.Shard, op.Version = r.Shard, r.Epoch.Version
	_, err = wire.DecodeAnswer(r.Read(&op, nil), &a)
	if err != nil || a.Flags&wire.FlagLocked != 0 || a.Code != wire.OK && a.Code != wire.NotFound {
		return a, ErrNotLocal
	}
	return a, nil
}

func (r *Replica) get(keys [][]byte) ([]wire.Row, error) {
	found := make([]wire.Row, len(keys))
	for i, key := range keys {
		a, err := r.do(wire.Op{Code: wire.OpGet, Key: key})
		if err != nil {
			return found, err
		}
		if a.Code == wire.OK {
			found[i] = wire.Row{Key: key, Value: a.Payload, Version: a.Arg}
		}
	}
	return found, nil
}

// scan iterates over a span. Of the options, it uses only the limit and the direction.
func (r *Replica) scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		for rest, left := span, o.Limit; bytes.Compare(rest.Start, rest.End) < 0; {
			page, more, err := r.readPage(ctx, rest, left, o.Reverse)
			if err != nil {
				yield(wire.Row{}, err)
				return
			}
			for _, row := range page {
				if !yield(row, nil) {
					return
				}
			}
			if !more || len(page) == left {
				return
			}
			left = max(left-len(page), 0)
			if last := page[len(page)-1].Key; o.Reverse {
				rest.End = last
			} else {
				rest.Start = wire.SpanOf(last).End
			}
		}
	}
}

// pageBytes bounds a page of a scan, unless the queue of scans asks for a smaller one.
const pageBytes = 256 << 10

// readPage reads the first rows of a span. A limit of 0 means as many as fit. If there may be more rows, the page is not empty. The
// page of a client waits for its turn, as it would if it came through the router.
func (r *Replica) readPage(ctx context.Context, span wire.Span, limit int, reverse bool) (page []wire.Row, more bool, err error) {
	op, from := wire.Op{Code: wire.OpScan, Key: span.Start, Value: span.End}, span.Start
	if reverse {
		op.Flags, from = wire.FlagReverse, span.End
	}
	read := func(maxBytes int) scanqueue.Result {
		op.Arg = wire.ScanArg(uint32(limit), uint32(cmp.Or(maxBytes, pageBytes)))
		var a wire.Answer
		a, err = r.do(op)
		for encoded := a.Payload; err == nil && len(encoded) > 0; {
			var row wire.Row
			encoded, err = wire.DecodeRow(encoded, &row)
			page = append(page, row)
		}
		result := scanqueue.Result{Rows: len(page), Bytes: len(a.Payload)}
		more = a.Flags&wire.FlagMore != 0
		switch {
		case err != nil || more && len(page) == 0:
			err = ErrNotLocal
		case more:
			result.Next = page[len(page)-1].Key
		}
		return result
	}
	owner, low := router.ScanOwner(ctx)
	if owner == 0 {
		read(0)
		return page, more, err
	}
	turn := scanqueue.Page{Caller: scanqueue.Caller{Owner: owner, Low: low}, From: from, Limit: limit, Recoded: true, Read: read}
	if ended := r.Scans.Do(ctx, turn); ended != nil {
		return nil, false, ended
	}
	return page, more, err
}
