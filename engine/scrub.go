package engine

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/engine/internal/storefs"
)

// The scrub reads every table and blob file once in Options.ScrubInterval and compares all checksums. So damage in rows that
// nobody reads is found while the other replicas are still good (S8).
const (
	// scrubDelay is the time from a start to its first scrub. Files are often damaged while the machine is down.
	scrubDelay = time.Minute
	// minScrubRate is in bytes per second. A store that needs more for its interval is read faster.
	minScrubRate = 4 << 20
	// scrubStep is how many bytes are read between two pauses.
	scrubStep = 1 << 20
)

// scrubber is the part of an engine that looks for damage.
type scrubber struct {
	*core
	damage *damage
}

func (s *scrubber) run(ctx context.Context) {
	for wait := min(scrubDelay, s.opts.ScrubInterval); sleep(ctx, wait, nil); {
		began := s.state.Now()
		if err := s.scrub(ctx); err != nil && ctx.Err() == nil {
			s.events.Log(slog.LevelWarn, "the scrub could not read all files", slog.String("error", storeerr.OneLine(err.Error())))
		}
		wait = s.opts.ScrubInterval - (s.state.Now() - began)
	}
}

// scrub checks the files that exist when it begins, and reports the damaged ones. It returns the first other error.
func (s *scrubber) scrub(ctx context.Context) (failure error) {
	inv, err := takeInventory(s.db)
	if err != nil {
		return err
	}
	sizes := inv.files()
	var total uint64
	for _, size := range sizes {
		total += size
	}
	limit := rate.NewLimiter(rate.Limit(max(float64(total)/s.opts.ScrubInterval.Seconds(), minScrubRate)), scrubStep)
	// It begins at any file, so that a node which restarts often does not check the same ones each time.
	names := slices.Sorted(maps.Keys(sizes))
	first := rand.IntN(max(len(names), 1))
	for _, name := range slices.Concat(names[first:], names[:first]) {
		if err := s.check(ctx, name, limit); ctx.Err() != nil {
			return ctx.Err()
		} else if failure == nil {
			failure = err
		}
		s.metrics.scrubbedBytes.Add(float64(sizes[name]))
	}
	s.metrics.scrubs.Inc()
	return failure
}

// check reads one file. It does not go through the guard, to which a file that a compaction has deleted meanwhile would be damage.
func (s *scrubber) check(ctx context.Context, name string, limit *rate.Limiter) error {
	why := checkStored(ctx, storefs.Raw(s.opts.FS), s.path(name), limit)
	if !errors.Is(why, ErrCorrupt) && !errors.Is(why, os.ErrNotExist) {
		return why
	}
	ranges, err := tablesOf(s.db, name)
	if len(ranges) > 0 {
		s.damage.found(s.path(name), nil, "found by the scrub: "+why.Error())
	}
	return err
}
