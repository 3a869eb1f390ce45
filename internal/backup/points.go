package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
)

// This file finds, lists and verifies the restore points of an archive.

// TimeLayout is how messages write the time of a restore point. ParseAt reads it.
const TimeLayout = "2006-01-02T15:04:05.000Z"

// At selects a restore point. The zero value selects the latest.
type At struct {
	Timeline Timeline // 0: any
	Round    uint64   // 0: the latest, or the last one up to Time
	Time     time.Time
}

// ParseAt reads "latest", a time with its zone, TIMELINE or TIMELINE/ROUND.
func ParseAt(text string) (at At, _ error) {
	text = strings.TrimSpace(text)
	timeline, round, hasRound := strings.Cut(text, "/")
	if at.Timeline.UnmarshalText([]byte(timeline)) == nil {
		at.Round, _ = strconv.ParseUint(round, 10, 64) // 0 after an error
		if hasRound && at.Round == 0 {
			return at, fmt.Errorf("%.40q does not end with the number of a round, as in %s/12", text, timeline)
		}
		return at, nil
	}
	if strings.EqualFold(text, "latest") {
		return at, nil
	}
	m := regexp.MustCompile(`^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d(?:[.,]\d+)?)? ?(Z|UTC|[+-]\d\d(?::?\d\d)?|[A-Z]+)?)?$`).
		FindStringSubmatch(strings.ToUpper(text))
	const example = "2030-01-31T11:58:00Z"
	switch {
	case m == nil:
		return at, fmt.Errorf(`%.40q is not a time: give one like %s, or "latest"`, text, example)
	case m[2] == "":
		return at, fmt.Errorf("%q has no time of day: give one with its zone and no space, as in %sT11:58:00Z", text, m[1])
	case m[4] == "":
		return at, fmt.Errorf("%q is ambiguous, because it has no time zone: add Z for UTC, or an offset such as +01:00", text)
	case m[4] == "UTC" || m[4] == "Z":
		m[4] = "+0000"
	case m[4][0] >= 'A':
		return at, fmt.Errorf("the time zone %s is ambiguous: write Z for UTC, or an offset such as +01:00", m[4])
	}
	var err error
	at.Time, err = time.Parse("2006-01-02 15:04:05 -0700", m[1]+" "+m[2]+max(m[3], ":00")+" "+(strings.Replace(m[4], ":", "", 1) + "00")[:5])
	if e, ok := errors.AsType[*time.ParseError](err); ok {
		return at, fmt.Errorf("%q is not a valid time%s", text, e.Message)
	} else if at.Time.Year() < 1970 {
		return at, fmt.Errorf("%q is before 1970: check the year", text)
	}
	return at, err
}

// PointSource is what a restore to a point reads: a backup, and the rounds of a timeline after the base's start, up to Last.
type PointSource struct {
	Manifest *Manifest
	Base     Base
	Last     *Round
}

// At returns the text that selects exactly this point.
func (s *PointSource) At() string { return fmt.Sprintf("%s/%d", s.Last.Timeline, s.Last.Number) }

// Chain returns the place at which the replay begins.
func (s *PointSource) Chain() Chain {
	return Chain{Timeline: s.Last.Timeline, Round: s.Base.Start, Encrypted: s.Manifest.KeyID != ""}
}

