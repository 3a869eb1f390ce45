package cluster

import (
	"context"
	"errors"
	"net"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestInitWaitsForNodesThatDoNotListenYet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
		responses := map[string][]error{"late": {refused, refused, nil}, "there": {nil}, "unknown": {errors.New("no such host")}}
		var asked []string
		awaitListening(t.Context(), []string{"late", "there", "unknown"}, func(_ context.Context, addr string) error {
			asked = append(asked, addr)
			err := responses[addr][0]
			responses[addr] = responses[addr][1:]
			return err
		})
		if want := []string{"late", "late", "late", "there", "unknown"}; !slices.Equal(asked, want) {
			t.Errorf("asked %v, want %v", asked, want)
		}
	})
}

// The call itself has to say that nobody listens, which it cannot do once the time is over.
func TestInitLeavesTimeForTheCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		awaitListening(ctx, []string{"gone"}, func(context.Context, string) error { return syscall.ECONNREFUSED })
		if err := ctx.Err(); err != nil {
			t.Errorf("nothing is left of the time-out: %v", err)
		}
	})
}

func TestEvenSplitsAreEven(t *testing.T) {
	for _, n := range []int{1, 2, 3, 16, 64, 65536} {
		keys, err := evenSplits(n)
		if err != nil || len(keys) != n-1 {
			t.Fatalf("%d shards: %d keys, %v", n, len(keys), err)
		}
		last := 0
		for i, k := range keys {
			at := int(k[0])<<8 | int(k[1])
			if d := at - last; d < 65536/n || d > 65536/n+1 {
				t.Fatalf("%d shards: shard %d has %d of 65536 prefixes", n, i, d)
			}
			last = at
		}
	}
}
