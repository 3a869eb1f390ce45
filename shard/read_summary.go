package shard

import (
	"fmt"
	"time"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard/internal/isolation"
	"github.com/shardd/shardd/shard/internal/sweep"
)

// Pages that summarize rows. A count is read like any page, and only encodes it differently. An estimate promises no state, and
// waits for locks only so that it has the rows of an acknowledged batch.

// refuseSummary returns the response to a count or estimate while the cluster may have nodes that cannot serve it.
func (s *Store) refuseSummary(op *wire.Op) (_ wire.Response, refused bool) {
	if op.Summary == 0 || s.engine.Allows(clusterversion.V9) {
		return wire.Response{}, false
	}
	return textResponse(wire.Invalid, fmt.Sprintf("%s needs cluster version %s: upgrade all nodes, and run `shardctl upgrade finalize`",
		op.Summary, clusterversion.V9)), true
}

// fullSummary is the size of a page from which on a count or estimate may do all the work of a page. It is the router's default.
const fullSummary = 256 << 10

// shrunk returns the part of some work that a scan may do. Scans yield to other requests by reading smaller pages. The page of a count or
// estimate is small anyway, so its size bounds its work instead.
func shrunk[N int | time.Duration](op *wire.Op, work N) N {
	_, size := wire.SplitScanArg(op.Arg)
	if op.Summary == 0 || size == 0 || size >= fullSummary || work <= 0 {
		return work
	}
	return max(N(float64(work)*float64(size)/fullSummary), 1)
}

// pageWork bounds the work for one page of a scan.
func (s *Store) pageWork(op *wire.Op) engine.Work {
	return engine.Work{Keys: shrunk(op, s.cfg.ScanWork.Keys), Time: shrunk(op, s.cfg.ScanWork.Time)}
}

// talliesOf is rowsOf for a count. Mostly the limit of its work ends the page.
func (p *pageBounds) talliesOf(op *wire.Op, it cursor, buf []byte) (out []byte, more bool, next []byte, err error) {
	var open tallies
	var border wire.KeyspaceBorder
	for start := len(buf); it.Valid(); it.Next() {
		key := it.Key()
		if border.Before(key) {
			buf = open.flush(op, buf)
		}
		if len(buf)-start >= p.size || len(p.due.steps) >= sweep.ExpireBytes {
			return open.flush(op, buf), true, nil, nil
		}
		h := it.Header()
		if h.Expiry != 0 && p.due.add(op, key, h.Expiry) {
			continue
		}
		row := wire.Tally{Stored: 1}
		if h.Expiry == 0 || h.Expiry > op.Due {
			row.Rows, row.Bytes = 1, uint64(len(key)-1+len(it.Value()))
		}
		open.add(key, h, row)
		p.newest = max(p.newest, h.Version)
	}
	buf = open.flush(op, buf)
	if at, stopped := it.StoppedAt(); stopped {
		return buf, true, at, nil
	}
	return buf, false, nil, it.Err()
}

// tallies sums up consecutive rows in three parts, of which the middle one is the row that expires first.
type tallies struct {
	before, first, after tally
	expiry               uint64 // of first, or 0
}

type tally struct {
	wire.Tally
	last   []byte
	newest uint64
}

func (t *tally) add(last []byte, newest uint64, rows wire.Tally) {
	t.last, t.newest = append(t.last[:0], last...), max(t.newest, newest)
	t.Add(rows)
}

func (t *tally) reset() { *t = tally{last: t.last[:0]} }

func (t *tallies) add(key []byte, h engine.ValueHeader, row wire.Tally) {
	expiresFirst := h.Expiry != 0 && (t.expiry == 0 || h.Expiry < t.expiry)
	if !expiresFirst {
		t.after.add(key, h.Version, row)
		return
	}
	for _, part := range [...]*tally{&t.first, &t.after} {
		if part.Stored > 0 {
			t.before.add(part.last, part.newest, part.Tally)
			part.reset()
		}
	}
	t.first.add(key, h.Version, row)
	t.expiry = h.Expiry
}

// flush appends the parts that have rows, and empties t.
func (t *tallies) flush(op *wire.Op, buf []byte) []byte {
	for _, part := range [...]*tally{&t.before, &t.first, &t.after} {
		if part.Stored == 0 {
			continue
		}
		row := wire.Row{Key: part.last, Version: part.newest, Value: part.Encode()}
		if part == &t.first && op.Flags&wire.FlagExpiry != 0 {
			row.Expiry = t.expiry
		}
		buf = row.Append(buf)
		part.reset()
	}
	t.expiry = 0
	return buf
}

// estimate answers a valid scan with wire.OpEstimate.
func (s *Store) estimate(r *replica, op *wire.Op, epoch uint64) wire.Response {
	var gate isolation.Gate
	r.isolation.Enter(&gate, op) // a read of the present always enters
	gate.Opened()
	if refusal, ok := gate.Check(op.Span(), 0); !ok {
		return refusal
	}
	restoring := r.restoring.Load()
	asked, _ := wire.SplitScanArg(op.Arg)
	samples := max(shrunk(op, int(min(asked, wire.MaxSamples))), 2) // one sample would not halve a gap
	runs, last, err := s.engine.Estimate(op.Key, op.Value, samples, s.pageWork(op))
	if refusal, ok := r.checkView(op, epoch, err); !ok {
		return refusal
	}
	if restoring.meets(op.Span()) || r.restoring.Load().meets(op.Span()) {
		return textResponse(wire.Invalid, wire.RestoringText)
	}
	var resp wire.Response
	for _, run := range runs {
		row := run.Row()
		resp.Payload = row.Append(resp.Payload)
	}
	if last != nil {
		resp.Flags, resp.Arg, resp.Payload = wire.FlagMore|wire.FlagNext, uint64(len(last)), append(resp.Payload, last...)
	}
	return resp
}
