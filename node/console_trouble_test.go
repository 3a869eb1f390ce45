package node

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestTheHeatMapOutlastsTheMetaLeader(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		ps := startSettled(t, 3, 2)
		leader := driving(t, ps...)
		other := ps[(slices.Index(ps, leader)+1)%len(ps)]
		for range 350 {
			testutil.Result(other.kv().Put(testContext(t), &pb.PutRequest{Key: []byte("z")}))(t)
			time.Sleep(100 * time.Millisecond)
		}
		died := uint64(time.Now().UnixMilli())
		leader.kill(0, 1)
		eventually(t, "the load from before", func(ctx context.Context) error {
			heat, err := other.admin().HotMap(ctx, &pb.HotMapRequest{BackMs: 300_000})
			if err != nil || !slices.Equal(heat.ShardIds, []uint64{2, 3}) {
				return fmt.Errorf("%v (%v)", heat, err)
			}
			for column, end := range heat.Times { // the new leader's first column reaches 15 s back
				if end < died-16_000 && heat.Cells[len(heat.Times)+column] > 0 {
					return nil
				}
			}
			return fmt.Errorf("no load before %d in %v", died, heat)
		})
	})
}

func TestTheConsoleShowsWarningsFailedTransfersAndSnapshots(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		var ps []*proc
		start := func(zone string, join ...*proc) *proc {
			p := newProc(t, fmt.Sprint("p", len(ps)))
			p.http, p.join = "127.0.0.1:0", addrs(join)
			p.tune = func(cfg *Config) { cfg.Labels = map[string]string{"zone": zone} }
			ps = append(ps, p.start())
			return p
		}
		a, b, c := start("a"), start("b"), start("c")
		initAll(t, a, ps, 1)
		settled(t, a, 1)
		local := &visitor{plain: true}
		local.connect(t, a)
		local.consoleSays("action", `{"action": "pause"}`, 200, `"warnings":[]`)
		spare := start("a", a)
		spare.ready()
		plan := func(action, args, want string) {
			t.Helper()
			local.consoleSays("action", fmt.Sprintf(`{"action": %q, "args": {%s}, "dry_run": true}`, action, args), 200, want)
		}
		move := func(from *proc) string {
			return fmt.Sprintf(`"shard": "s2", "from": "%s", "to": "%s"`, from.store(), spare.store())
		}
		node := func(p *proc) string { return fmt.Sprintf(`"node": "%s"`, p.store()) }
		plan("move", move(a), `"warnings":[]`)
		plan("move", move(b), `"warnings":["warning: `)
		plan("decommission", node(c), `"warnings":["warning: without `+c.store().String())
		plan("drain", node(b), `"warnings":[]`)

		ranges := []*pb.ViewRange{{Start: []byte("ka"), End: []byte("kb")}}
		view := testutil.Result(pb.NewViewServiceClient(a.conn).OpenView(testContext(t), &pb.OpenViewRequest{Ranges: ranges}))(t)
		local.consoleSays("transactions", "", 200, `"id":"`+view.ViewId)
		local.consoleSays("transactions", "", 200, `"ranges":[{"end":"kb","start":"ka"}]`)

		testutil.Result(a.admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(a.store())}))(t)
		dead := c.store()
		c.kill(0, 1)
		plan("drain", node(b), "before you stop the node: 2 shards would stop")
		local.consoleSays("transactions", "", 200, fmt.Sprintf(`"silent_nodes":[%d]`, dead))
		if _, err := a.admin().TransferLeader(testContext(t), &pb.TransferLeaderRequest{ShardId: 2, ToNode: uint64(dead)}); err == nil {
			t.Fatal("a dead node has taken over")
		}
		a.awaitEvent(fmt.Sprintf("Could not move the leadership of s2 to %s; requested by", dead))
	})
}