// FindPoint returns the restore point that at selects. Its base is the backup with the id, or the newest that fits if id is empty.
func FindPoint(ctx context.Context, s Storage, at At, id string) (*PointSource, error) {
	timelines, err := Timelines(ctx, s)
	if err != nil {
		return nil, err
	}
	if at.Timeline != 0 {
		timelines = []Timeline{at.Timeline}
	}
	var found []*PointSource
	for _, t := range timelines {
		newest, err := NewestRound(ctx, s, t)
		if errors.Is(err, fs.ErrNotExist) && at.Timeline == 0 {
			continue
		}
		var points []*Round
		if err == nil {
			points, err = at.pointsOf(ctx, s, newest)
		}
		if err != nil && at.Timeline == 0 && hasLostItsBases(ctx, s, t) {
			continue
		} else if err != nil {
			return nil, err
		}
		for _, r := range points {
			if source, err := sourceOf(ctx, s, r, id); err != nil {
				return nil, err
			} else if source != nil {
				found = append(found, source)
			}
		}
	}
	found = slices.DeleteFunc(slices.Clone(found), func(old *PointSource) bool {
		return at.Time.IsZero() && slices.ContainsFunc(found, func(other *PointSource) bool { return other.Last.Follows(old.Last) })
	})
	switch len(found) {
	case 0:
		return nil, explainNoPoint(ctx, s, at, id)
	case 1:
		return found[0], nil
	}
	var choices []string
	for _, source := range found {
		r, choice := source.Last, source.At()
		if at.Time.IsZero() { // a standby takes no round
			choice = r.Timeline.String()
		}
		choices = append(choices, fmt.Sprintf("%s (cluster %.8s at %s)", choice, r.Cluster, r.Point().Time.Format(TimeLayout)))
	}
	return nil, fmt.Errorf("%w: the restore point is ambiguous, because several clusters have used the location or a clock was set back: "+
		"choose one of %s with --at", ErrLocation, strings.Join(choices, ", "))
}

// hasLostItsBases reports whether a timeline is known to have no backup any more, so that nothing can be restored from it.
func hasLostItsBases(ctx context.Context, s Storage, t Timeline) bool {
	bases, err := Bases(ctx, s, t)
	return err == nil && !slices.ContainsFunc(bases, func(b Base) bool {
		_, err := ReadListed(ctx, s, b.ID)
		return !errors.Is(err, fs.ErrNotExist)
	})
}

// Follows reports whether r is of a later timeline of the same cluster and keys as other. A timeline that is not encrypted never
// takes the place of one that is.
func (r *Round) Follows(other *Round) bool {
	return r.Cluster == other.Cluster && r.Equal(other.Span) && (r.KeyID != "" || other.KeyID == "") &&
		(r.Previous == other.Timeline || other.Previous != r.Timeline && r.Begun.After(other.Begun))
}

// pointsOf returns the rounds that at selects in the timeline that ends with newest. A time may occur in several of its spans.
func (at At) pointsOf(ctx context.Context, s Storage, newest *Round) (points []*Round, _ error) {
	t := newest.Timeline
	if at.Round > newest.Number {
		return nil, notFoundError(fmt.Sprintf("timeline %s ends with round %d", t, newest.Number))
	}
	if at.Time.IsZero() {
		number := newest.Point().Round
		if at.Round != 0 {
			number = at.Round
		}
		r, err := ReadRound(ctx, s, t, number)
		if err == nil && r.Point().Round != number {
			err = notFoundError(fmt.Sprintf("round %d is not a restore point; the last one before it is %s/%d", number, t, r.Point().Round))
		}
		return []*Round{r}, err
	}
	bases, err := Bases(ctx, s, t)
	if err != nil || len(bases) == 0 {
		return nil, err
	}
	for _, span := range newest.Times {
		if first := bases[0].Named; first.Round > span.First.Round { // earlier rounds may have been deleted
			span.First = first
		}
		if span.First.Round > span.Last.Round || at.Time.Before(span.First.Time) || at.Time.After(span.Last.Time) {
			continue
		}
		r, err := lastPointUpTo(ctx, s, t, span, at.Time)
		if err != nil {
			return nil, err
		}
		points = append(points, r)
	}
	return points, nil
}

// lastPointUpTo searches a span, whose first point is not after limit.
func lastPointUpTo(ctx context.Context, s Storage, t Timeline, span TimeSpan, limit time.Time) (*Round, error) {
	best := span.First
	var next *Round // has the first point after limit
	for lo, hi := span.First.Round+1, span.Last.Round; lo <= hi; {
		r, err := ReadRound(ctx, s, t, lo+(hi-lo)/2)
		if err != nil {
			return nil, err
		}
		if p := r.Point(); p.Time.After(limit) {
			next, hi = r, r.Number-1
		} else {
			best, lo = p, r.Number+1
		}
	}
	if next != nil && next.Times[len(next.Times)-1].First.Round == next.Number && limit.After(best.Time) {
		return nil, gapError(limit, best.Time, next.Point().Time)
	}
	return ReadRound(ctx, s, t, best.Round)
}

