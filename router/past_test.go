package router

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/testutil"
	"github.com/shardd/shardd/internal/wire"
)

// busyShards is a Sender whose shards all have the same timestamp, and a later write in flight.
type busyShards struct {
	latency time.Duration
	probes  atomic.Int64
}

func (s *busyShards) Send(_ context.Context, to base.StoreID, op *wire.Op, done func(wire.Answer, error)) {
	a := wire.Answer{Code: wire.OK, Version: op.Version}
	if op.Past == wire.PastProbe {
		s.probes.Add(1)
		a.Arg, a.Payload = uint64(to), wire.Probe{Settled: 7, High: 7, Next: 8}.Encode()
	}
	time.AfterFunc(s.latency, func() { done(a, nil) })
}

func allKeys() wire.Spans { return wire.Spans{{Start: base.UserStart(), End: base.UserEnd()}} }

func TestAPastIsSerializableOnlyIfItsProbesHaveKeptIntentsOut(t *testing.T) {
	for _, c := range []struct {
		splits  []int
		latency time.Duration
		want    bool
	}{
		{[]int{1}, wire.ProbeBarsIntents / 2, true},
		{[]int{1}, wire.ProbeBarsIntents, false},
		{nil, wire.ProbeBarsIntents, true}, // a single shard is exact
	} {
		synctest.Test(t, func(t *testing.T) {
			r := New(Config{Directory: newWorld(0, c.splits...), Sender: &busyShards{latency: c.latency}})
			p := testutil.Result(r.OpenPast(t.Context(), allKeys(), false))(t)
			defer p.Close()
			if p.Serializable != c.want {
				t.Errorf("%+v: Serializable is %t", c, p.Serializable)
			}
		})
	}
}

func TestRespondingProbesOnlyAsManyShardsAsAnExactPast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var splits []int
		for i := range maxExactShards + 10 {
			splits = append(splits, i)
		}
		shards := &busyShards{}
		spans, err := New(Config{Directory: newWorld(0, splits...), Sender: shards}).Responding(t.Context(), allKeys())
		if err != nil || !spans.Covers(allKeys()[0]) || shards.probes.Load() != maxExactShards {
			t.Errorf("%d probes have found %q: %v", shards.probes.Load(), spans, err)
		}
	})
}
