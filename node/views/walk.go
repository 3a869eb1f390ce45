package views

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement/recovery"
)

// Reading whole shards from this node's own copy, as backups do.

// Plan returns the plan of a view. It must not be changed.
func (s *Service) Plan(ctx context.Context, id string) (*pb.ViewPlan, error) {
	p, err := s.find(ctx, id)
	if err != nil {
		return nil, err
	}
	return p.ViewPlan, nil
}

// inCopy calls f if this node's copy has the shard in which span begins.
func (s *Service) inCopy(id string, span wire.Span, f func(*viewCopy, *pb.ViewShard) error) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.running.Done()
	c, err := s.table.copyOf(id)
	if err != nil {
		return err
	}
	sh := c.plan.first(span, false)
	if err := c.check(sh); err != nil {
		return err
	}
	return f(c, sh)
}

// State names the state of the shard with a range of user keys. If two views have the same one, they have the same rows
// there: whatever changes a row raises the shard's stamp. It is empty if open batches lie over the rows (B2).
func (s *Service) State(id string, start, end []byte) (state string, err error) {
	err = s.inCopy(id, spanOf(start, end), func(c *viewCopy, sh *pb.ViewShard) (err error) {
		if state, err = c.state(sh); state != "" {
			state += s.recoveriesOf(base.ShardID(sh.ShardId))
		}
		return err
	})
	return state, err
}

// recoveriesOf returns what tells the states of a shard before and after a recovery of its quorum apart. A recovery may take the
// stamp back. If stamps are ahead of the clock they then count up to the same value again, with other rows.
func (s *Service) recoveriesOf(id base.ShardID) string {
	if d, ok := s.cfg.Store.Descriptor(id); ok && d != nil && d.Epoch.Version >= recovery.Jump {
		return fmt.Sprintf("+%d", d.Epoch.Version/recovery.Jump)
	}
	return ""
}

func (c *viewCopy) state(sh *pb.ViewShard) (string, error) {
	if len(sh.Parts) > 0 {
		return "", nil
	}
	stamp, err := c.data.Stamp(base.ShardID(sh.ShardId))
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%s@%d", base.ShardID(sh.ShardId), stamp), nil
}

// Walk passes to visit the rows of a range of user keys within one shard. A row has a routing key, and is valid during the
// call. Walk fails with NotFound or Aborted once the copy is gone, so a slow reader keeps no files past an eviction.
func (s *Service) Walk(ctx context.Context, id string, start, end []byte, visit func(wire.Row) error) error {
	span := spanOf(start, end)
	return s.inCopy(id, span, func(c *viewCopy, sh *pb.ViewShard) error {
		return c.walk(sh, span, visit, func() error {
			_, err := s.table.copyOf(id)
			return cmp.Or(ctx.Err(), s.ctx.Err(), err)
		})
	})
}

// walk asks mayGoOn whenever the work of a page is used up.
func (c *viewCopy) walk(sh *pb.ViewShard, span wire.Span, visit func(wire.Row) error, mayGoOn func() error) (err error) {
	over, err := c.overlayOf(sh, span)
	if err != nil {
		return err
	}
	own := slices.SortedFunc(maps.Values(over.rows), func(a, b wire.Row) int { return bytes.Compare(a.Key, b.Key) })
	own = slices.DeleteFunc(own, func(r wire.Row) bool { return r.Version == 0 })
	it, err := c.data.NewPage(span.Start, span.End, false, c.work)
	if err != nil {
		return err
	}
	for err == nil {
		switch _, cut := it.Cut(); {
		case cut:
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
