package rowguard

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/catalog"
	"github.com/shardd/shardd/router"
)

// Admit implements serve.RowGuard. It replaces the steps on ranges with steps that leave out the rows of keyspaces.
func (g Gate) Admit(ctx context.Context, op *wire.Op) (origins []uint32, refused *wire.Response) {
	w := &rewriter{passage: passage{Gate: g, call: op.Code.CallName()}, op: op}
	err := w.rewrite(ctx)
	if err != nil {
		resp := refusal(err)
		return nil, &resp
	}
	return w.origins, nil
}

// rewriter builds the steps that stand for one operation.
type rewriter struct {
	passage
	op *wire.Op

	steps   []wire.Sub
	origins []uint32 // of each step, the index of the client's step that it stands for
	changed bool

	own  []wire.Span // the own keys below base.KeyspaceRoot that earlier steps store
	free []byte      // the prefix of a keyspace name that was found not to be in the catalog
}

func (w *rewriter) rewrite(ctx context.Context) error {
	op := w.op
	switch op.Code {
	case wire.OpGet, wire.OpPut, wire.OpDelete:
		return w.checkKey(ctx, &wire.Sub{Code: op.Code, Key: op.Key, Value: op.Value})
	case wire.OpDeleteRange:
		err := w.add(ctx, 0, wire.Sub{Code: op.Code, Key: op.Key, Value: op.Value})
		if err == nil && w.changed {
			op.Code, op.Arg, op.Value = wire.OpBatch, 0, w.encode(nil)
		}
		return err
	}
	steps := op.Steps()
	for i, s := range wire.Steps(steps) {
		if err := w.add(ctx, uint32(i), s); err != nil {
			return err
		}
	}
	if w.changed {
		op.Value = w.encode(slices.Clone(op.Value[:len(op.Value)-len(steps)]))
	}
	return nil
}

func (w *rewriter) encode(buf []byte) []byte {
	for i := range w.steps {
		buf = w.steps[i].Append(buf)
	}
	return buf
}

// add appends the steps that stand for step number i of the client.
func (w *rewriter) add(ctx context.Context, i uint32, s wire.Sub) error {
	instead, err := []wire.Sub{s}, error(nil)
	switch {
	case s.End() == nil:
		err = w.checkKey(ctx, &s)
	case s.Span().MeetsKeyspaceRoot():
		instead, err = w.replaceRange(ctx, s)
	}
	if err != nil {
		return err
	}
	if len(instead) == 0 || !bytes.Equal(instead[0].Key, s.Key) {
		instead = slices.Insert(instead, 0, anchorAt(s.Key, s.End()))
	}
	w.changed = w.changed || len(instead) > 1 || instead[0].Code != s.Code || !bytes.Equal(instead[0].Value, s.Value)
	for _, step := range instead {
		w.steps, w.origins = append(w.steps, step), append(w.origins, i)
	}
	return nil
}

// anchorSuffix ends the keys of anchors. The row guard refuses to store such keys.
const anchorSuffix = "\x00\x00anchor"

var errAnchorKey = fmt.Errorf("keys below %s that end with %q are reserved: use another key", base.KeyspaceRoot, anchorSuffix)

// anchorAt returns a condition that always holds, on a key just behind the given one. The shard of a batch's lowest key keeps its
// session record (A4). The anchor keeps that shard the same for all attempts, however each of them is rewritten.
//
// The range may end with its shard, so the anchor takes as many zeros as it needs to lie before end.
func anchorAt(key, end []byte) wire.Sub {
	if rest, ok := bytes.CutPrefix(end, key); ok {
		key = end[:len(end)-len(bytes.TrimLeft(rest, "\x00"))]
	}
	key = key[:min(len(key), base.MaxKeySize-len(anchorSuffix))]
	return wire.Sub{Code: wire.OpCheckAbsent, Key: slices.Concat(key, []byte(anchorSuffix))}
}

