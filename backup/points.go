package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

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

// LatestUnixMs is the time that stands for the latest restore point. It is the last day of the year 9999.
const LatestUnixMs = 253_402_214_400_000

// ParseTime reads a time as ParseAt does. For "latest" it returns LatestUnixMs.
func ParseTime(text string) (time.Time, error) {
	switch at, err := ParseAt(text); {
	case at.Timeline != 0:
		return time.Time{}, fmt.Errorf(`%.40q is not a time: give one with its zone, or "latest"`, text)
	case err == nil && at.Time.IsZero():
		return time.UnixMilli(LatestUnixMs).UTC(), nil
	default:
		return at.Time, err
	}
}

// PointSource is what a restore to a point reads: a backup, and the rounds of a timeline after the base's start, up to Last.
type PointSource struct {
	// Outdated is set if the caller has asked for the latest state, but a backup is newer than the point. A restore must not go on then.
	Outdated error

	Manifest *Manifest
	Base     Base
	Last     *Round
	// Notes name what the choice has passed over.
	Notes []string
}

// At returns the text that selects exactly this point.
func (s *PointSource) At() string { return fmt.Sprintf("%s/%d", s.Last.Timeline, s.Last.Number) }

// Chain returns the place at which the replay begins.
func (s *PointSource) Chain() Chain {
	return Chain{Timeline: s.Last.Timeline, Round: s.Base.Start, Encrypted: s.Manifest.KeyID != ""}
}