func gapError(asked, before, after time.Time) error {
	return notFoundError(fmt.Sprintf("the archive has a gap at %s: the nearest restore points are %s and %s",
		asked.UTC().Format(TimeLayout), before.Format(TimeLayout), after.Format(TimeLayout)))
}

// sourceOf returns nil if no backup leads to a restore point.
func sourceOf(ctx context.Context, s Storage, point *Round, id string) (*PointSource, error) {
	bases, err := Bases(ctx, s, point.Timeline)
	if err != nil {
		return nil, err
	}
	if point.Base.ID != "" { // its pointer is written after its round
		bases = append(bases, point.Base)
	}
	for _, b := range slices.Backward(bases) {
		if b.Named.Round > point.Number || id != "" && b.ID != id {
			continue
		}
		m, err := ReadListed(ctx, s, b.ID)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		} else if err != nil {
			return nil, err
		}
		named, err := ReadRound(ctx, s, point.Timeline, b.Named.Round)
		if err != nil {
			return nil, err
		}
		if named.Base.name() != b.name() || m.Cluster != point.Cluster || !m.Equal(point.Span) || m.KeyID != named.Base.KeyID {
			return nil, damaged(point.Timeline.dir(basesDir+"/"+b.name()), "round %d does not name that backup", named.Number)
		}
		return &PointSource{Manifest: m, Base: b, Last: point}, nil
	}
	return nil, nil
}

// explainNoPoint names the restorable times next to the one that was asked for.
func explainNoPoint(ctx context.Context, s Storage, at At, id string) error {
	list, err := List(ctx, s)
	if err != nil {
		return err
	}
	var before, after time.Time
	for _, b := range list {
		for _, span := range b.Restorable {
			if to := time.UnixMilli(span.ToMs).UTC(); to.Before(at.Time) && to.After(before) {
				before = to
			}
			if from := time.UnixMilli(span.FromMs).UTC(); from.After(at.Time) && (after.IsZero() || from.Before(after)) {
				after = from
			}
		}
	}
	asked, see := at.Time.UTC().Format(TimeLayout), fmt.Sprintf("see `shardctl backup list %s`", s.URL())
	switch {
	case id != "":
		return notFoundError(fmt.Sprintf("that restore point cannot be reached from backup %s: leave out the ID, or %s", id, see))
	case before.IsZero() && after.IsZero():
		return notFoundError(s.URL() + " has no restore points: check the URL, and that the first backup of a schedule with --continuous has finished")
	case at.Time.IsZero():
		return notFoundError("no backup leads to that restore point: " + see)
	case after.IsZero():
		return notFoundError(fmt.Sprintf(`%s is after the newest restore point, %s: check the time zone, or give "latest"`, asked, before.Format(TimeLayout)))
	case before.IsZero():
		return notFoundError(fmt.Sprintf("%s is before the oldest restore point, %s: %s", asked, after.Format(TimeLayout), see))
	}
	return gapError(at.Time, before, after)
}

// stretch is the rounds that a restore reaches from one base, up to the point at which the next base takes over.
type stretch struct {
	base   Base
	newest *Round
	end    Point
}

// stretches returns the stretch of each base for which exists is true. It passes the timelines that it cannot read to unreadable.
func stretches(ctx context.Context, s Storage, exists func(id string) bool, unreadable func([]Base, error)) (map[string]stretch, error) {
	timelines, err := Timelines(ctx, s)
	if err != nil {
		return nil, err
	}
	all := make(map[string]stretch)
	for _, t := range timelines {
		bases, err := Bases(ctx, s, t)
		if err != nil {
			return nil, err
		}
		if bases = slices.DeleteFunc(bases, func(b Base) bool { return !exists(b.ID) }); len(bases) == 0 {
			continue
		}
		newest, err := NewestRound(ctx, s, t)
		if errors.Is(err, ErrDamaged) || errors.Is(err, ErrLocation) || errors.Is(err, fs.ErrNotExist) {
			unreadable(bases, err)
			continue
		} else if err != nil {
			return nil, err
		}
		end := newest.Point()
		for _, b := range slices.Backward(bases) {
			all[b.ID], end = stretch{b, newest, end}, b.Named
		}
	}
	return all, nil
}

