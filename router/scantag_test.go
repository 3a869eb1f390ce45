package router

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

type tagPipe struct {
	*pipe
	takes bool
}

func (p tagPipe) TakesScanTags() bool { return p.takes }

func TestOnlyNodesThatKnowTheTagsOfScansGetThem(t *testing.T) {
	for _, takes := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			opened := make(chan *pipe)
			m := NewMux(func(ctx context.Context, _ base.StoreID) (FrameStream, error) {
				p := newPipe(ctx)
				opened <- p
				return tagPipe{p, takes}, nil
			}, MuxConfig{})
			defer m.Close()
			sent := []wire.Op{
				{Code: wire.OpScan, Key: key(0), Value: key(1), Owner: 7},
				{Code: wire.OpScan, Key: key(1), Value: key(2), Low: true, Flags: wire.FlagStale, MaxAge: 1},
				{Code: wire.OpScan, Key: key(2), Value: key(3)},
				{Code: wire.OpGet, Key: key(3)},
			}
			for i := range sent {
				m.Send(t.Context(), 1, &sent[i], func(wire.Answer, error) {})
			}
			ops := opsOf(t, <-(<-opened).sent)
			for i, want := range sent {
				got := ops[i]
				if takes {
					got.TakeScanTag()
				} else {
					want.Owner, want.Low = 0, false
				}
				if !bytes.Equal(got.Append(nil), want.Append(nil)) || got.Owner != want.Owner || got.Low != want.Low {
					t.Errorf("takes %t: got %+v, want %+v", takes, got, want)
				}
			}
		})
	}
}
