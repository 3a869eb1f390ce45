package node

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/testutil"
)

const spreadShards = 8

// spreadView is a view on six nodes, with one row in each shard. The first node has opened it.
type spreadView struct {
	t    *testing.T
	ps   []*proc
	plan *pb.ViewPlan
}

func openSpreadView(t *testing.T) spreadView {
	ps := startProcs(t, 6)
	initAll(t, ps[0], ps, spreadShards)
	settled(t, ps[0], spreadShards)
	for i := range spreadShards {
		ps[0].putRandom(fmt.Sprintf("k%03d", i), 1)
	}
	views := ps[0].member().views
	opened := testutil.Result(views.OpenView(t.Context(), &pb.OpenViewRequest{TtlMs: 600_000}))(t)
	return spreadView{t, ps, testutil.Result(views.Plan(t.Context(), opened.ViewId))(t)}
}

// use scans and renews the view through a node.
func (v spreadView) use(ctx context.Context, p *proc, reverse bool) error {
	views := p.member().views
	req := &pb.ScanViewRequest{ViewId: v.plan.ViewId, Reverse: reverse}
	for range spreadShards {
		page, err := views.ScanView(ctx, req)
		if err != nil {
			return err
		}
		if len(page.Rows) != 1 {
			v.t.Fatalf("%s: the page %v is %v", p.name, req, page)
		}
		if reverse {
			req.End = page.Next
		} else {
			req.Start = page.Next
		}
	}
	_, err := views.RenewView(ctx, &pb.RenewViewRequest{ViewId: v.plan.ViewId})
	return err
}

// byCopy returns the nodes that have a copy of a shard, and the others.
func (v spreadView) byCopy(sh *pb.ViewShard) (with, without []*proc) {
	for _, p := range v.ps {
		if slices.Contains(sh.Nodes, uint64(p.store())) {
			with = append(with, p)
		} else {
			without = append(without, p)
		}
	}
	return with, without
}

func TestEveryNodeServesAViewWithoutItsCoordinator(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		v := openSpreadView(t)
		id := v.plan.ViewId
		v.ps[0].halt()
		for i, p := range v.ps[1:] {
			views := p.member().views
			part := testutil.Result(views.FetchPlan(t.Context(), &pb.FetchPlanRequest{ViewId: id, End: base.UserEnd(), Limit: 100}))(t).Plan
			if len(part.Shards) == spreadShards {
				t.Errorf("%s has got %d of %d shards", p.name, len(part.Shards), spreadShards)
			}
			testutil.Must(t, v.use(t.Context(), p, i%2 == 0))
		}
		gathered := testutil.Result(v.ps[1].member().views.Plan(t.Context(), id))(t)
		if fmt.Sprint(gathered.Shards) != fmt.Sprint(v.plan.Shards) {
			t.Errorf("the next coordinator of a backup would get %v, want %v", gathered, v.plan)
		}
		v.ps[0].start()
		eventually(t, "a node without a part serves", func(ctx context.Context) error { return v.use(ctx, v.ps[0], false) })
		testutil.Result(v.ps[2].member().views.CloseView(t.Context(), &pb.CloseViewRequest{ViewId: id}))(t)
		if list := testutil.Result(v.ps[3].member().views.ListViews(t.Context(), nil))(t); len(list.Views) > 0 {
			t.Errorf("after the close: %v", list)
		}
	})
}

func TestAShardOfAViewIsFoundAfterMovesAndLostOnlyWithItsCopies(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		v := openSpreadView(t)
		sh := v.plan.Shards[3]
		with, without := v.byCopy(sh)
		for i := range with {
			v.ps[0].replace(base.ShardID(sh.ShardId), with[i].store(), without[i].store())
		}
		testutil.Must(t, v.use(t.Context(), without[1], false))

		awaitCode := func(want codes.Code) {
			eventually(t, "reads and renewals fail with "+want.String(), func(ctx context.Context) error {
				views := without[2].member().views
				_, read := views.GetInView(ctx, &pb.GetInViewRequest{ViewId: v.plan.ViewId, Keys: [][]byte{sh.Start[1:]}})
				_, renewal := views.RenewView(ctx, &pb.RenewViewRequest{ViewId: v.plan.ViewId})
				if status.Code(read) != want || status.Code(renewal) != want {
					return fmt.Errorf("read: %w; renewal: %w", read, renewal)
				}
				return nil
			})
		}
		for _, p := range with {
			p.halt()
		}
		awaitCode(codes.Unavailable)
		for _, p := range with {
			p.start()
		}
		awaitCode(codes.NotFound)
	})
}
