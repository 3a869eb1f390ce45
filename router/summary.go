package router

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
)

// Sum adds up the tallies of a scan with ScanOptions.Count.
func Sum(tallies iter.Seq2[wire.Row, error]) (sum wire.Tally, _ error) {
	for row, err := range tallies {
		if err != nil {
			return wire.Tally{}, err
		}
		sum.Add(wire.TallyOf(&row))
	}
	return sum, nil
}

// explainOldNode adds the remedy to the refusal of a count or estimate by a node of an earlier release, which has only this text.
func explainOldNode(req *request) error {
	if e, ok := req.err.(*Error); ok && req.call.op.Summary != 0 && strings.Contains(e.Reason.Error(), wire.ErrUnknown.Error()) {
		e.Reason = fmt.Errorf("%w: the node cannot count or estimate yet, so finish the upgrade of the cluster", e.Reason)
	}
	return req.err
}

const (
	// MaxParts is the most parts of an estimate. It bounds the work and memory of one call, since each part takes about ten samples.
	MaxParts = 256
	// runsPerPart says how fine an estimate gets: no run is left with more doubt than this fraction of a part.
	runsPerPart = 8
	// estimateRounds ends the refinement of a range that keeps changing.
	estimateRounds = 12
	// estimatesInFlight is how many runs are refined at the same time.
	estimatesInFlight = 32
)

// run is a wire.Run with its end.
type run struct {
	wire.Run
	end []byte
}

// Estimate returns the approximate size of the user keys and values in a span, and ascending keys inside the span that divide it into
// parts of about equal size. There are fewer parts if it has too few rows. parts must be 1 to MaxParts. Errors are *Error.
//
// Each leader first takes a few samples of its shard. The runs that leave too much doubt for the size of a part are then estimated
// again, each on its own. So the work follows the number of shards and parts, and not that of rows.
func (r *Router) Estimate(ctx context.Context, span wire.Span, parts int) (size uint64, keys [][]byte, _ error) {
	runs, err := r.firstRuns(ctx, span)
	for round := 0; err == nil && round < estimateRounds; round++ {
		var doubt uint64
		for _, run := range runs {
			doubt += run.Doubt
		}
		// If most rows are deleted, the size alone would have all their tombstones read.
		tolerance := max(sizeOf(runs), doubt/2) / uint64(runsPerPart*parts)
		if !slices.ContainsFunc(runs, func(run run) bool { return run.Doubt > tolerance }) {
			break
		}
		runs, err = refine(runs, func(run run) bool { return run.Doubt > tolerance }, func(rough run) ([]run, error) {
			return r.sampleRuns(ctx, rough, rough.Doubt/max(tolerance, 1)+1)
		})
	}
	if err != nil {
		return 0, nil, err
	}
	return sizeOf(runs), dividingKeys(runs, parts), nil
}

func sizeOf(runs []run) (size uint64) {
	for _, run := range runs {
		size += run.Bytes
	}
	return size
}

// firstRuns estimates each shard of a span once. It counts the keys among which the rows of keyspaces lie, because the row guard can
// take those out of a count only.
func (r *Router) firstRuns(ctx context.Context, span wire.Span) ([]run, error) {
	var pieces []run
	root := wire.KeyspaceRoot()
	for piece, err := range r.piecesOf(ctx, wire.Spans{span}.Without(wire.Spans{root})) {
		if err != nil {
			return nil, err
		}
		pieces = append(pieces, run{wire.Run{Start: piece.Start}, piece.End})
	}
	samples := max(2, wire.MaxSamples/uint64(max(len(pieces), 1)))
	runs, err := refine(pieces, func(run) bool { return true }, func(piece run) ([]run, error) { return r.sampleRuns(ctx, piece, samples) })
	counted, ok := span.Within(root.Start, root.End)
	if err != nil || !ok {
		return runs, err
	}
	for row, err := range r.Scan(ctx, counted.Start, counted.End, ScanOptions{Count: true}) {
		if err != nil {
			return nil, err
		}
		runs = append(runs, run{Run: wire.Run{Start: counted.Start, Bytes: wire.TallyOf(&row).Bytes}})
		counted.Start = successor(row.Key)
	}
	slices.SortStableFunc(runs, func(a, b run) int { return bytes.Compare(a.Start, b.Start) })
	return runs, nil
}

// refine replaces each rough run by the finer ones that it gets for it.
func refine(runs []run, isRough func(run) bool, finer func(run) ([]run, error)) (out []run, _ error) {
	type result struct {
		runs []run
		err  error
	}
	var results []result
	rough := slices.DeleteFunc(slices.Clone(runs), func(r run) bool { return !isRough(r) })
	for _, old := range runs {
		if !isRough(old) {
			out = append(out, old)
			continue
		}
		if len(results) == 0 {
			n := min(len(rough), estimatesInFlight)
			results = ctxutil.Gather(rough[:n], func(r run) (res result) {
				res.runs, res.err = finer(r)
				return res
			})
			rough = rough[n:]
		}
		if results[0].err != nil {
			return nil, results[0].err
		}
		out, results = append(out, results[0].runs...), results[1:]
	}
	return out, nil
}

// sampleRuns estimates the keys of a run with so many samples in each page.
func (r *Router) sampleRuns(ctx context.Context, of run, samples uint64) (runs []run, _ error) {
	c := newCursor(r, of.Start, of.end, ScanOptions{samples: uint32(min(samples, wire.MaxSamples))})
	for last := false; !last; {
		p, err := c.fetch(ctx)
		if err != nil {
			return nil, err
		}
		for row := range p.all {
			if n := len(runs); n > 0 {
				runs[n-1].end = row.Key
			}
			runs = append(runs, run{wire.RunOf(&row), of.end})
		}
		last = p.last
	}
	return runs, nil
}

// dividingKeys returns the starts of runs that come closest to dividing them evenly. No part is without bytes.
func dividingKeys(runs []run, parts int) (keys [][]byte) {
	size := float64(sizeOf(runs))
	var below float64
	previous := 0 // the part of the last run with bytes
	for _, run := range runs {
		if run.Bytes == 0 {
			continue
		}
		part := int((below + float64(run.Bytes)/2) / size * float64(parts))
		if below > 0 && part > previous {
			keys = append(keys, bytes.Clone(run.Start))
		}
		below, previous = below+float64(run.Bytes), part
	}
	return keys
}
