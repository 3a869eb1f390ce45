package mux

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

type tracingPipe struct {
	*pipe
	takes bool
}

func (p tracingPipe) Announces(header string) bool {
	return p.takes && header == wire.TraceContextHeader
}

func TestTraceContextsGoOnlyWithTheirOperationsToNodesThatTakeThem(t *testing.T) {
	for takes, want := range map[bool][]wire.OpCode{
		true:  {wire.OpGet, wire.OpTraceContext, wire.OpPut},
		false: {wire.OpGet, wire.OpPut},
	} {
		synctest.Test(t, func(t *testing.T) {
			opened := make(chan *pipe)
			m := New(func(ctx context.Context, _ base.StoreID) (FrameStream, error) {
				p := newPipe(ctx)
				opened <- p
				return tracingPipe{p, takes}, nil
			}, Config{})
			defer m.Close()
			ops := []*wire.Op{
				{Code: wire.OpDelete, Key: key(0), Trace: &wire.TraceContext{}},
				{Code: wire.OpGet, Key: key(1)},
				{Code: wire.OpPut, Key: key(2), Trace: &wire.TraceContext{}},
			}
			for _, op := range ops {
				m.Send(t.Context(), 1, op, func(wire.Response, error) {})
			}
			if !m.Cancel(1, ops[0].Req) {
				t.Error("a queued operation was not taken back")
			}
			var got []wire.OpCode
			for _, op := range opsOf(t, <-(<-opened).sent) {
				got = append(got, op.Code)
			}
			if !slices.Equal(got, want) {
				t.Errorf("takes %t: sent %v, want %v", takes, got, want)
			}
		})
	}
}
