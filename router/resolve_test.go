package router

import (
	"errors"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestParkedSlotsAreReusedOldestFirstAndOnlyAtTheLimit(t *testing.T) {
	var p slotPool
	first := p.take()
	p.park(first)
	for range maxParked {
		s := p.take()
		if s.Slot == first.Slot {
			t.Fatal("a parked slot is reused")
		}
		p.park(s)
	}
	if s := p.take(); s.Slot != first.Slot || s.Sequence <= first.Sequence || len(p.parked) != maxParked {
		t.Errorf("%+v follows %+v, with %d parked slots", s, first, len(p.parked))
	}
}

func TestResolveNeverGuesses(t *testing.T) {
	session := wire.Session{Slot: 8, Sequence: 3, Born: 5}
	for name, c := range map[string]struct {
		answer wire.Answer
		lost   bool
	}{
		"the record has expired": {wire.Answer{Code: wire.Expired, Arg: 77}, true},
		"the slot was reused":    {wire.Answer{Code: wire.Ambiguous, Flags: wire.FlagRecorded}, true},
		"denied":                 {wire.Answer{Code: wire.Invalid, Flags: wire.FlagDenied}, false},
	} {
		r, s := intercepted(newWorld(10, 5), func(int, *wire.Op) *wire.Answer { return &c.answer })
		r.cfg.Cluster = func() base.ClusterID { return base.ClusterID{} }
		_, applied, err := r.Resolve(t.Context(), &Unresolved{session: session, anchor: key(1)})
		if applied || !errors.Is(err, ErrAmbiguous) || errors.Is(err, ErrOutcomeLost) != c.lost || errors.Is(err, ErrDenied) {
			t.Errorf("%s: %v", name, err)
		}
		if len(s.ops) != 1 || s.ops[0].Session != session {
			t.Errorf("%s: sent %+v", name, s.ops)
		}
	}
}
