package reads

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

// A response that is too large for memory is *spooled*: the node that the client has called encodes it into a temporary file, a part
// at a time, and the port sends it from there. The file is complete before the first byte is sent, so a slow client holds no
// revision against the purge, and any failure is an ordinary error.
//
// A transaction takes two steps:
//
//	Outline: It runs without returning any keys. That chooses its branches, and commits its writes if it has any.
//	Fill:    Each chosen operation reads its keys from the revision before the writes, with the earlier writes replayed on top.
//
// The sequencer sees only the outline, which is an ordinary transaction. Before a write, the node checks that its disk has room,
// and holds the history. If the second step fails all the same, the error says that the write has happened.

// Output holds what a response keeps until it is sent. The caller of a request releases it afterwards, even after an error.
type Output struct {
	Memory budget.Reservation
	// Spooled is the response if that is in a file. The method then returns a nil response and no error.
	Spooled *spool.Message
}

// Release frees the memory and deletes the file.
func (o *Output) Release() {
	o.Memory.Release()
	if o.Spooled != nil {
		o.Spooled.Close()
		o.Spooled = nil
	}
}

// The numbers of the fields of etcd's messages whose values are spooled messages.
const (
	fieldResponses protowire.Number = 3 // of TxnResponse

	fieldRange       protowire.Number = 1 // of ResponseOp, like the next three
	fieldPut         protowire.Number = 2
	fieldDeleteRange protowire.Number = 3
	fieldTxn         protowire.Number = 4
)

// readAnySize serves a read in memory if its response is small, and otherwise in a file. See read for the key.
func readAnySize[R proto.Message](ctx context.Context, k *Reader, key []byte, out *Output, inMemory func(*RevisionView) (R, error),
	inFile func(*spooler) (*spool.Message, error)) (none R, err error) {
	out.Release()
	out.Memory.Spillable = true
	resp, err := read(ctx, k, key, &out.Memory, inMemory)
	out.Memory.Spillable = false
	if err != budget.ErrSpool {
		return resp, err
	}
	err = k.spool(ctx, out, inFile)
	if _, noDisk := errors.AsType[spool.DiskError](err); !noDisk {
		return none, err
	}
	// A node whose disk is full still serves what fits in the keyspace's share of the memory.
	resp, memoryErr := read(ctx, k, key, &out.Memory, inMemory)
	if budget.NeverFits(memoryErr) {
		return none, err
	}
	return resp, memoryErr
}

// spool sets out.Spooled to the message that build makes from a view of the present.
func (k *Reader) spool(ctx context.Context, out *Output, build func(*spooler) (*spool.Message, error)) error {
	_, err := read(ctx, k, nil, &out.Memory, func(v *RevisionView) (*spool.Message, error) {
		out.Release() // an earlier attempt may have left a file
		file, err := k.cfg.Spool.Of(v.memory.Owner).NewFile(budget.Reservation{})
		if err != nil {
			return nil, err
		}
		s := &spooler{scanner: scanner{v: v}, file: file}
		defer s.close()
		message, err := build(s)
		if err != nil {
			file.Close()
			return nil, err
		}
		out.Spooled = message
		return message, nil
	})
	if err != nil {
		out.Release()
	}
	return err
}

// FillTxn puts the response to a transaction whose outline is committed into out.
func (k *Reader) FillTxn(ctx context.Context, t *etcdpb.TxnRequest, outline *etcdpb.TxnResponse, out *Output) error {
	return k.fill(ctx, t, outline, out, func(s *spooler) (*spool.Message, error) { return s.fillTxn(ctx, t, outline) })
}

// FillDeletion is FillTxn for a transaction that stands for a DeleteRange.
func (k *Reader) FillDeletion(ctx context.Context, t *etcdpb.TxnRequest, outline *etcdpb.TxnResponse, out *Output) error {
	return k.fill(ctx, t, outline, out, func(s *spooler) (*spool.Message, error) {
		return s.fillDeleteRange(ctx, t.Success[0].GetRequestDeleteRange(), OnlyDeletion(outline))
	})
}

// OnlyDeletion returns the response to the DeleteRange for which a transaction stands.
func OnlyDeletion(txn *etcdpb.TxnResponse) *etcdpb.DeleteRangeResponse {
	resp := txn.Responses[0].GetResponseDeleteRange()
	resp.Header = txn.Header
	return resp
}

