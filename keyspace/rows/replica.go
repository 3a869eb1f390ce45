package rows

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/scanqueue"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Replica is a replica on this node, for as long as it keeps its range. It serves the rows that it has applied, and asks no other
// node, so they may be of any age. It applies whole batches in order, so a later read never sees an earlier state.
type Replica struct {
	Desc *base.Descriptor
	// Timestamp is a timestamp that the replica has reached: it has applied every write to its keys up to that version.
	Timestamp uint64
	// RemovedBy makes a read fail if the replica may have deleted one of its rows after this timestamp. 0 allows any deletion.
	RemovedBy uint64
	// Read appends the encoded response to a get or a scan to buf.
	Read func(op *wire.Op, buf []byte) []byte
	// Seek calls use with a view of the replica, unless that cannot serve the scan. See shard.Store.SeekRows.
	Seek  func(scan *wire.Op, use func(SeekFunc))
	Scans *scanqueue.Queue
	// Head is the head that the replica has served at the start of a serializable read, or nil.
	Head *Head
}

// SeekFunc is shard.SeekFunc.
type SeekFunc = func(key []byte) (row wire.Row, ok bool)

// ErrNotLocal means that a Replica cannot serve a read. For example, its range has changed, or a row is locked.
var ErrNotLocal = errors.New("the local replica cannot serve the read")

type replicaKey struct{}

// WithReplica returns a context in which Tables asks no other node, whatever the mode of the read. Without a Source, it reads all rows
// from the given replica. A Source takes the head and the log from it.
func WithReplica(ctx context.Context, r *Replica) context.Context {
	return context.WithValue(ctx, replicaKey{}, r)
}

// ReplicaOf returns the replica of a context from WithReplica, or nil.
func ReplicaOf(ctx context.Context) *Replica {
	r, _ := ctx.Value(replicaKey{}).(*Replica)
	return r
}

func (r *Replica) do(op wire.Op, buf []byte) (resp wire.Response, err error) {
	op.Shard, op.Version = r.Desc.Shard, r.Desc.Epoch.Version
	if r.RemovedBy != 0 {
		op.Flags |= wire.FlagTimestamps
	}
	_, err = wire.DecodeResponse(r.Read(&op, buf), &resp)
	if err != nil || resp.Flags&wire.FlagLocked != 0 || resp.Code != wire.OK && resp.Code != wire.NotFound {
		return resp, ErrNotLocal
	}
	if r.RemovedBy == 0 {
		return resp, nil
	}
	timestamps := resp.CutTimestamps()
	if reliesOnAbsence := op.Code == wire.OpScan || resp.Code == wire.NotFound; reliesOnAbsence && timestamps.Removed > r.RemovedBy {
		return resp, ErrNotLocal
	}
	return resp, nil
}

// Get reads rows one by one. The version of an absent row is 0.
func (r *Replica) Get(keys ...[]byte) ([]wire.Row, error) {
	found := make([]wire.Row, len(keys))
	for i, key := range keys {
		resp, err := r.do(wire.Op{Code: wire.OpGet, Key: key}, make([]byte, 0, 128))
		if err != nil {
			return found, err
		}
		if resp.Code == wire.OK {
			found[i] = wire.Row{Key: key, Value: resp.Payload, Version: resp.Arg}
		}
	}
	return found, nil
}

// Scan iterates over a span. Of the options, it uses only the limit and the direction.
func (r *Replica) Scan(ctx context.Context, span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		for rest, left := span, o.Limit; bytes.Compare(rest.Start, rest.End) < 0; {
			page, last, err := r.readPage(ctx, rest, left, o.Reverse)
			if err != nil {
				yield(wire.Row{}, err)
				return
			}
			for _, row := range page {
				if !yield(row, nil) {
					return
				}
			}
			if last == nil || left > 0 && len(page) == left {
				return
			}
			left = max(left-len(page), 0)
			if o.Reverse {
				rest.End = last
			} else {
				rest.Start = wire.SpanOf(last).End
			}
		}
	}
}

// pageBytes bounds a page of a scan, unless the queue of scans asks for a smaller one.
const pageBytes = 256 << 10

// readPage reads the first rows of a span. A limit of 0 means as many as fit. If there may be more rows, they follow the key last. The
// page of a client waits for its turn, as it would if it came through the router.
func (r *Replica) readPage(ctx context.Context, span wire.Span, limit int, reverse bool) (page []wire.Row, last []byte, err error) {
	op, from := wire.Op{Code: wire.OpScan, Key: span.Start, Value: span.End}, span.Start
	if reverse {
		op.Flags, from = wire.FlagReverse, span.End
	}
	read := func(maxBytes int) scanqueue.Result {
		op.Arg = wire.ScanArg(uint32(limit), uint32(cmp.Or(maxBytes, pageBytes)))
		buf := rpc.GetBuffer(pageBytes + pageBytes/8)
		defer rpc.PutBuffer(buf)
		var resp wire.Response
		resp, err = r.do(op, buf)
		resp.Payload = bytes.Clone(resp.Payload)
		var encoded []byte
		for encoded, last = resp.Page(); err == nil && len(encoded) > 0; {
			var row wire.Row
			encoded, err = wire.DecodeRow(encoded, &row)
			page = append(page, row)
		}
		if err != nil {
			err = ErrNotLocal
		} else if last == nil && resp.Flags&wire.FlagMore != 0 {
			last = page[len(page)-1].Key
		}
		return scanqueue.Result{Rows: len(page), Bytes: len(resp.Payload), Next: last}
	}
	owner, low := router.ScanOwner(ctx)
	if owner == 0 {
		read(0)
		return page, last, err
	}
	turn := scanqueue.Page{Caller: scanqueue.Caller{Owner: owner, Low: low}, From: from, Limit: limit, Recoded: true, Read: read}
	if ended := r.Scans.Do(ctx, turn); ended != nil {
		return nil, nil, ended
	}
	return page, last, err
}
