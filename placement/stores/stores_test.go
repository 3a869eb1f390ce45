package stores

import (
	"errors"
	"testing"
	"time"

	"github.com/shardd/shardd/placement"
)

type manualClock struct{ now time.Duration }

func (c *manualClock) Boot() time.Duration { return c.now }
func (c *manualClock) Wall() time.Time     { return time.Unix(0, 0) }

func TestAStoreIsAliveForAWhileAfterItsReport(t *testing.T) {
	clk := &manualClock{now: time.Hour}
	v := NewReports(clk)
	if err := v.Add(&Report{Node: placement.Node{ID: 1}, FreeBytes: 7, Level: "low", Unhealthy: "engine: slow"}); err != nil {
		t.Fatal(err)
	}
	clk.now += placement.AliveFor
	if st := v.Stores()[1]; !st.Alive || st.FreeBytes != 7 || st.Level != "low" || st.Unhealthy != "engine: slow" {
		t.Errorf("the store is %+v", st)
	}
	clk.now++
	if v.Stores()[1].Alive {
		t.Error("a silent store is still alive")
	}
	v.Reset()
	if len(v.Stores()) != 0 {
		t.Error("stores after reset")
	}
}

func TestALateReportIsRefused(t *testing.T) {
	v := NewReports(&manualClock{now: time.Hour})
	for _, c := range []struct {
		incarnation, number uint64
		err                 error
		stored              uint64
	}{{2, 9, nil, 9}, {2, 8, placement.ErrStale, 9}, {1, 10, placement.ErrStale, 9}, {3, 1, nil, 1}} {
		err := v.Add(&Report{Node: placement.Node{ID: 1, Incarnation: c.incarnation}, Number: c.number, DiskBytes: c.number})
		if got := v.Stores()[1].DiskBytes; !errors.Is(err, c.err) || got != c.stored {
			t.Errorf("%+v: %v, and report %d is stored", c, err, got)
		}
	}
}
