package views

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestAViewOutlastsAFreezeButNotRepeatedOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = "000000000000000a"
		clock := testcluster.New(1, engine.NewMemFS).Add("node").Clock
		e := openEngine(t, engine.NewMemFS())
		s := New(Config{
			Engine: e, Store: storeWithLimit(e, 0), Clock: clock,
			Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		})
		go s.table.run(t.Context()) // the bubble waits for it
		p := newPlan(&pb.ViewPlan{ViewId: id, TtlMs: 3000})
		s.table.cachePlan(p) // in place of a copy
		s.table.addPlan(p)
		freeze := func() {
			synctest.Wait()
			clock.Suspend(time.Minute)
			synctest.Sleep(endOverdueEvery)
		}
		freeze()
		if s.table.hasEnded(id) {
			t.Fatal("a freeze has ended the view")
		}
		freeze()
		freeze()
		if !s.table.hasEnded(id) {
			t.Error("repeated freezes keep a view that nobody renews")
		}
	})
}
