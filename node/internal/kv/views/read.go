package views

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// pageBytes ends a response. Its last row may take it beyond that.
	pageBytes = 1 << 20
	// rowOverhead is about the memory of a row without its key and value.
	rowOverhead = 128
)

// pageWork bounds the walk of one page over deleted rows.
func pageWork() engine.Work { return engine.Work{Keys: 64 << 10, Time: 20 * time.Millisecond} }

// viewCopy reads what one node has of a view.
type viewCopy struct {
	node      base.StoreID
	plan      *plan
	data      *engine.MultiView
	followers *followerCopy // may be nil
	work      engine.Work
}

// dataOf returns the part of the copy that has a shard.
func (c *viewCopy) dataOf(sh *pb.ViewShard) *engine.MultiView {
	if c.followers != nil {
		if _, ok := slices.BinarySearch(c.followers.shards, base.ShardID(sh.ShardId)); ok {
			return c.followers.data
		}
	}
	return c.data
}

const notCopied = "the node's copy of the view does not include the shard"

// has reports whether the copy has a shard at the index of the view.
func (c *viewCopy) has(sh *pb.ViewShard) bool { return slices.Contains(sh.GetNodes(), uint64(c.node)) }

// check refuses a shard that the copy has at another index, or not at all.
func (c *viewCopy) check(sh *pb.ViewShard) error {
	if !c.has(sh) {
		return status.Error(codeNoCopy, notCopied)
	}
	return nil
}

// restoringIn returns the keys of a shard that belonged to an unfinished restore at the moment of the view (G4).
func (c *viewCopy) restoringIn(sh *pb.ViewShard) (wire.Spans, error) {
	applied, err := c.dataOf(sh).Applied(base.ShardID(sh.ShardId))
	return applied.Atomic.Restoring.Unpack(), err
}

// overlay is what the counted participants have written: spans that they clear, and then rows. A row without a version is deleted.
type overlay struct {
	cleared wire.Spans
	rows    map[string]wire.Row
}

// overlayOf reads the counted participants of a shard that write in span. They stay on disk between reads, so an open view takes
// no memory for them. Their locks keep the participants apart, so only the order within each one matters.
func (c *viewCopy) overlayOf(sh *pb.ViewShard, span wire.Span) (*overlay, error) {
	o := &overlay{rows: make(map[string]wire.Row)}
	for _, counted := range sh.Parts {
		if _, ok := span.Within(counted.Start, counted.End); !ok {
			continue
		}
		var name engine.ParticipantName
		copy(name[:], counted.Name)
		record, err := c.dataOf(sh).Participant(base.ShardID(sh.ShardId), name)
		if err != nil {
			return nil, err
		}
		p, err := wire.DecodeParticipant(record)
		if err != nil {
			return nil, fmt.Errorf("unfinished batch in %s: %w", base.ShardID(sh.ShardId), err)
		}
		for _, step := range wire.Steps(p.Steps) {
			switch step, ok := step.Committed(counted.Version).Within(span.Start, span.End); {
			case !ok:
			case step.Code == wire.OpPut:
				o.rows[string(step.Key)] = wire.Row{Key: step.Key, Value: step.Value, Version: counted.Version}
			case step.Code == wire.OpPutUntil:
				o.rows[string(step.Key)] = wire.Row{Key: step.Key, Value: step.Value, Version: counted.Version, Expiry: step.Arg}
			case step.Code == wire.OpDelete:
				o.rows[string(step.Key)] = wire.Row{Key: step.Key}
			case step.Code == wire.OpDeleteRange:
				maps.DeleteFunc(o.rows, func(_ string, r wire.Row) bool { return step.Span().Contains(r.Key) })
				o.cleared = append(o.cleared, step.Span())
			}
		}
	}
	o.cleared = wire.Union(o.cleared)
	return o, nil
}

// hides reports whether the stored row of a key does not count.
func (o *overlay) hides(key []byte) bool {
	_, written := o.rows[string(key)]
	return written || len(o.cleared) > 0 && o.cleared.Covers(wire.SpanOf(key))
}

// page collects the rows of a response.
type page struct {
	rows     []*pb.Row
	bytes    int
	maxBytes int
	limit    uint32 // of rows; 0: none
	keysOnly bool
	expiry   bool
	due      uint64 // of the view

	counting bool // it has counts in place of rows
	counts   []*pb.RowCount
	border   wire.KeyspaceBorder
}

// add copies a row, unless it is deleted or had expired.
func (p *page) add(r wire.Row) {
	if r.Version == 0 || (r.Expiry != 0 && r.Expiry <= p.due) {
		return
	}
	if p.counting {
		p.count(r)
		return
	}
	if p.keysOnly {
		r.Value = nil
	}
	row := &pb.Row{Key: bytes.Clone(r.Key[1:]), Value: bytes.Clone(r.Value), Version: r.Version}
	if p.expiry && r.Expiry != 0 {
		row.ExpiresUnixMs = wire.TimeOf(r.Expiry).UnixMilli()
	}
	p.rows = append(p.rows, row)
	p.bytes += rowOverhead + len(r.Key) + len(r.Value)
}

// count adds a row to the last count, unless the row guard may have to tell them apart.
func (p *page) count(r wire.Row) {
	if p.border.Before(r.Key) || len(p.counts) == 0 {
		p.counts = append(p.counts, &pb.RowCount{})
		p.bytes += rowOverhead + base.MaxKeySize
	}
	c := p.counts[len(p.counts)-1]
	c.LastKey = append(c.LastKey[:0], r.Key[1:]...)
	c.Rows++
	c.Bytes += uint64(len(c.LastKey) + len(r.Value))
}

