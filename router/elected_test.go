package router

import (
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/wire"
)

func TestALeaderThatIsNamedAfterAnElectionIsAskedWithoutAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		leads := func(store uint64) wire.Response { return wire.Response{Code: wire.NotLeader, Arg: store} }
		s, _, _, err := play(t, put, aLost, aLost, aLost, leads(3), leads(1), aOK)
		if err != nil {
			t.Fatal(err)
		}
		if s.gap(2) == 0 || s.gap(3) != 0 || s.to[4] != 3 {
			t.Errorf("paused for %s without a leader and for %s with one, then asked %s", s.gap(2), s.gap(3), s.to[4])
		}
		if s.gap(4) == 0 {
			t.Error("replicas that name each other are asked without a pause")
		}
	})
}