// fill calls build with a view of the revision before a committed outline.
func (k *Reader) fill(ctx context.Context, t *etcdpb.TxnRequest, outline *etcdpb.TxnResponse, out *Output,
	build func(*spooler) (*spool.Message, error)) error {
	before := outline.Header.Revision - rows.Flag(ChangedKeys(outline))
	return k.spool(ctx, out, func(s *spooler) (*spool.Message, error) {
		if before < s.v.compacted() || s.v.head.Birth != outline.Header.ClusterId {
			return nil, etcdpb.ErrCompacted
		}
		if err := s.v.permit(ctx, t); err != nil { // the outline has read fewer keys
			return nil, err
		}
		head := *s.v.head
		head.Revision = before
		s.v.head = &head
		return build(s)
	})
}

// EstimateFill estimates the disk space that a transaction and its spooled response take. It reads no values. It errs on the high
// side, because it ignores limits and filters, and takes the larger branch.
func (k *Reader) EstimateFill(ctx context.Context, h *rows.Head, t *etcdpb.TxnRequest) (most uint64, err error) {
	v := &RevisionView{from: &k.cfg.Keys, k: k, head: h}
	for _, branch := range [][]*etcdpb.RequestOp{t.Success, t.Failure} {
		var sum uint64
		add := func(key, end []byte, keyCopies, valueCopies int) error {
			return v.each(ctx, rows.KeyRange{Key: key, End: end}, v.revision(), 0, func(e *rows.Entry) bool {
				sum += uint64(keyCopies*(len(e.Key)+budget.ItemOverhead) + valueCopies*int(e.Size))
				return true
			})
		}
		for _, op := range branch {
			switch r, p, d := op.GetRequestRange(), op.GetRequestPut(), op.GetRequestDeleteRange(); {
			case r != nil && !r.CountOnly:
				sortsValues := r.SortTarget == etcdpb.RangeRequest_VALUE
				err = add(r.Key, r.RangeEnd, 2, int(rows.Flag(!r.KeysOnly)+rows.Flag(sortsValues)))
			case p.GetPrevKv():
				err = add(p.Key, nil, 1, 1)
			case d.GetPrevKv(): // each deletion also writes three rows, to the log and to the tables
				err = add(d.Key, d.RangeEnd, 7, 1)
			case op.GetRequestTxn() != nil:
				var nested uint64
				nested, err = k.EstimateFill(ctx, h, op.GetRequestTxn())
				sum += nested
			}
			if err != nil {
				return 0, err
			}
		}
		most = max(most, sum)
	}
	return most, nil
}

// OutlineOf returns a transaction that has the same comparisons, effects and errors as t, but returns no keys.
func OutlineOf(t *etcdpb.TxnRequest) *etcdpb.TxnRequest {
	outline := proto.CloneOf(t)
	dropKeys(outline)
	return outline
}

func dropKeys(t *etcdpb.TxnRequest) {
	for op := range Branches(t) {
		switch op := op.Request.(type) {
		case *etcdpb.RequestOp_RequestRange:
			if r := op.RequestRange; !r.CountOnly {
				op.RequestRange = &etcdpb.RangeRequest{Key: r.Key, Revision: r.Revision, CountOnly: true}
			}
		case *etcdpb.RequestOp_RequestPut:
			op.RequestPut.PrevKv = false
		case *etcdpb.RequestOp_RequestDeleteRange:
			op.RequestDeleteRange.PrevKv = false
		case *etcdpb.RequestOp_RequestTxn:
			dropKeys(op.RequestTxn)
		}
	}
}

// ChangedKeys reports whether a transaction has made a new revision.
func ChangedKeys(resp *etcdpb.TxnResponse) bool {
	return slices.ContainsFunc(resp.GetResponses(), func(op *etcdpb.ResponseOp) bool {
		return op.GetResponsePut() != nil || op.GetResponseDeleteRange().GetDeleted() > 0 || ChangedKeys(op.GetResponseTxn())
	})
}

// spooler encodes one response into a file. Its view is that before the writes of the request.
type spooler struct {
	scanner
	file   *spool.File
	writes replayedWrites
}

