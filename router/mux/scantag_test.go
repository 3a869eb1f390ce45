package mux

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

func TestTheOwnersAndPrioritiesOfOperationsReachTheNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		opened := make(chan *pipe)
		m := New(func(ctx context.Context, _ base.StoreID) (FrameStream, error) {
			p := newPipe(ctx)
			opened <- p
			return p, nil
		}, Config{})
		defer m.Close()
		sent := []wire.Op{
			{Code: wire.OpScan, Key: key(0), Value: key(1), Owner: 7},
			{Code: wire.OpScan, Key: key(1), Value: key(2), Low: true, Flags: wire.FlagStale, MaxAge: 1},
			{Code: wire.OpScan, Key: key(2), Value: key(3)},
			{Code: wire.OpScan, Key: key(2), Value: key(3), Restoring: true},
			{Code: wire.OpGet, Key: key(3)},
		}
		for i := range sent {
			m.Send(t.Context(), 1, &sent[i], func(wire.Response, error) {})
		}
		m.Send(t.Context(), 1, &wire.Op{Code: wire.OpPut, Key: key(0), Low: true}, func(wire.Response, error) {})
		ops := opsOf(t, <-(<-opened).sent)
		for i, want := range sent {
			got := ops[i]
			got.TakeScanTag()
			if !bytes.Equal(got.Append(nil), want.Append(nil)) || got.Owner != want.Owner || got.Low != want.Low ||
				got.Restoring != want.Restoring {
				t.Errorf("got %+v, want %+v", got, want)
			}
		}
		if put := ops[len(sent)]; put.Flags != wire.FlagLowPriority {
			t.Errorf("the put has the flags %#x", put.Flags)
		}
	})
}