// pointsOf returns the rounds that at selects in a timeline. A time may occur in several of its spans.
func (at At) pointsOf(ctx context.Context, s Storage, h *History) (points []*Round, _ error) {
	t, newest := h.Timeline, h.Newest
	switch {
	case at.Round > h.Last:
		return nil, notFoundError(fmt.Sprintf("timeline %s ends with round %d", t, h.Last))
	case at.Round != 0 || h.Err == nil:
	case newest == nil:
		return nil, h.Err
	case at.Time.IsZero() || at.Time.After(newest.Point().Time):
		return nil, fmt.Errorf("%w; the last restore point before that is %s/%d", h.Err, t, newest.Point().Round)
	}
	if at.Time.IsZero() {
		number := at.Round
		if number == 0 {
			number = newest.Point().Round
		}
		r, err := ReadRound(ctx, s, t, number)
		if err == nil && r.Point().Round != number {
			err = notFoundError(fmt.Sprintf("round %d is not a restore point; the last one before it is %s/%d", number, t, r.Point().Round))
		}
		return []*Round{r}, err
	}
	if len(h.Bases) == 0 {
		return nil, nil
	}
	for _, span := range newest.Times {
		if first := h.Bases[0].Named; first.Round > span.First.Round { // earlier rounds may have been deleted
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
	var next *Round  // has the first point after limit
	var hidden error // about the round before lo, which may have a better point
	for lo, hi := span.First.Round+1, span.Last.Round; lo <= hi; {
		middle := lo + (hi-lo)/2
		r, lost, err := readableUpTo(ctx, s, t, lo, middle)
		switch {
		case err != nil:
			return nil, err
		case r == nil:
			hidden, lo = lost, middle+1
		case r.Point().Time.After(limit):
			next, hi = r, r.Number-1
		default:
			best, hidden, lo = r.Point(), lost, middle+1
		}
	}
	if hidden != nil && limit.After(best.Time) {
		return nil, fmt.Errorf("%w; the last restore point before that is %s/%d", hidden, t, best.Round)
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
	history *History
	base    Base
	end     Point // zero if the timeline cannot be read
	err     error // why it may really go further
}

// stretches returns the stretch of each base for which exists is true, the newest first.
func (h *History) stretches(exists func(id string) bool) (all []stretch) {
	var end Point
	if h.Newest != nil {
		end = h.Newest.Point()
	}
	err := h.Err
	for _, b := range slices.Backward(h.Bases) {
		if exists(b.ID) {
			all = append(all, stretch{h, b, end, err})
			if h.Newest != nil {
				end, err = b.Named, nil
			}
		}
	}
	return all
}

func (st *stretch) times() (all []*pb.RestorableTimes) {
	if st.end.Round == 0 {
		return nil
	}
	for _, span := range st.history.Newest.Times {
		if span.First.Round < st.base.Named.Round {
			span.First = st.base.Named
		}
		if span.Last.Round > st.end.Round {
			span.Last = st.end
		}
		if span.First.Round <= span.Last.Round {
			all = append(all, &pb.RestorableTimes{
				Timeline: st.history.Timeline.String(), FromMs: span.First.Time.UnixMilli(), ToMs: span.Last.Time.UnixMilli(),
				FirstRound: span.First.Round, LastRound: span.Last.Round, HasGaps: span.Joined,
			})
		}
	}
	return all
}

// addRestorable adds to each backup of a list the times that can be restored from it.
func addRestorable(ctx context.Context, s Storage, list []*pb.BackupInfo) error {
	usable := make(map[string]*pb.BackupInfo)
	for _, b := range list {
		if b.Error == "" {
			usable[b.Id] = b
		}
	}
	histories, err := Histories(ctx, s)
	for _, h := range histories {
		marks, err := s.List(ctx, h.Timeline.dir(holesDir))
		if err != nil {
			return err
		}
		for _, st := range slices.Backward(h.stretches(func(id string) bool { return usable[id] != nil })) {
			lost, err := st.cutAtHole(ctx, s, marks)
			if err != nil {
				return err
			}
			b := usable[st.base.ID]
			b.Restorable = append(b.Restorable, st.times()...)
			if problem := cmp.Or(lost, st.err); problem != nil {
				b.ArchiveError = problem.Error()
			}
		}
	}
	return err
}

// beginRounds sets resp.Archive if an archive builds on a backup.
func beginRounds(ctx context.Context, s Storage, m *Manifest, resp *pb.VerifyBackupResponse) error {
	ids, err := IDs(ctx, s)
	if err != nil {
		return err
	}
	histories, err := Histories(ctx, s)
	for _, h := range histories {
		for i, st := range h.stretches(func(id string) bool { return slices.Contains(ids, id) }) {
			if st.base.ID != m.ID {
				continue
			}
			if st.err != nil {
				resp.Problems = append(resp.Problems, st.err.Error())
			}
			if h.Newest == nil {
				return nil
			}
			first := st.base.Named.Round
			resp.Archive = &pb.VerifiedRounds{
				Timeline: uint64(h.Timeline), Start: st.base.Start, Round: st.base.Start, FirstPoint: first, Last: max(st.end.Round, first),
			}
			if i > 0 {
				return nil
			}
			return verifyStates(ctx, s, h, resp)
		}
	}
	// This is only a warning, because the backup may have been copied without its archive. Its start round may not be published yet.
	reachesBackup := func(h *History) bool { return h.Timeline == m.Archive.Timeline && h.Last+1 >= m.Archive.Round }
	if m.Archive.Timeline != 0 && !slices.ContainsFunc(histories, reachesBackup) {
		AddWarning(resp, fmt.Sprintf("no later time can be restored, because timeline %s of the archive is gone, or ends before this backup",
			m.Archive.Timeline))
	}
	return err
}

// verifyStates reads the states of a timeline's last round. The next coordinator would begin a new timeline if it met a damaged one.
func verifyStates(ctx context.Context, s Storage, h *History, resp *pb.VerifyBackupResponse) error {
	dir := h.Timeline.groupDir(dataDir, h.Last)
	entries, err := s.List(ctx, dir)
	for _, e := range entries {
		if !strings.HasPrefix(e.Name, fmt.Sprint(h.Last, "-")) || path.Ext(e.Name) != ".state" {
			continue
		}
		// Only the cluster knows the hash of the file, but each block has a checksum.
		once, name := Cached(s, e.Size), dir+"/"+e.Name
		content, _, err := readObject(ctx, once, name)
		if err == nil {
			_, _, err = ReadState(ctx, once, Object{name, int64(len(content)), hexSum(xxhash.Sum64(content))})
		}
		if errors.Is(err, ErrDamaged) {
			resp.Problems = append(resp.Problems, err.Error())
		} else if err != nil && !errors.Is(err, fs.ErrNotExist) { // the next round deletes it
			return err
		}
	}
	return err
}

var errTimeIsUp = errors.New("the time of one call is up")

// verifyRounds checks the rounds that a restore replays over a backup, until a later backup takes over. It goes on after
// resp.Archive.Round, or begins if resp.Archive is nil. It stops at the deadline.
func verifyRounds(ctx context.Context, s Storage, m *Manifest, resp *pb.VerifyBackupResponse, deadline time.Time) error {
	if resp.Archive == nil {
		if err := beginRounds(ctx, s, m, resp); err != nil || resp.Archive == nil {
			return err
		}
	}
	done := resp.Archive
	chain := Chain{Timeline: Timeline(done.Timeline), Round: done.Round, SHA256: done.Sha256, Encrypted: m.KeyID != ""}
	check := func(f ChangeFile) (damage, failure error) {
		return damageOf(ReadChanges(ctx, s, f, func(*feed.Event) error { return nil }))
	}
	err := chain.Follow(ctx, s, done.Last, func(r *Round) error {
		err := readInBatches(ctx, verifiedAtOnce(), listed(r.filesFrom(done.FirstPoint)), check, func(_ ChangeFile, damage error) error {
			if damage != nil {
				resp.Problems = append(resp.Problems, damage.Error())
			}
			return nil
		})
		if err != nil {
			return err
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