// fillTxn returns the response to a transaction whose outline has run.
func (s *spooler) fillTxn(ctx context.Context, t *etcdpb.TxnRequest, outline *etcdpb.TxnResponse) (*spool.Message, error) {
	resp := s.file.NewMessage()
	for i, op := range chosen(t, outline) {
		field, inner, err := s.fillOp(ctx, op, outline.Responses[i])
		if err != nil {
			return nil, err
		}
		wrapped := s.file.NewMessage()
		if err := wrapped.Nest(field, inner); err != nil {
			return nil, err
		}
		if err := resp.Nest(fieldResponses, wrapped); err != nil {
			return nil, err
		}
	}
	return resp, resp.Add(&etcdpb.TxnResponse{Header: outline.Header, Succeeded: outline.Succeeded})
}

// fillOp returns the response to one operation, and its field in a ResponseOp.
func (s *spooler) fillOp(ctx context.Context, op *etcdpb.RequestOp, outline *etcdpb.ResponseOp) (
	field protowire.Number, resp *spool.Message, err error) {
	switch op := op.Request.(type) {
	case *etcdpb.RequestOp_RequestRange:
		if op.RequestRange.CountOnly {
			resp = s.file.NewMessage()
			return fieldRange, resp, resp.Add(outline.GetResponseRange())
		}
		resp, err = s.fillRange(ctx, op.RequestRange, outline.GetResponseRange().Header, false)
		return fieldRange, resp, err
	case *etcdpb.RequestOp_RequestPut:
		resp, err = s.fillPut(ctx, op.RequestPut, outline.GetResponsePut())
		return fieldPut, resp, err
	case *etcdpb.RequestOp_RequestDeleteRange:
		resp, err = s.fillDeleteRange(ctx, op.RequestDeleteRange, outline.GetResponseDeleteRange())
		return fieldDeleteRange, resp, err
	}
	resp, err = s.fillTxn(ctx, op.GetRequestTxn(), outline.GetResponseTxn())
	return fieldTxn, resp, err
}

func (s *spooler) fillPut(ctx context.Context, p *etcdpb.PutRequest, outline *etcdpb.PutResponse) (*spool.Message, error) {
	var prev *rows.Entry
	_, err := s.scan(ctx, rows.KeyRange{Key: p.Key}, s.v.revision(), &s.writes, false, func(found []*rows.Entry) (bool, error) {
		prev = found[0]
		if !p.PrevKv && !p.IgnoreValue {
			return false, nil
		}
		return false, s.withValues(ctx, found, func([]*rows.Entry) error { return nil })
	})
	if err != nil {
		return nil, err
	}
	s.writes.put(p, s.v.revision()+1, prev)
	fields := &etcdpb.PutResponse{Header: outline.Header}
	if p.PrevKv && prev != nil {
		fields.PrevKv = prev.KeyValue()
	}
	resp := s.file.NewMessage()
	return resp, resp.Add(fields)
}

func (s *spooler) fillDeleteRange(ctx context.Context, d *etcdpb.DeleteRangeRequest, outline *etcdpb.DeleteRangeResponse) (
	*spool.Message, error) {
	keys, resp := rows.KeyRange{Key: d.Key, End: d.RangeEnd}, s.file.NewMessage()
	add := func(part []*rows.Entry) error { return resp.Add(&etcdpb.DeleteRangeResponse{PrevKvs: keyValues(part)}) }
	if d.PrevKv {
		_, err := s.scan(ctx, keys, s.v.revision(), &s.writes, false, func(part []*rows.Entry) (bool, error) {
			return true, s.withValues(ctx, part, add)
		})
		if err != nil {
			return nil, err
		}
	}
	s.writes.delete(keys)
	return resp, resp.Add(outline)
}

// fillRange is readRange for a response of any size.
//
// If mayEndEarly is set, a page in key order ends before its limit if the next keys would exceed the size of a gRPC message. etcd
// cannot send such a page at all, and a client that has set a limit can ask for the rest.
func (s *spooler) fillRange(ctx context.Context, r *etcdpb.RangeRequest, header *etcdpb.ResponseHeader, mayEndEarly bool) (
	*spool.Message, error) {
	rev, err := s.v.checkRevision(r.Revision)
	if err != nil {
		return nil, err
	}
	writes := &s.writes
	if r.Revision > 0 {
		writes = nil
	}
	p := &page{s: s, r: r, resp: s.file.NewMessage(), left: math.MaxInt64}
	if r.Limit > 0 {
		p.left = r.Limit
	}
	var count int64
	if r.SortTarget == etcdpb.RangeRequest_KEY && r.SortOrder != etcdpb.RangeRequest_DESCEND {
		p.mayEndEarly = mayEndEarly && r.Limit > 0
		count, err = s.scan(ctx, rows.KeyRange{Key: r.Key, End: r.RangeEnd}, rev, writes, true, func(part []*rows.Entry) (bool, error) {
			err := p.add(ctx, filter(r, part))
			return !p.more, err
		})
	} else {
		count, err = p.addSorted(ctx, rev, writes)
	}
	if err != nil {
		return nil, err
	}
	return p.resp, p.resp.Add(&etcdpb.RangeResponse{Header: header, More: p.more, Count: count})
}

