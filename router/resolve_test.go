package router

import (
	"errors"
	"testing"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestQuarantinedSlotsAreReusedOldestFirstAndOnlyAtTheLimit(t *testing.T) {
	var p slotPool
	first := p.take()
	p.quarantine(first)
	for range maxQuarantined {
		s := p.take()
		if s.Slot == first.Slot {
			t.Fatal("a quarantined slot is reused")
		}
		p.quarantine(s)
	}
	if s := p.take(); s.Slot != first.Slot || s.Sequence <= first.Sequence || len(p.quarantined) != maxQuarantined {
		t.Errorf("%+v follows %+v, with %d quarantined slots", s, first, len(p.quarantined))
	}
}

func TestResolveNeverGuesses(t *testing.T) {
	session := wire.Session{Slot: 8, Sequence: 3, Born: 5}
	for name, c := range map[string]struct {
		response wire.Response
		lost     bool
	}{
		"the record has expired": {wire.Response{Code: wire.Expired, Arg: 77}, true},
		"the slot was reused":    {wire.Response{Code: wire.Ambiguous, Flags: wire.FlagRecorded}, true},
		"denied":                 {wire.Response{Code: wire.Invalid, Flags: wire.FlagDenied}, false},
	} {
		r, s := intercepted(newWorld(10, 5), func(int, *wire.Op) *wire.Response { return &c.response })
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