// checkKey decides a step on one key.
func (w *rewriter) checkKey(ctx context.Context, s *wire.Sub) error {
	if !s.Span().MeetsKeyspaceRoot() {
		return nil
	}
	stores := s.IsWrite() && s.Code != wire.OpDelete
	in, err := w.regionOf(ctx, s.Key)
	switch {
	case err != nil:
		return err
	case stores && bytes.HasSuffix(s.Key, []byte(anchorSuffix)):
		return errAnchorKey
	case in.exists():
		return w.reach(ctx, in.name, s.IsWrite(), s.Span())
	case !stores:
		return nil
	}
	w.own = append(w.own, oneKey(s.Key))
	if w.who.IsAdmin() && !w.who.IsAnyone() {
		return nil
	}
	reserved, err := w.isReserved(ctx, s.Key, s.Committed(1).Value)
	if reserved {
		return w.reach(ctx, nameOf(s.Key), true, s.Span())
	}
	return err
}

// isReserved reports whether only admins may store a key that is not the row of a keyspace. Such a key would either pass the quota
// of a keyspace, or make its neighbours look like a keyspace.
func (w *rewriter) isReserved(ctx context.Context, key, value []byte) (bool, error) {
	prefix := base.KeyspaceOf(key)
	if c := candidate(key); c.exists() && catalog.Recognize(key[len(c.Start):], value) {
		return true, nil
	}
	if prefix == nil || bytes.Equal(prefix, w.free) || base.CheckKeyspaceName(nameOf(key)) != nil {
		return false, nil
	}
	_, keyspaces := w.guard.member()
	_, listed, err := keyspaces.ReadRow(ctx, nameOf(key))
	if !listed {
		w.free = prefix
	}
	return listed, err
}

// replaceRange returns the steps that stand for a step on a range.
func (w *rewriter) replaceRange(ctx context.Context, s wire.Sub) ([]wire.Sub, error) {
	span := s.Span()
	if s.Code == wire.OpCheckRange && s.Rows() > 1 && bytes.Equal(span.End, oneKey(s.Key).End) {
		return []wire.Sub{s}, nil // one key never has two rows, so the condition fails without reading anything
	}
	l, err := w.survey(ctx, span, router.ReadMode{})
	if err != nil {
		return nil, err
	}
	parts := around(span, l.keyspaces)
	switch {
	case w.op.Code == wire.OpClaim: // a claim must not make the writers of a keyspace wait
	case s.Code == wire.OpCheckRange && len(l.keyspaces) > 0:
		return w.splitCondition(ctx, s, parts)
	case s.Code == wire.OpDeleteRange && w.op.Named && span.NamesKeyspace():
		if len(l.keyspaces) > 0 {
			return []wire.Sub{s}, w.reach(ctx, l.keyspaces[0].name, true, span)
		}
	case s.Code == wire.OpDeleteRange:
		// The deletion covers only the own keys that exist, so it also spares a keyspace that is created while it is in flight.
		parts = append(around(span, []region{{Span: wire.KeyspaceRoot()}}), l.own...)
		for _, key := range w.own {
			if span.Contains(key.Start) {
				parts = append(parts, key)
			}
		}
		parts = wire.Union(parts)
	}
	var steps []wire.Sub
	for _, part := range parts {
		step, _ := s.Within(part.Start, part.End)
		steps = append(steps, step)
	}
	return steps, nil
}

func oneKey(key []byte) wire.Span {
	return wire.Span{Start: key, End: wire.ShortBound(wire.SpanOf(key).End)}
}

// splitCondition divides the condition on a scanned page among the parts of its range that the scan has shown. The condition has
// only the total number of rows, so each part gets the number that it has now. If those add up to the total, the new conditions
// together imply the old one.
func (w *rewriter) splitCondition(ctx context.Context, s wire.Sub, parts []wire.Span) (steps []wire.Sub, _ error) {
	r, _ := w.guard.member()
	total := uint32(0)
	for _, part := range parts {
		n := uint32(0)
		for _, err := range r.Scan(ctx, part.Start, part.End, router.ScanOptions{KeysOnly: true, Limit: int(s.Rows()-total) + 1}) {
			if err != nil {
				return nil, err
			}
			n++
		}
		steps, total = append(steps, wire.CheckRange(part.Start, part.End, n, s.Arg)), total+n
		if total > s.Rows() {
			break
		}
	}
	switch {
	case total == s.Rows():
		return steps, nil
	case total < s.Rows() && s.Span().NamesKeyspace() && w.who.IsAdmin(): // the scan has shown the rows of the keyspace
		return []wire.Sub{s}, w.reach(ctx, nameOf(s.Key), false, s.Span())
	}
	return []wire.Sub{wire.CheckRange(s.Key, oneKey(s.Key).End, 2, 0)}, nil // the page has changed, and this condition never holds
}
