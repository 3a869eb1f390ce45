package backup

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

const (
	// A review is due after FirstReview without a round, and then ever less often. An idle source makes a round each minute.
	FirstReview, lastReview = 75 * time.Second, 20 * time.Minute
	queryInterval           = 10 * time.Second
	// maxLooks is how many indexes are read one by one, before a review is the quicker way to the newest.
	maxLooks = 8
)

// Tail finds the rounds of a timeline as they appear, for a standby or a feed. It reads the next index by its name, which needs no
// listing. That cannot show a lost round or the end of the timeline, so Tail also says when its owner must review the timeline in a
// more costly way. Its times are on the boot clock.
type Tail struct {
	Timeline Timeline
	// Seen and Point are the last round and the last restore point that the archive is known to have.
	Seen, Point uint64

	queryAt, reviewAt time.Duration
	reviewPause       time.Duration
	queried           uint64 // the last round for which a query was found
}

// NewTail returns a Tail that looks for the rounds after one.
func NewTail(t Timeline, round uint64) *Tail {
	return &Tail{Timeline: t, Seen: round, reviewPause: FirstReview}
}

// See takes a round that the archive has.
func (t *Tail) See(r *Round, now time.Duration) {
	t.Point = max(t.Point, r.Point().Round)
	if r.Number <= t.Seen {
		return
	}
	t.Seen = r.Number
	if t.reviewAt != 0 { // the first review is never put off
		t.reviewAt, t.reviewPause = now+FirstReview, FirstReview
	}
}

// Look reads the next indexes. A review is due at first, after a query, and if no round comes or many do.
func (t *Tail) Look(ctx context.Context, s Storage, now time.Duration) (reviewIsDue bool, _ error) {
	looks := 0
	for ; looks < maxLooks; looks++ {
		r, err := peekRound(ctx, s, t.Timeline, t.Seen+1)
		if err != nil {
			return false, err
		} else if r == nil {
			break
		}
		t.See(r, now)
	}
	if now >= t.queryAt && t.queried != t.Seen {
		queried, err := IsQueried(ctx, s, t.Timeline, t.Seen)
		if err != nil {
			return false, err
		}
		t.queryAt = now + queryInterval
		if queried {
			t.queried, t.reviewAt, t.reviewPause = t.Seen, now, queryInterval
		}
	}
	return now >= t.reviewAt || looks == maxLooks, nil
}

// Reviewed sets the time of the next review.
func (t *Tail) Reviewed(now time.Duration) {
	t.reviewAt = now + t.reviewPause
	t.reviewPause = ctxutil.Backoff{Most: lastReview}.After(t.reviewPause)
}
