package damage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// ScrubDelay is the time from a start to the first scrub. Files are often damaged while the machine is down.
	ScrubDelay = time.Minute
	// minScrubRate is in bytes per second. A store is read faster if the interval requires it.
	minScrubRate = 4 << 20
	// scrubStep is how many bytes are read between two pauses.
	scrubStep = 1 << 20
)

// Scrubber reads every table and blob file once per interval and verifies all checksums. It finds damage in rows that no client
// reads while the other replicas are still intact (S8).
type Scrubber struct {
	*Registry
	Interval      time.Duration
	Scrubs, Bytes prometheus.Counter
}

// Run scrubs until ctx ends.
func (s *Scrubber) Run(ctx context.Context) {
	for wait := min(ScrubDelay, s.Interval); ctxutil.Sleep(ctx, wait); {
		began := s.State.Now()
		if err := s.Scrub(ctx); err != nil && ctx.Err() == nil {
			s.Events.Log(slog.LevelWarn, "the scrub could not read all files", slog.String("error", storeerr.OneLine(err.Error())))
		}
		wait = s.Interval - (s.State.Now() - began)
	}
}

// Scrub checks the files that exist when it begins, and registers the damaged files. It returns the first other error.
func (s *Scrubber) Scrub(ctx context.Context) (failure error) {
	inv, err := lsm.Take(s.db)
	if err != nil {
		return err
	}
	sizes := inv.Files()
	var total uint64
	for _, size := range sizes {
		total += size
	}
	limit := rate.NewLimiter(rate.Limit(max(float64(total)/s.Interval.Seconds(), minScrubRate)), scrubStep)
	// Begin at a random file, so that a node that restarts often does not check the same files each time.
	names := slices.Sorted(maps.Keys(sizes))
	// A busy store replaces most files before their turn comes. Listing all files once for each of them would take hours of CPU time.
	inUse := sizes
	first := rand.IntN(max(len(names), 1))
	for _, name := range slices.Concat(names[first:], names[:first]) {
		if _, ok := inUse[name]; !ok {
			continue
		}
		fresh, err := s.check(ctx, name, limit)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if fresh != nil {
			inUse = fresh.Files()
		}
		failure = cmp.Or(failure, err)
		s.Bytes.Add(float64(sizes[name]))
	}
	s.Scrubs.Inc()
	return failure
}

// Check verifies one file, and registers it if it is damaged and in use. limit may be nil.
func (s *Scrubber) Check(ctx context.Context, name string, limit *rate.Limiter) error {
	_, err := s.check(ctx, name, limit)
	return err
}

// check is Check. If the file is missing or damaged, it also returns the files that are in use.
func (s *Scrubber) check(ctx context.Context, name string, limit *rate.Limiter) (*lsm.Inventory, error) {
	why := sst.CheckFile(ctx, s.Dir.FS, s.Dir.File(name), limit)
	if !errors.Is(why, storeerr.ErrCorrupt) && !errors.Is(why, os.ErrNotExist) {
		return nil, why
	}
	inv, err := lsm.Take(s.db)
	if err == nil && len(inv.RangesOf(name)) > 0 { // otherwise a compaction has deleted the file meanwhile
		s.FoundFile(s.Dir.File(name), fmt.Errorf("found by the scrub: %w", why))
	}
	return inv, err
}
