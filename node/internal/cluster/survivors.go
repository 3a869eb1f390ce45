package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/hedge"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/router"
)

// While the meta shard has no quorum, its surviving replicas serve lookups from what they have applied. That is safe, because a shard
// rejects an operation with a stale epoch (L3).

// leaderlessWait is how long a lookup waits for a linearizable read while no meta leader is known. Clients ask other nodes meanwhile,
// so a node that is cut off does not win them with stale routes.
const leaderlessWait = 200 * time.Millisecond

// askSurvivors returns routes from any replica of the meta shard, or nil. The order is random, so that a retry gets past a replica that lags.
func (rt *Routes) askSurvivors(ctx context.Context, key []byte, limit int, reverse bool) (found []router.Route) {
	replicas := rt.cfg.Meta.Desc().Replicas
	order := rand.Perm(len(replicas))
	hedge.Call(ctx, len(replicas), PollInterval, ctx.Done(), func(ctx context.Context, i int) ([]router.Route, error) {
		on := replicas[order[i]].Store
		if on == rt.Self.Store {
			return rt.readOwnReplica(ctx, key, limit, reverse)
		}
		return rt.forwardLookup(ctx, on, 1, &pb.LookupRequest{Key: key, Limit: uint32(limit), Reverse: reverse, OwnReplica: true})
	}, func(_ int, routes []router.Route, _ error) bool {
		found = routes
		return len(found) > 0
	})
	return found
}

func (rt *Routes) readOwnReplica(ctx context.Context, key []byte, limit int, reverse bool) ([]router.Route, error) {
	return rt.readIndex(ctx, placement.NewDirectory(appliedMeta{store: rt.cfg.Store}), key, limit, reverse)
}

// appliedMeta reads the local replica of the meta shard. Of placement.KV, it has only what Directory.Lookup uses.
type appliedMeta struct {
	placement.KV
	store routedStore
}

// Scan returns one page, which may have fewer rows than limit.
func (m appliedMeta) Scan(ctx context.Context, lo, hi []byte, limit int, reverse bool) ([]placement.Row, error) {
	d, ok := m.store.Descriptor(base.MetaShard)
	if !ok || d == nil {
		return nil, errors.New("this node has no replica of the meta shard")
	}
	op := wire.Op{Code: wire.OpScan, Shard: d.Shard, Version: d.Epoch.Version, Key: lo, Value: hi, Arg: wire.ScanArg(uint32(limit), 0)}
	if reverse {
		op.Flags = wire.FlagReverse
	}
	var resp wire.Response
	if _, err := wire.DecodeResponse(m.store.Read(&op, nil), &resp); err != nil {
		return nil, err
	}
	if resp.Code != wire.OK {
		return nil, fmt.Errorf("read the local replica of the meta shard: %s", resp.Code)
	}
	page, last := resp.Page()
	if len(page) == 0 && last != nil { // it has found only deleted rows so far
		if reverse {
			return m.Scan(ctx, lo, last, limit, reverse)
		}
		return m.Scan(ctx, wire.SpanOf(last).End, hi, limit, reverse)
	}
	var rows []placement.Row
	for len(page) > 0 {
		var row wire.Row
		rest, err := wire.DecodeRow(page, &row)
		if err != nil {
			return nil, err
		}
		rows = append(rows, placement.Row{Key: row.Key, Value: row.Value, Version: row.Version})
		page = rest
	}
	return rows, nil
}
