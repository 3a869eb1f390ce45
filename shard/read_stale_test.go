package shard

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

func TestALeaderServesStaleReadsBeyondItsLease(t *testing.T) {
	for _, atOnce := range []bool{false, true} {
		c, lead := liveShard(t, nil)
		_, r := lead.on()
		r.followerReads.fresh.Store(nil)
		a := newResponses(t)
		served := func(maxAge time.Duration) bool { return a.code(c.anyRead(lead, 7, 1, maxAge, a)) == wire.OK }
		ok := !atOnce && served(time.Hour)
		if atOnce {
			get := op(wire.OpGet, 7, "a", "")
			get.Version, get.Flags, get.MaxAge = 1, wire.FlagStale, 3_600_000
			_, ok = lead.store.ReadNow(&get, nil, lead.Boot())
		}
		if !ok {
			t.Fatal("not served by the lease")
		}
		c.stop(c.nodes[2])
		c.stop(c.nodes[3])
		c.until("it has stepped down", func() bool { return !r.lead.Load().leads })
		if long, short := served(time.Hour), served(100*time.Millisecond); !long || short {
			t.Errorf("at once %t: served with a bound of an hour %t, of 100 ms %t", atOnce, long, short)
		}
	}
}
