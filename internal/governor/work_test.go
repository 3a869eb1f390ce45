package governor

import (
	"slices"
	"testing"
	"time"
)

// overload delays all requests for a time, while a kind of work runs. It returns that work's last share.
func (h *host) overload(k Kind, d time.Duration) (share float64) {
	for end := h.now + d; h.now < end; {
		h.NoteRequest()
		h.now += 100 * ms
		h.NoteWait(CPU, time.Second, 0)
		share = h.Share(k)
	}
	return share
}

func TestWorkSpeedsUpAsItsWaitingCostsSpace(t *testing.T) {
	h := newHost(0, nil)
	for used, want := range map[uint64]float64{0: 1. / 16, 25: 1. / 4, 50: 1, 200: 1} {
		h.SetCost(Backup, float64(used)/100)
		if got := h.overload(Backup, time.Minute); got != want || h.Share(Reclaim) != kinds[Reclaim].minimum {
			t.Errorf("at %d %% of its allowance, a backup gets %g, and reclaiming %g", used, got, h.Share(Reclaim))
		}
	}
}

func TestARepairSpeedsUpAsItLosesTime(t *testing.T) {
	h, floor := newHost(0, nil), kinds[Repair].minimum
	if early, late := h.overload(Repair, time.Second), h.overload(Repair, repairAllowance); early > 1.1*floor || late < 0.5 {
		t.Errorf("a repair gets %.2f at first, and %.2f later", early, late)
	}
	h.SetBehind(true)
	if share := h.Share(Repair); share != floor {
		t.Errorf("a late repair gets %.2f although compactions are behind", share)
	}
	h.SetBehind(false)
	h.overload(Move, 2*period)
	if share := h.Share(Repair); share != floor {
		t.Errorf("the next repair begins with %.2f", share)
	}
}

func TestAJobThatStaysAtItsFloorIsNamed(t *testing.T) {
	h := newHost(0, nil)
	want := func(when string, jobs ...string) {
		t.Helper()
		if got := h.Stuck(); !slices.Equal(got, jobs) {
			t.Errorf("%s: %q", when, got)
		}
	}
	h.overload(Backup, period/2)
	want("at first")
	h.overload(Backup, period)
	want("after a period", "backup has lost 1m24s to cpu, and runs at 6 % of its speed")
	h.overload(LowScan, 2*period)
	want("after its end")
	h.SetCost(Backup, 0.5)
	h.overload(Backup, 2*period)
	want("once it hurries")
}
