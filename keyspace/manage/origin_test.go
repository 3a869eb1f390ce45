package manage

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/rows"
)

var someDay = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// Each activation is in a new cluster here, so only the clock keeps them apart.
func TestAnOriginIsAboveAllEarlierOnesWhicheverBackupItStartsFrom(t *testing.T) {
	for name, first := range map[string]int64{
		"a new keyspace":                     1,
		"a keyspace ahead of the clock":      revisionAt(someDay.Add(time.Hour)),
		"a keyspace of an older release":     someDay.UnixMicro(),
		"such a keyspace ahead of the clock": someDay.Add(time.Hour).UnixMicro(),
	} {
		const writes = 1_000_000 // between two activations
		backups, seen := []rows.Head{{Origin: first, Revision: first, Birth: wire.TimestampAt(someDay)}}, first+writes
		for i := 1; i < 20; i++ {
			now := someDay.Add(time.Duration(i) * time.Minute)
			from := backups[len(backups)-1]
			if i%3 == 0 {
				from = backups[i/3-1]
			}
			origin := nextOrigin(&from, 0, now)
			if origin <= seen || origin >= revisionLimit && first < revisionLimit {
				t.Fatalf("%s: activation %d begins at %d, and clients have seen %d", name, i, origin, seen)
			}
			seen = origin + writes
			backups = append(backups, rows.Head{Origin: origin, Revision: origin + writes/2, Birth: wire.TimestampAt(now)})
		}
	}
}

func TestOriginsRiseAndStayBelowTheLimitWhateverTheClockSays(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	backups, known := []rows.Head{{Origin: 1, Revision: 7}}, int64(7)
	for range 2000 {
		now := time.Date(1960+random.IntN(200), 1, 1, 0, 0, random.IntN(365*24*3600), 0, time.UTC)
		origin := nextOrigin(&backups[random.IntN(len(backups))], known, now)
		if origin < known+revisionMargin || origin >= revisionLimit {
			t.Fatalf("at %s, the origin after revision %d is %d", now, known, origin)
		}
		known = origin + random.Int64N(1e9)
		backups = append(backups, rows.Head{Origin: origin, Revision: known, Birth: wire.TimestampAt(now)})
	}
}

func TestAnOriginLeavesRoomForLostWritesIfTheClockIsBehind(t *testing.T) {
	h := &rows.Head{Revision: revisionAt(someDay.Add(time.Hour))}
	if got, later := nextOrigin(h, 0, someDay), nextOrigin(h, 0, someDay.Add(time.Second)); got < h.Revision+revisionGap || later == got {
		t.Errorf("revision %d is raised to %d, and a second later to %d", h.Revision, got, later)
	}
}

func TestAnOldBackupDoesNotTakeAKeyspaceBackBelowTheLimit(t *testing.T) {
	known := someDay.UnixMicro()
	if got := nextOrigin(&rows.Head{Origin: 1, Revision: 7}, known, someDay.Add(time.Minute)); got <= known {
		t.Errorf("the origin after revision %d is %d", known, got)
	}
}
