package main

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
		answers := map[string][]error{"late": {refused, refused, nil}, "there": {nil}, "unknown": {errors.New("no such host")}}
		var asked []string
		awaitListening(t.Context(), []string{"late", "there", "unknown"}, func(_ context.Context, addr string) error {
			asked = append(asked, addr)
			err := answers[addr][0]
			answers[addr] = answers[addr][1:]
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
