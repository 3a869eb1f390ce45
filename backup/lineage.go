package backup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// A timeline records where it comes from, and that it has ended. These records are files beside its indexes.

// Lineage is the origin of a timeline.
type Lineage struct {
	// Init is the time of the cluster's init. A cluster that was built again has the same id, but another Init.
	Init time.Time `json:"init"`
	// Recovery is the id of the last recovery of lost quorums.
	Recovery []byte `json:"recovery,omitempty"`
	// Succeeds has the timelines that the cluster wrote before.
	Succeeds []Predecessor `json:"succeeds,omitempty"`
}

// Predecessor is an earlier timeline. If it has more rounds than Round, another cluster writes it, and it is not succeeded.
type Predecessor struct {
	Timeline Timeline `json:"timeline"`
	Round    uint64   `json:"round"`
	Reason   string   `json:"reason"`
	// Forked says that it may have writes which its successor has never had.
	Forked bool `json:"forked,omitempty"`
}

// noLineage begins what older releases store in place of a lineage.
const noLineage = "This folder has an archive of changes."

// BeginTimeline marks the location as that of a timeline. It may be repeated.
func BeginTimeline(ctx context.Context, s Storage, t Timeline, l Lineage) error {
	text, err := json.Marshal(l)
	if err != nil {
		return err
	}
	return putOnce(ctx, s, t.dir(begunName), withChecksum(text))
}

func withChecksum(line []byte) []byte { return fmt.Appendf(nil, "%s\n%x\n", line, sha256.Sum256(line)) }

func (t Timeline) markerName(round uint64, kind string) string {
	return fmt.Sprintf("%s/%d.%s", t.groupDir(dataDir, round), round, kind)
}

// Query asks whether a round is the last of its timeline. A cluster that still writes the timeline responds with another round,
// and a standby looks for an end or a successor.
func Query(ctx context.Context, s Storage, t Timeline, round uint64) error {
	return putOnce(ctx, s, t.markerName(round, "query"), []byte("\n"))
}

// IsQueried reports whether Query was called for a round. It needs no listing.
func IsQueried(ctx context.Context, s Storage, t Timeline, round uint64) (bool, error) {
	return has(ctx, unconfirmed(s), t.markerName(round, "query"))
}

// EndTimeline records that a cluster has left a timeline. Any later round voids the record, so a copy cannot end the timeline of
// its original. A forked timeline is only queried.
func EndTimeline(ctx context.Context, s Storage, p Predecessor) error {
	last, err := CountRounds(ctx, s, p.Timeline)
	if err != nil || last == 0 || last > p.Round {
		return err
	}
	if !p.Forked {
		if err := putOnce(ctx, s, p.Timeline.markerName(last, "end"), []byte(p.Reason+"\n")); err != nil {
			return err
		}
	}
	return Query(ctx, s, p.Timeline, last)
}

// EndOf returns why a timeline has ended with its last round, or "".
func EndOf(ctx context.Context, s Storage, t Timeline, last uint64) (string, error) {
	text, _, err := readObject(ctx, unconfirmed(s), t.markerName(last, "end"))
	if isLost(err) {
		return "", nil
	}
	return fmt.Sprintf("%.300s", bytes.ToValidUTF8(bytes.TrimSpace(text), nil)), err
}

// History is what a location says about a timeline.
type History struct {
	Timeline Timeline
	// Lineage is zero if it cannot be read, or if an older release has begun the timeline. Legacy tells the two apart.
	Lineage
	Legacy bool
	Ended  string // why

	Last   uint64 // the number of the last round
	Newest *Round // the last round that can be read; may be nil
	Err    error  // why Newest is not the round Last
	Bases  []Base // the oldest first; some may have been deleted
}

// Histories returns all timelines of a location.
func Histories(ctx context.Context, s Storage) (all []*History, _ error) {
	timelines, err := Timelines(ctx, s)
	if err != nil {
		return nil, err
	}
	for _, t := range timelines {
		h := &History{Timeline: t}
		if err := h.read(ctx, s); err != nil {
			return nil, err
		}
		all = append(all, h)
	}
	return all, nil
}