// lastKey returns the routing key of the last row that was added.
func (p *page) lastKey() []byte {
	if p.counting {
		return base.UserKey(p.counts[len(p.counts)-1].LastKey)
	}
	return base.UserKey(p.rows[len(p.rows)-1].Key)
}

func (p *page) full() bool {
	return p.bytes >= p.maxBytes || p.limit > 0 && uint32(len(p.rows)) >= p.limit
}

// get reads one or more user keys, until the response is full or the copy lacks one.
func (c *viewCopy) get(keys [][]byte) (_ *pb.GetInViewResponse, err error) {
	hull := wire.UserSpan(slices.MinFunc(keys, bytes.Compare), wire.SpanOf(slices.MaxFunc(keys, bytes.Compare)).End)
	out := page{maxBytes: pageBytes, expiry: true, due: c.plan.Due}
	var at *pb.ViewShard
	var over *overlay
	var restoring wire.Spans
	n := 0
	for ; n < len(keys) && !out.full(); n++ {
		key := base.UserKey(keys[n])
		if sh := c.plan.first(wire.SpanOf(key), false); sh != at || n == 0 {
			if err := c.check(sh); err != nil && n == 0 {
				return nil, err
			} else if err != nil {
				break
			}
			if over, err = c.overlayOf(sh, hull); err != nil {
				return nil, err
			}
			if restoring, err = c.restoringIn(sh); err != nil {
				return nil, err
			}
			at = sh
		}
		if restoring.Contains(key) {
			return nil, status.Error(codeRestoring, wire.RestoringText)
		}
		if over.hides(key) {
			out.add(over.rows[string(key)])
			continue
		}
		h, value, err := c.dataOf(at).Get(key)
		if err != nil {
			return nil, err
		}
		out.add(wire.Row{Key: key, Value: value, Version: h.Version, Expiry: h.Expiry})
	}
	return &pb.GetInViewResponse{Rows: out.rows, Answered: uint32(n)}, nil
}

// scan reads one page, which ends with its shard at the latest.
func (c *viewCopy) scan(req *pb.ScanViewRequest, maxBytes int) (*pb.ScanViewResponse, error) {
	asked := wire.UserSpan(req.Start, req.End)
	sh := c.plan.first(asked, req.Reverse)
	if err := c.check(sh); err != nil {
		return nil, err
	}
	span, ok := asked.Within(sh.Start, sh.End)
	if !ok {
		return nil, errors.New("the range is empty")
	}
	over, err := c.overlayOf(sh, span)
	if err != nil {
		return nil, err
	}
	it, err := c.dataOf(sh).NewPage(span.Start, span.End, req.Reverse, c.work)
	if err != nil {
		return nil, err
	}
	out := page{maxBytes: maxBytes, limit: req.Limit, keysOnly: req.KeysOnly, expiry: req.WithExpiry, due: c.plan.Due, counting: req.Count}
	seen := out.merge(it, over, span, req.Reverse)
	if err := it.Close(); err != nil {
		return nil, err
	}
	restoring, err := c.restoringIn(sh)
	if err != nil {
		return nil, err
	}
	if restoring.Meets(wire.Spans{seen}) {
		return nil, status.Error(codeRestoring, wire.RestoringText)
	}
	resp := &pb.ScanViewResponse{Rows: out.rows, Counts: out.counts, WithExpiry: req.WithExpiry}
	if req.Reverse && bytes.Compare(seen.Start, asked.Start) > 0 {
		resp.Next = seen.Start[1:]
	} else if !req.Reverse && bytes.Compare(seen.End, asked.End) < 0 {
		resp.Next = seen.End[1:]
	}
	return resp, nil
}

// merge fills the page with the stored and the overlaid rows of span, and returns the part of span that it has dealt with.
func (p *page) merge(it *engine.Iter, over *overlay, span wire.Span, reverse bool) wire.Span {
	direction := 1
	if reverse {
		direction = -1
	}
	upTo := func(key []byte) wire.Span {
		if reverse {
			return wire.Span{Start: bytes.Clone(key), End: span.End}
		}
		return wire.Span{Start: span.Start, End: wire.SpanOf(key).End}
	}
	own := slices.SortedFunc(maps.Values(over.rows), func(a, b wire.Row) int { return direction * bytes.Compare(a.Key, b.Key) })
	var last []byte // of the stored rows
	for it.Valid() && !p.full() {
		if len(own) > 0 && direction*bytes.Compare(own[0].Key, it.Key()) <= 0 {
			p.add(own[0])
			own = own[1:]
			continue
		}
		if last = append(last[:0], it.Key()...); !over.hides(last) {
			p.add(wire.Row{Key: last, Value: it.Value(), Version: it.Header().Version, Expiry: it.Header().Expiry})
		}
		it.Next()
	}
	seen := span
	if at, stopped := it.StoppedAt(); stopped {
		if reverse && !bytes.Equal(at, last) {
			at = wire.SpanOf(at).End
		}
		seen = upTo(at)
	}
	for ; len(own) > 0 && !p.full() && seen.Contains(own[0].Key); own = own[1:] {
		p.add(own[0])
	}
	if p.full() {
		return upTo(p.lastKey())
	}
	return seen
}
