package sequencer

import (
	"context"
	"time"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/keyspace/rows"
)

// A keyspace compacts its own history for two reasons: revisions reach the history age, or the size nears the quota.

const (
	// maxAgeCheck bounds the time between two searches for revisions that are older than the history age.
	maxAgeCheck = 5 * time.Minute
	// quotaMargin is the fraction of the quota, as its inverse, in which a keyspace shortens its history.
	quotaMargin = 10
	// shortenPause is the least time between two compactions for the quota while the keyspace stays full. Watchers read the
	// latest revisions in that time.
	shortenPause = 250 * time.Millisecond
)

// history is what a sequencer knows about the history of its keyspace. Times are on the boot clock.
type history struct {
	timeline     clock.Timeline // of the changes
	inherited    int64          // the revision at which the term began
	nextAgeCheck time.Duration

	smallest  int64 // the smallest size of the keyspace since the term began, or since the history was last shortened
	shortened time.Duration
}

// oldestKept returns the revision above which every revision has its changes.
func oldestKept(h *rows.Head) int64 { return max(h.Compacted, h.Origin) }

// resumeHistory continues the timeline of the changes at the beginning of a term (K5).
func (s *sequencer) resumeHistory() error {
	c := s.host.Clock
	s.history = history{timeline: clock.NewTimeline(c), inherited: s.head.Revision, smallest: s.head.Bytes}
	if s.head.Revision <= oldestKept(&s.head) {
		return nil
	}
	newest, err := s.timestampOf(s.host.Open, s.head.Revision)
	switch {
	case err == nil:
		s.history.timeline = clock.ResumeTimeline(c, newest)
	case !rows.IsDamage(err): // one damaged row must not stop all writes
		return err
	}
	return nil
}

// timestampOf returns the time of a revision above the oldest one that is kept.
func (s *sequencer) timestampOf(ctx context.Context, rev int64) (int64, error) {
	found, err := s.keys.Rows.Get(ctx, rows.AtLeader, s.keys.Rows.ChangeKey(rows.Position{Rev: rev}))
	if err != nil {
		return 0, err
	}
	c, err := rows.DecodeChange(found[0].Value)
	return c.Unix, err
}

// nextCompaction returns when the keyspace should next look at compacting its history.
func (s *sequencer) nextCompaction() time.Duration {
	if s.head.HistoryAge > 0 && s.head.Revision > oldestKept(&s.head) {
		return min(s.history.nextAgeCheck, s.nextShortening())
	}
	return s.nextShortening()
}

// compactByAge compacts to the last revision that is older than the history age.
func (g *group) compactByAge(ctx context.Context) error {
	s, age := g.s, g.head.HistoryAge
	if age == 0 || s.now() < s.history.nextAgeCheck {
		return nil
	}
	old, err := s.history.timeline.LastOlder(age, clock.Records{
		After: oldestKept(&g.head), Last: s.head.Revision, Inherited: s.history.inherited,
		Timestamp: func(rev int64) (int64, error) { return s.timestampOf(ctx, rev) },
	})
	if err != nil {
		return err
	}
	if old > oldestKept(&g.head) {
		g.head.Compacted = old
	}
	s.history.nextAgeCheck = s.now() + min(max(age/10, time.Second), maxAgeCheck)
	return nil
}

// nextShortening returns when the history has to be shortened for the quota.
//
// That is due in the last tenth of the quota, once the keyspace has used half of the room that the previous shortening left. The
// second condition matters if the live keys alone reach into that tenth. The history then keeps between one and two thirds of the
// room that they leave, instead of being compacted with every write.
func (s *sequencer) nextShortening() time.Duration {
	h, smallest := &s.head, s.history.smallest
	limit := min(max(h.Quota-h.Quota/quotaMargin, smallest+(h.Quota-smallest)/2), h.Quota)
	_, purging := h.Cursor()
	var due time.Duration
	switch {
	case h.Quota == 0 || h.Bytes < limit || purging || h.Revision <= oldestKept(h):
		return rows.Never
	case smallest >= h.Quota:
		due = s.history.shortened + shortenPause
	}
	if held := s.holds.oldest(s.now()); held.revision <= oldestKept(h) {
		return max(due, held.until)
	}
	return due
}

// compactForQuota compacts the older half of the revisions if that is due (K6). Kubernetes cannot do so at the quota, because it
// has to put a key before it compacts.
func (g *group) compactForQuota() {
	s := g.s
	s.history.smallest = min(s.history.smallest, s.head.Bytes)
	if s.now() < s.nextShortening() || g.head.Quota != s.head.Quota || g.head.Compacted != s.head.Compacted {
		return
	}
	oldest := oldestKept(&s.head)
	if to := min(oldest+(s.head.Revision-oldest+1)/2, s.holds.oldest(s.now()).revision); to > oldest {
		g.head.Compacted, g.shortens = to, true
	}
}

// committed notes a committed group.
func (h *history) committed(g *group) {
	if g.shortens {
		h.smallest, h.shortened = g.head.Bytes, g.s.now()
	}
}
