package views

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// Reading whole shards, as backups do.

const (
	// describeAtOnce bounds the shards of one call, so that a slow node responds in time.
	describeAtOnce = 1024
	// A size below coarseBytes is corrected by one estimate for measuredTogether shards.
	coarseBytes      = 4 << 20
	measuredTogether = 128
)

// State names the state of the shard with a range of user keys. If two views have the same one, they have the same rows
// there: whatever changes a row raises the shard's timestamp. It is empty if open batches lie over the rows (B2).
func (s *Service) State(id string, start, end []byte) (string, error) {
	if err := s.enter(); err != nil {
		return "", err
	}
	defer s.running.Done()
	c, err := s.table.copyOf(id)
	if err != nil {
		return "", err
	}
	sh := c.plan.first(wire.UserSpan(start, end), false)
	if err := c.check(sh); err != nil {
		return "", err
	}
	return s.stateIn(c, sh)
}

func (s *Service) stateIn(c *viewCopy, sh *pb.ViewShard) (string, error) {
	state, err := c.state(sh)
	if state != "" {
		state += s.recoveriesOf(base.ShardID(sh.ShardId))
	}
	return state, err
}

// Describe returns the State and the size of each shard of a plan, in the plan's order. An element is nil if no node with a copy
// of that shard has responded.
func (s *Service) Describe(ctx context.Context, p *pb.ViewPlan) []*pb.CopiedShard {
	out := make([]*pb.CopiedShard, len(p.Shards))
	// Each round asks the next node of each shard that is left. All shards put the nodes in the same order, so that a node tends to
	// describe all that it has of a range, which scaleDown needs.
	rank := func(node uint64) uint64 {
		if base.StoreID(node) == s.cfg.Node {
			return 0
		}
		return node
	}
	var nodes []uint64
	for round := 0; ; round++ {
		asked := make(map[base.StoreID][]uint32)
		for i, sh := range p.Shards {
			if out[i] == nil && round < len(sh.Nodes) {
				nodes = append(nodes[:0], sh.Nodes...)
				slices.SortFunc(nodes, func(a, b uint64) int { return cmp.Compare(rank(a), rank(b)) })
				node := base.StoreID(nodes[round])
				asked[node] = append(asked[node], uint32(i))
			}
		}
		if len(asked) == 0 {
			return out
		}
		replies := longjob.CallAll(slices.Collect(maps.Keys(asked)), func(node base.StoreID) (*pb.ReadCopyResponse, error) {
			return s.describeAt(ctx, node, p.ViewId, asked[node]), nil
		})
		for _, r := range replies.Wait() {
			for _, sh := range r.Resp.Shards {
				if int(sh.Position) < len(out) {
					out[sh.Position] = sh
				}
			}
		}
	}
}

// describeAt returns what a node has described before its first failure.
func (s *Service) describeAt(ctx context.Context, node base.StoreID, id string, positions []uint32) *pb.ReadCopyResponse {
	all := &pb.ReadCopyResponse{}
	for some := range slices.Chunk(positions, describeAtOnce) {
		req := &pb.ReadCopyRequest{Describe: &pb.DescribeCopyRequest{ViewId: id, Positions: some}}
		resp, err := bind(s, s.ReadCopy, peerClient.ReadCopy)(ctx, node, req)
		if err != nil {
			s.cfg.Logger.Debug("a node cannot describe its copy of a view", "view", id, "err", err)
			break
		}
		all.Shards = append(all.Shards, resp.Shards...)
	}
	return all
}

// describeCopy is a node's side of Describe.
func (s *Service) describeCopy(c *viewCopy, positions []uint32) (out []*pb.CopiedShard, err error) {
	for _, at := range positions {
		sh := c.plan.at(at)
		if !c.has(sh) {
			continue
		}
		now, ok := s.cfg.Store.Status(base.ShardID(sh.ShardId))
		if !ok {
			continue
		}
		state, err := s.stateIn(c, sh)
		if err != nil {
			return nil, err
		}
		out = append(out, &pb.CopiedShard{Position: at, State: state, SizeBytes: now.SizeBytes})
	}
	for some := range slices.Chunk(out, measuredTogether) {
		hull := wire.Span{Start: c.plan.at(some[0].Position).Start, End: c.plan.at(some[len(some)-1].Position).End}
		if bytes.Compare(hull.Start, hull.End) < 0 {
			scaleDown(some, s.cfg.Engine.ApproxBytes(hull.Start, hull.End))
		}
	}
	return out, nil
}

// scaleDown lowers the sizes of small shards, given the size of a range that holds them all. The estimate of a range counts whole
// blocks with their separated values, so that of a tiny shard can be 40 times too high.
func scaleDown(shards []*pb.CopiedShard, together uint64) {
	var sum uint64
	for _, sh := range shards {
		sum += sh.SizeBytes
	}
	for _, sh := range shards {
		if together < sum && sh.SizeBytes < coarseBytes {
			sh.SizeBytes = sh.SizeBytes * together / sum
		}
	}
}

// recoveriesOf returns what tells the states of a shard before and after a recovery of its quorum apart. A recovery may take the
// timestamp back. If timestamps are ahead of the clock they then count up to the same value again, with other rows.
func (s *Service) recoveriesOf(id base.ShardID) string {
	if d, ok := s.cfg.Store.Descriptor(id); ok && d != nil && d.Epoch.Version >= base.RecoveryJump {
		return fmt.Sprintf("+%d", d.Epoch.Version/base.RecoveryJump)
	}
	return ""
}

