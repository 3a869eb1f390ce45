package restore

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/internal/wire"
)

func TestOnlySeveralPiecesAreScatteredAndOnlyOnceTheIndexHasThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := []wire.Span{wire.UserSpan(nil, []byte("m")), wire.UserSpan([]byte("m"), nil)}
		for pieces, want := range []int{0, 0, 1} {
			lookups, scatters := 0, 0 // lookups of the second piece, which reaches the index late
			s := &Service{retries: prometheus.NewCounter(prometheus.CounterOpts{})}
			s.cfg.Locate = func(_ context.Context, key []byte) (*base.Descriptor, error) {
				if spans[0].Contains(key) {
					return &base.Descriptor{}, nil
				}
				if lookups++; lookups < 3 {
					return nil, errors.New("the index has no such shard")
				}
				return &base.Descriptor{}, nil
			}
			s.cfg.Scatter = func(context.Context, wire.Span) error {
				if scatters++; lookups < 3 {
					t.Error("the scatter has not waited for the index")
				}
				return nil
			}
			j := &job{Service: s, plan: &plan{}, meter: longjob.NewProgress(&pb.RestoreResponse{}), log: slog.New(slog.DiscardHandler)}
			j.pieces = spans[:pieces]
			j.rules = func([]byte) ([]byte, uint64) { return nil, 0 } // they allow no split
			if testutil.Must(t, j.presplit(t.Context())); scatters != want {
				t.Errorf("%d pieces were scattered %d times, want %d", pieces, scatters, want)
			}
		}
	})
}