func (h *History) read(ctx context.Context, s Storage) (err error) {
	t := h.Timeline
	if h.Bases, err = Bases(ctx, s, t); err != nil {
		return err
	}
	if h.Last, err = CountRounds(ctx, s, t); err != nil {
		return err
	}
	h.Newest, h.Err, err = readableUpTo(ctx, s, t, 1, h.Last)
	switch {
	case errors.Is(err, ErrLocation): // such as the format of a newer release
		h.Err = err
		return nil
	case err != nil:
		return err
	case h.Last == 0:
		h.Err = notFoundError(fmt.Sprintf("%s has no round of timeline %s", s.URL(), t))
	}
	h.Bases = withBaseOf(h.Newest, h.Bases)
	text, _, err := readObject(ctx, s, t.dir(begunName))
	if err != nil && !isLost(err) {
		return err
	}
	h.Legacy = bytes.HasPrefix(text, []byte(noLineage))
	if line, _, _ := bytes.Cut(text, []byte("\n")); bytes.Equal(text, withChecksum(line)) {
		_ = json.Unmarshal(line, &h.Lineage) // without a lineage, the timeline succeeds nothing
	}
	h.Ended, err = EndOf(ctx, s, t, h.Last)
	return err
}

// withBaseOf adds the base of a round, which may be nil. The pointer to a base is written after its round, and may get lost.
func withBaseOf(r *Round, bases []Base) []Base {
	if r == nil || r.Base.ID == "" || slices.ContainsFunc(bases, func(b Base) bool { return b.name() == r.Base.name() }) {
		return bases
	}
	return slices.SortedStableFunc(slices.Values(append(slices.Clone(bases), r.Base)), func(a, b Base) int {
		return cmp.Compare(a.Named.Round, b.Named.Round)
	})
}

// HasBase reports whether the timeline has named a backup.
func (h *History) HasBase(id string) bool {
	return slices.ContainsFunc(h.Bases, func(b Base) bool { return b.ID == id })
}

// Follows reports whether the cluster that wrote old has gone on to h, and how (H11).
func (h *History) Follows(old *History) (_ Predecessor, ok bool) {
	for _, p := range h.Succeeds {
		if p.Timeline == old.Timeline {
			return p, old.Last <= p.Round
		}
	}
	if h == old || h.Newest == nil || old.Newest == nil || h.Newest.Cluster != old.Newest.Cluster {
		return Predecessor{}, false
	}
	// Older releases record only some of their changes of timeline, and no cause.
	r, o := h.Newest, old.Newest
	sameInit := h.Legacy || old.Legacy && !h.Init.IsZero() && !o.Begun.Before(h.Init)
	return Predecessor{Timeline: old.Timeline, Round: old.Last, Reason: "an older release has not recorded why", Forked: true},
		sameInit && (r.Previous == old.Timeline || o.Previous != h.Timeline && r.Begun.After(o.Point().Time))
}

// replaces reports whether h may be restored in the place of old. A clear timeline never replaces an encrypted one.
func (h *History) replaces(old *History) bool {
	_, follows := h.Follows(old)
	return follows && h.Newest != nil && old.Newest != nil && h.Newest.Covers(old.Newest.Span) && (h.Newest.KeyID != "" || old.Newest.KeyID == "")
}

// String describes the timeline for an operator who has to choose.
func (h *History) String() string {
	if h.Newest == nil {
		return fmt.Sprintf("%s (%v)", h.Timeline, h.Err)
	}
	origin := fmt.Sprintf("cluster %.8s", h.Newest.Cluster)
	if !h.Init.IsZero() {
		origin += ", initialized at " + h.Init.Format(TimeLayout)
	}
	return fmt.Sprintf("%s (%s, from %s to %s)", h.Timeline, origin, h.Newest.Begun.Format(TimeLayout), h.Newest.Point().Time.Format(TimeLayout))
}