// page writes the keys of a range response.
type page struct {
	s           *spooler
	r           *etcdpb.RangeRequest
	resp        *spool.Message
	mayEndEarly bool

	left int64 // the keys that the limit still allows
	more bool  // a key was left out
}

var errPageFull = errors.New("the page is full")

// add adds the next keys, as far as the limit allows.
func (p *page) add(ctx context.Context, entries []*rows.Entry) (err error) {
	if int64(len(entries)) > p.left {
		entries, p.more = entries[:p.left], true
	}
	p.left -= int64(len(entries))
	if p.r.KeysOnly {
		err = p.write(responseKeys(p.r, entries))
	} else {
		err = p.s.withValues(ctx, entries, func(part []*rows.Entry) error { return p.write(keyValues(part)) })
	}
	if err == errPageFull {
		p.more, err = true, nil
	}
	return err
}

func (p *page) write(kvs []*etcdpb.KeyValue) error {
	fields := &etcdpb.RangeResponse{Kvs: kvs}
	if p.mayEndEarly && p.resp.Size() > 0 && !p.resp.HasRoomFor(fields) {
		return errPageFull
	}
	return p.resp.Add(fields)
}

// addSorted adds the keys of a range in another order than that of the rows, and returns the number of keys in the range.
func (p *page) addSorted(ctx context.Context, rev int64, writes *replayedWrites) (count int64, err error) {
	r, k := p.r, p.s.v.k
	var memory budget.Reservation
	defer memory.Release()
	memory.Owner = budget.OwnerOf(ctx)
	memory.SetScanning(takesTurns(ctx))
	order := orderOf(r)
	sorter := &spool.Sorter{
		Compare: func(a, b *rows.Entry) int { return cmp.Or(order(a, b), bytes.Compare(a.Key, b.Key)) },
		Values:  r.SortTarget == etcdpb.RangeRequest_VALUE, Keep: keysWithNext(r),
		MemoryBytes: int(k.cfg.Memory.Limit() / 8), Create: k.cfg.Spool.Of(memory.Owner).NewScratchFile,
		Reserve: func(bytes int) error { return memory.Take(k.cfg.Memory, bytes) },
	}
	defer sorter.Close()
	sort := func(part []*rows.Entry) error {
		for _, e := range part {
			if err := sorter.Add(e); err != nil {
				return err
			}
		}
		return nil
	}
	wanted := cmp.Or(keysToCollect(r), math.MaxInt64)
	count, err = p.s.scan(ctx, rows.KeyRange{Key: r.Key, End: r.RangeEnd}, rev, writes, true, func(part []*rows.Entry) (bool, error) {
		part = filter(r, part[:min(int64(len(part)), wanted)])
		wanted -= int64(len(part))
		if sorter.Values {
			return wanted > 0, p.s.withValues(ctx, part, sort)
		}
		return wanted > 0, sort(part)
	})
	if err == nil {
		err = sorter.Finish()
	}
	if err != nil {
		return 0, err
	}
	var part []*rows.Entry
	size := 0
	for e, err := range sorter.Sorted() { // to its end, because the sorter verifies its file only there
		if err != nil {
			return 0, err
		}
		if put := writes.putsIn(rows.KeyRange{Key: e.Key}); put != nil {
			e = put[0] // no row has the value of a replayed put at its position
		}
		own := *e
		part, size = append(part, &own), size+len(e.Key)+len(e.Value)+budget.ItemOverhead
		if size >= scanKeyBytes {
			if err := p.add(ctx, part); err != nil {
				return 0, err
			}
			part, size = nil, 0
		}
	}
	return count, p.add(ctx, part)
}
