package tracker

import (
	"context"
	"errors"
	"testing"

	"github.com/shardd/shardd/engine/internal/lifecycle"
)

func TestATrackerWaitsForWritersThatHaveMissedIt(t *testing.T) {
	set := &Set{Budget: 1 << 20, State: lifecycle.New(nil), RecoveryID: func() uint64 { return 0 }}
	turn := set.enter()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range 3 {
		if _, err := set.Track(ctx, allData()); !errors.Is(err, context.Canceled) {
			t.Fatalf("beside a writer: %v", err)
		}
	}
	set.End(turn)
	if _, err := set.Track(t.Context(), allData()); err != nil {
		t.Fatal(err)
	}
}
