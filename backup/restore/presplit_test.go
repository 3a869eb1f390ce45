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
		all := wire.UserSpan(nil, nil) // its bounds need no split
		for pieces, want := range []int{0, 0, 1} {
			lookups, scatters := 0, 0
			s := &Service{retries: prometheus.NewCounter(prometheus.CounterOpts{})}
			s.cfg.Locate = func(context.Context, []byte) (*base.Descriptor, error) {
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
			j := &job{Service: s, plan: &plan{target: all}, meter: longjob.NewProgress(&pb.RestoreResponse{}), log: slog.New(slog.DiscardHandler)}
			for range pieces {
				j.pieces = append(j.pieces, all)
			}
			if testutil.Must(t, j.presplit(t.Context())); scatters != want {
				t.Errorf("%d pieces were scattered %d times, want %d", pieces, scatters, want)
			}
		}
	})
}
