package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// The tenant's rows share their blocks with much larger ones of others.
func TestAnEstimateShowsNothingOutsideTheGrants(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, ctx := startGuarded(t), testContext(t)
		for i := range 20 {
			c.putRows(wire.Row{Key: fmt.Appendf(nil, "m/%02d", i), Value: []byte("123456")},
				wire.Row{Key: fmt.Appendf(nil, "l/%02d", i), Value: make([]byte, 5000)},
				wire.Row{Key: fmt.Appendf(nil, "n/%02d", i), Value: make([]byte, 5000)})
		}
		testutil.Must(t, c.n.eng.FreeKept()) // flushes
		applyRights(t, c.proc, "  - {name: user, grants: [{on: {prefix: m/}, may: [read]}, {on: {prefix: n/}, may: [write]}]}\n")
		db := c.user.db
		own := db.Prefix([]byte("m/"))
		if size, parts := testutil.Result(own.Estimate(ctx))(t), testutil.Result(own.Divide(ctx, 4))(t); size != 200 || len(parts) != 4 {
			t.Errorf("got %d bytes in %d parts", size, len(parts))
		}
		for _, r := range []*client.Range{db.All(), db.Prefix([]byte("n/")), c.user.keys([]byte("m/"), []byte("n0"))} {
			start, end := r.Bounds()
			_, estimate := r.Estimate(ctx)
			_, count := r.Count(ctx)
			_, unary := c.user.kv().Estimate(ctx, &pb.EstimateRequest{Start: start, End: end})
			if !isDenied(estimate) || !isDenied(count) || !isDenied(unary) {
				t.Errorf("[%q, %q): got %v", start, end, errors.Join(estimate, count, unary))
			}
		}
	})
}

func TestCountsAndEstimatesYieldAsLongScansDo(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		c, ctx := startGuarded(t), testContext(t)
		putScannedRows(c.proc)
		before := scanCosts(c.proc)
		testutil.Result(c.user.db.Prefix([]byte("row/")).Estimate(ctx))(t)
		if after := scanCosts(c.proc); after["long"] <= before["long"] || after["short"] != before["short"] {
			t.Errorf("an estimate has changed the costs of the classes from %v to %v", before, after)
		}

		// The queue makes a page yield by lowering its size.
		span := wire.UserSpan([]byte("row/"), []byte("row0"))
		for size, wantMore := range map[uint32]bool{0: false, 200: true} {
			op := wire.Op{Code: wire.OpScan, Summary: wire.OpCount, Key: span.Start, Value: span.End, Arg: wire.ScanArg(0, size)}
			if resp := testutil.Result(c.user.send(ctx, op))(t); (resp.Flags&wire.FlagMore != 0) != wantMore {
				t.Errorf("a count with the size %d has returned %+v", size, resp)
			}
		}
	})
}

func TestCountsAndEstimatesWaitForTheUpgrade(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p")
		p.made = func(n *Node) {
			n.versions.Supported = clusterversion.Range{Least: clusterversion.V8, Greatest: clusterversion.V8}
		}
		initAll(t, p.start(), []*proc{p}, 1)
		reached(t, []*proc{p}, clusterversion.V8)
		ctx := testContext(t)
		putBytes(t, p, "a", 9)
		_, count := p.kv().Count(ctx, &pb.CountRequest{})
		_, estimate := p.kv().Estimate(ctx, &pb.EstimateRequest{})
		for _, err := range []error{count, estimate} {
			if status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "upgrade finalize") {
				t.Errorf("got %v", err)
			}
		}

		db := testutil.Result(openDB(ctx, t, []string{p.Addr()}))(t)
		defer db.Close()
		s := testutil.Result(db.Snapshot(ctx))(t)
		if got := testutil.Result(s.Count(ctx, db.All()))(t); got != (client.Count{Rows: 1, Bytes: 10}) {
			t.Errorf("a snapshot, which falls back to rows, has %v", got)
		}
	})
}