// addRestorable adds to each backup of a list the times that can be restored from it.
func addRestorable(ctx context.Context, s Storage, list []*pb.BackupInfo) error {
	usable := make(map[string]*pb.BackupInfo)
	for _, b := range list {
		if b.Error == "" {
			usable[b.Id] = b
		}
	}
	all, err := stretches(ctx, s, func(id string) bool { return usable[id] != nil }, func(bases []Base, err error) {
		usable[bases[len(bases)-1].ID].ArchiveError = err.Error()
	})
	for id, st := range all {
		for _, span := range st.newest.Times {
			if span.First.Round < st.base.Named.Round {
				span.First = st.base.Named
			}
			if span.Last.Round > st.end.Round {
				span.Last = st.end
			}
			if span.First.Round <= span.Last.Round {
				usable[id].Restorable = append(usable[id].Restorable, &pb.RestorableTimes{
					Timeline: st.newest.Timeline.String(), FromMs: span.First.Time.UnixMilli(), ToMs: span.Last.Time.UnixMilli(),
					FirstRound: span.First.Round, LastRound: span.Last.Round, HasGaps: span.Joined,
				})
			}
		}
	}
	return err
}

var errTimeIsUp = errors.New("the time of one call is up")

// verifyRounds checks the rounds that a restore replays over a backup, until a later backup takes over. It goes on after
// resp.Archive.Round, or begins if resp.Archive is nil. It stops at the deadline.
func verifyRounds(ctx context.Context, s Storage, m *Manifest, resp *pb.VerifyBackupResponse, deadline time.Time) error {
	if resp.Archive == nil {
		ids, err := IDs(ctx, s)
		if err != nil {
			return err
		}
		all, err := stretches(ctx, s, func(id string) bool { return slices.Contains(ids, id) }, func(bases []Base, err error) {
			if slices.ContainsFunc(bases, func(b Base) bool { return b.ID == m.ID }) {
				resp.Problems = append(resp.Problems, err.Error())
			}
		})
		st, isBase := all[m.ID]
		if !isBase {
			return err
		}
		resp.Archive = &pb.VerifiedRounds{
			Timeline: uint64(st.newest.Timeline), Start: st.base.Start, Round: st.base.Start, FirstPoint: st.base.Named.Round, Last: st.end.Round,
		}
	}
	done := resp.Archive
	chain := Chain{Timeline: Timeline(done.Timeline), Round: done.Round, SHA256: done.Sha256, Encrypted: m.KeyID != ""}
	err := chain.Follow(ctx, s, done.Last, func(r *Round) error {
		files := r.Files()
		if r.Number >= done.FirstPoint { // an earlier overlay is never replayed, and retention may have deleted it
			files = append(files, r.Overlay...)
		}
		for _, f := range files {
			if err := ReadChanges(ctx, s, f, func(*feed.Event) error { return nil }); errors.Is(err, ErrDamaged) {
				resp.Problems = append(resp.Problems, err.Error())
			} else if err != nil {
				return err
			}
		}
		done.Round, done.Sha256 = r.Number, r.SHA256
		if time.Now().After(deadline) || len(resp.Problems) >= maxProblems {
			return errTimeIsUp
		}
		return nil
	})
	if errors.Is(err, ErrDamaged) || errors.Is(err, fs.ErrNotExist) { // no later round can be restored from this backup
		resp.Problems, done.Round = append(resp.Problems, err.Error()), done.Last
	} else if !errors.Is(err, errTimeIsUp) {
		return err
	}
	return nil
}