func (c *viewCopy) state(sh *pb.ViewShard) (string, error) {
	if len(sh.Parts) > 0 {
		return "", nil
	}
	applied, err := c.dataOf(sh).Applied(base.ShardID(sh.ShardId))
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%s@%d", base.ShardID(sh.ShardId), applied.Timestamp), nil
}

// Walk passes to visit the rows of a range of user keys. A row has a routing key, and is valid during the call. This node must have
// a copy of the view. It fetches the shards that its copy lacks from other nodes. Walk fails with
// NotFound or Aborted once the copy is gone, so a slow reader keeps no files past an eviction.
func (s *Service) Walk(ctx context.Context, id string, start, end []byte, visit func(wire.Row) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	c, err := s.table.copyOf(id)
	if err != nil {
		return err
	}
	for left := wire.UserSpan(start, end); err == nil && bytes.Compare(left.Start, left.End) < 0; {
		sh, span := c.nextStretch(left)
		if c.has(sh) {
			err = c.walk(sh, span, visit, func() error { return s.mayGoOn(ctx, id) })
		} else {
			span.End, err = s.walkElsewhere(ctx, cmp.Or(s.table.planOf(id), c.plan), left, visit)
		}
		left.Start = span.End
	}
	return err
}

// mayGoOn returns why a walk has to end, or nil.
func (s *Service) mayGoOn(ctx context.Context, id string) error {
	_, err := s.table.copyOf(id)
	return cmp.Or(ctx.Err(), s.ctx.Err(), err)
}

// nextStretch returns the first shard of a span, and the keys that can be read together with it. Adjacent shards share one
// iterator if one part of the copy has them and no open batch lies over them. The shard is nil if plan.first finds none.
func (c *viewCopy) nextStretch(span wire.Span) (*pb.ViewShard, wire.Span) {
	first := c.plan.first(span, false)
	if first == nil {
		return nil, span
	}
	plain := func(sh *pb.ViewShard) bool { return c.has(sh) && len(sh.Parts) == 0 }
	last := first
	for plain(last) && bytes.Compare(last.End, span.End) < 0 {
		next := c.plan.first(wire.Span{Start: last.End, End: span.End}, false)
		if !plain(next) || c.dataOf(next) != c.dataOf(first) {
			break
		}
		last = next
	}
	span, _ = span.Within(first.Start, last.End)
	return first, span
}

// walkElsewhere reads the first shard of a span from the copies of other nodes, and returns where it has stopped.
func (s *Service) walkElsewhere(ctx context.Context, p *plan, span wire.Span, visit func(wire.Row) error) (end []byte, _ error) {
	sh, err := s.locate(ctx, p, span, false)
	if err != nil {
		return nil, err
	}
	span, _ = span.Within(sh.Start, sh.End)
	for from := span.Start[1:]; ; {
		resp, err := s.read(ctx, p, sh, &pb.ReadCopyRequest{Walk: &pb.ScanViewRequest{ViewId: p.ViewId, Start: from, End: span.End[1:]}})
		if err != nil {
			return nil, err
		}
		for _, r := range resp.Rows {
			if err := visit(wire.Row{Key: r.Key, Value: r.Value, Version: r.Version, Expiry: r.Expiry}); err != nil {
				return nil, err
			}
		}
		if len(resp.Next) == 0 {
			return span.End, nil
		}
		from = resp.Next
	}
}

var errPageFull = errors.New("the page is full")

// walkPage is the other node's side of walkElsewhere.
func (c *viewCopy) walkPage(span wire.Span, mayGoOn func() error) (rows []*pb.CopiedRow, next []byte, err error) {
	sh := c.plan.first(span, false)
	if err := c.check(sh); err != nil {
		return nil, nil, err
	}
	span, _ = span.Within(sh.Start, sh.End)
	size := 0
	err = c.walk(sh, span, func(r wire.Row) error {
		if size >= pageBytes {
			next = bytes.Clone(r.Key[1:])
			return errPageFull
		}
		rows = append(rows, &pb.CopiedRow{Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value), Version: r.Version, Expiry: r.Expiry})
		size += rowOverhead + len(r.Key) + len(r.Value)
		return nil
	}, mayGoOn)
	if errors.Is(err, errPageFull) {
		err = nil
	}
	return rows, next, err
}

// walk asks mayGoOn whenever the work of a page is used up.
func (c *viewCopy) walk(sh *pb.ViewShard, span wire.Span, visit func(wire.Row) error, mayGoOn func() error) (err error) {
	over, err := c.overlayOf(sh, span)
	if err != nil {
		return err
	}
	own := slices.SortedFunc(maps.Values(over.rows), func(a, b wire.Row) int { return bytes.Compare(a.Key, b.Key) })
	own = slices.DeleteFunc(own, func(r wire.Row) bool { return r.Version == 0 })
	it, err := c.dataOf(sh).NewPage(span.Start, span.End, false, c.work)
	if err != nil {
		return err
	}
	for err == nil {
		switch _, stopped := it.StoppedAt(); {
		case stopped:
			err = mayGoOn()
			it.Resume(c.work)
		case len(own) > 0 && (!it.Valid() || bytes.Compare(own[0].Key, it.Key()) <= 0):
			err, own = visit(own[0]), own[1:]
		case it.Valid():
			if h := it.Header(); it.Valid() && !over.hides(it.Key()) { // a value that cannot be read ends the iterator
				err = visit(wire.Row{Key: it.Key(), Value: it.Value(), Version: h.Version, Expiry: h.Expiry})
			}
			it.Next()
		default:
			return it.Close()
		}
	}
	return cmp.Or(it.Close(), err)
}
