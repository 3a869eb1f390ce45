package leadrank

import "testing"

func TestTheOrderOfLeaders(t *testing.T) {
	last := Of(0, 9, true)
	for _, n := range []Node{
		{Slow: true}, {Drained: true}, {Drained: true, Slow: true}, {LowDisk: true}, {LowDisk: true, Drained: true},
		{FullDisk: true, FailsCheck: true}, {FailsCheck: true},
	} {
		rank := Of(n.Flaws(), 0, true)
		if !last.Better(rank) || rank.Better(last) {
			t.Errorf("%+v does not come after %+v", n, last)
		}
		last = rank
	}
	if full := Of(FullDisk, 0, false); full != (Rank{}) {
		t.Errorf("space counts although no leader could write: %+v", full)
	}
}

func TestTheBitsOnTheWireStay(t *testing.T) {
	if got := [...]Flaws{Slow, Drained, LowDisk, FullDisk, Unhealthy}; got != [...]Flaws{1, 2, 4, 8, 16} {
		t.Errorf("the bits are %d", got)
	}
}

func TestThePlannerUndoesNoTransferOfAStore(t *testing.T) {
	for from := range 2 * Unhealthy {
		for to := range 2 * Unhealthy {
			for _, writable := range []bool{false, true} {
				moves := Of(to, 0, writable).Better(Of(from, 0, writable))
				// At worst, the planner prefers the old leader, and remembers that the new one was slow.
				movesBack := Of(from, 0, writable).Better(Of(to|Slow, 1, writable))
				if moves && movesBack {
					t.Errorf("a leader goes back and forth between the flaws %05b and %05b", from, to)
				}
			}
		}
	}
}
