package rows

import (
	"testing"
	"time"

	"github.com/shardd/shardd/internal/wire"
)

func TestAnActivationIsAboveAllEarlierOnesWhicheverBackupItStartsFrom(t *testing.T) {
	start := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for name, first := range map[string]int64{"a new keyspace": 1, "a keyspace ahead of the clock": start.Add(time.Hour).UnixMicro()} {
		const writes = 1_000_000 // between two activations
		backups, seen := []Head{{Origin: first, Revision: first, Birth: wire.StampAt(start)}}, first+writes
		for i := 1; i < 20; i++ {
			now := start.Add(time.Duration(i) * time.Minute)
			from := backups[len(backups)-1]
			if i%3 == 0 {
				from = backups[i/3-1]
			}
			origin := from.NextOrigin(now)
			if origin <= seen {
				t.Fatalf("%s: activation %d begins at %d, but clients have seen %d", name, i, origin, seen)
			}
			seen = origin + writes
			backups = append(backups, Head{Origin: origin, Revision: origin + writes/2, Birth: wire.StampAt(now)})
		}
	}
}

func TestAnActivationRaisesTheRevisionIfTheClockIsBehind(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	h := Head{Revision: now.Add(time.Hour).UnixMicro()}
	if got, later := h.NextOrigin(now), h.NextOrigin(now.Add(time.Second)); got < h.Revision+revisionGap || later == got {
		t.Errorf("revision %d is raised to %d, and a second later to %d", h.Revision, got, later)
	}
}
