package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"
)

// This file chooses what a restore reads. It looks at backups and timelines together. It refuses to choose between two histories
// unless one has recorded that it succeeds the other (H11). It passes over newer rows only if the caller has named a backup, a time or
// a timeline, and then it names them.

// comparedBackups bounds the manifests that a choice reads.
const comparedBackups = 32

// chooser is what a location has.
type chooser struct {
	storage   Storage
	ids       []string // of all backups, the oldest first
	recent    []string // the last of them
	histories []*History
}

func newChooser(ctx context.Context, s Storage) (*chooser, error) {
	ids, err := IDs(ctx, s)
	if err != nil {
		return nil, err
	}
	histories, err := Histories(ctx, s)
	return &chooser{s, ids, ids[max(len(ids)-comparedBackups, 0):], histories}, err
}

// FindBackup returns the backup with an id, or the newest if id is empty. earlier reports whether a backup is known to come from
// before the last init of its cluster.
func FindBackup(ctx context.Context, s Storage, id string, earlier func(*Manifest) bool) (_ *Manifest, notes []string, _ error) {
	m, err := ReadManifest(ctx, s, id)
	if err != nil || id != "" {
		return m, nil, err
	}
	c, err := newChooser(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	if len(c.recent) == 0 || c.recent[len(c.recent)-1] < m.ID {
		return nil, nil, fmt.Errorf("%s no longer lists its newest backup %s: try again, or give an ID", s.URL(), m.ID)
	}
	if err := c.compareBackups(ctx, m, earlier); err != nil {
		return nil, nil, err
	}
	own := c.historyOf(m.ID)
	var rivals []*History
	for _, h := range c.histories {
		if h.Newest != nil && slices.ContainsFunc(c.recent, h.HasBase) && !slices.ContainsFunc(c.histories, func(next *History) bool {
			_, follows := next.Follows(h)
			return follows
		}) {
			rivals = append(rivals, h)
		}
	}
	if len(rivals) > 1 {
		return nil, nil, fmt.Errorf("%w: the location has backups of different clusters, with the timelines %s and %s: choose one with --at, "+
			"or an ID from `shardctl backup list %s`", ErrLocation, rivals[0], rivals[1], s.URL())
	}
	notes, err = c.checkCluster(ctx, m, own, time.Time{})
	if err != nil {
		return nil, nil, err
	}
	if first, _ := ParseID(c.ids[0]); len(c.ids) > len(c.recent) && m.initFollows(first) {
		notes = append(notes, "the location also has backups from before the init of this backup's cluster: see `shardctl backup list`")
	}
	if err := c.checkNothingIsNewer(m); err != nil {
		return nil, nil, err
	}
	return m, append(notes, c.passedOver(own, m.Moment)...), nil
}

// compareBackups fails if recent backups are of other keys or clusters than the newest, which may then lack much of what the caller
// expects.
func (c *chooser) compareBackups(ctx context.Context, m *Manifest, earlier func(*Manifest) bool) error {
	for _, id := range c.recent {
		switch other, err := ReadListed(ctx, c.storage, id); {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, ErrDamaged):
		case err != nil: // it may be the one that shows the difference
			return fmt.Errorf("compare the newest backup with %s: %w; try again, or give an ID", id, err)
		case m.KeyID == "" && other.KeyID != "": // whoever can write to the location could have made it
			return fmt.Errorf("%w: the newest backup is not encrypted, but %s is: choose an ID from `shardctl backup list %s`",
				ErrLocation, id, c.storage.URL())
		case other.Cluster == m.Cluster && other.Branch != m.Branch && (c.historyOf(id) == nil || c.historyOf(m.ID) == nil): // B9
			return fmt.Errorf("%w: the location has backups of a cluster and of its copy: choose an ID from `shardctl backup list %s`",
				ErrLocation, c.storage.URL())
		case other.Cluster != m.Cluster || !sameInit(m, other, earlier) || !m.Covers(other.Span):
			return fmt.Errorf("%w: the location has backups of different clusters or key ranges: choose an ID from "+
				"`shardctl backup list %s`",
				ErrLocation, c.storage.URL())
		}
	}
	return nil
}

// sameInit reports whether two backups with one cluster id come from the same init. It infers that for those of older releases.
func sameInit(m, other *Manifest, earlier func(*Manifest) bool) bool {
	if m.Origin.InitMS != 0 && other.Origin.InitMS != 0 {
		return m.Origin.InitMS == other.Origin.InitMS
	}
	return earlier(m) == earlier(other) && !m.initFollows(other.Moment) && !other.initFollows(m.Moment)
}

// initFollows reports whether the init of the backup's cluster is known to lie between a time and the backup.
func (m *Manifest) initFollows(t time.Time) bool {
	at := time.UnixMilli(int64(m.Origin.InitMS))
	return m.Origin.InitMS != 0 && t.Before(at) && !m.Moment.Before(at)
}

// checkNothingIsNewer fails if a timeline can be restored to a time after that of a backup.
func (c *chooser) checkNothingIsNewer(m *Manifest) error {
	for _, h := range slices.Backward(c.histories) {
		if len(h.Bases) > 0 && h.isNewer(m.Moment) {
			return fmt.Errorf("%w: the archive has newer restore points than backup %s, up to %s: pass --at %s to restore the last of them, "+
				"or give the ID %[2]s to do without the later writes", ErrLocation, m.ID, h.Newest.Point().Time.UTC().Format(TimeLayout), h.Timeline)
		}
	}
	return nil
}

// isNewer reports whether the timeline has a restore point after a time.
func (h *History) isNewer(moment time.Time) bool {
	return h.Newest != nil && h.Newest.Point().Time.After(moment)
}

// passedOver names the timelines that may have writes which the state of own at some time lacks. own may be nil.
func (c *chooser) passedOver(own *History, moment time.Time) (notes []string) {
	for _, h := range c.histories {
		var p Predecessor
		follows := h == own
		if own != nil && h != own {
			p, follows = own.Follows(h)
		}
		switch newer := h.isNewer(moment); {
		case len(h.Bases) == 0 && newer:
			notes = append(notes, fmt.Sprintf("timeline %s is newer, but has no backup from which it could be restored", h))
		case len(h.Bases) == 0:
		case newer:
			notes = append(notes, fmt.Sprintf("the archive has newer restore points in timeline %s: --at %s restores the last", h, h.Timeline))
		case !follows || p.Forked:
			notes = append(notes, fmt.Sprintf("timeline %s may have writes that this restore lacks: --at %s restores it", h, h.Timeline))
		}
	}
	return notes
}

// candidate is a restore point that fits a request, or the reason why a timeline may hide one.
type candidate struct {
	history *History
	source  *PointSource
	err     error
}

// FindPoint returns the restore point that at selects. Its base is the backup with the id, or the newest that fits if id is empty.
func FindPoint(ctx context.Context, s Storage, at At, id string) (*PointSource, error) {
	c, err := newChooser(ctx, s)
	if err != nil {
		return nil, err
	}
	if at.Timeline != 0 && !slices.ContainsFunc(c.histories, func(h *History) bool { return h.Timeline == at.Timeline }) {
		return nil, notFoundError(fmt.Sprintf("%s has no timeline %s: see `shardctl backup list %[1]s`", s.URL(), at.Timeline))
	}
	found := c.candidates(ctx, at, id)
	var choices []string
	for _, f := range found {
		switch {
		case f.err != nil:
			return nil, f.err
		case at.Time.IsZero(): // a standby takes no round
			choices = append(choices, f.history.String())
		default:
			choices = append(choices, fmt.Sprintf("%s in timeline %s", f.source.At(), f.history))
		}
	}
	if len(found) == 0 {
		return nil, explainNoPoint(ctx, s, at, id)
	} else if len(found) > 1 {
		return nil, fmt.Errorf("%w: the restore point is ambiguous, because several clusters have used the location or a clock was set back: "+
			"choose one of %s with --at", ErrLocation, strings.Join(choices, ", "))
	}
	source := found[0].source
	if at.Timeline == 0 && id == "" {
		notes, err := c.checkCluster(ctx, source.Manifest, found[0].history, at.Time)
		if err != nil {
			return nil, err
		}
		source.Notes = append(source.Notes, notes...)
	}
	if at.Round != 0 || !at.Time.IsZero() {
		return source, nil
	}
	moment := source.Last.Point().Time
	source.Notes = append(source.Notes, c.passedOver(found[0].history, moment)...)
	switch m, err := ReadManifest(ctx, s, ""); {
	case err != nil:
		source.Notes = append(source.Notes, "the newest backup cannot be read: "+err.Error())
	case m.Moment.After(moment) && m.ID != source.Base.ID:
		if at.Timeline == 0 && id == "" {
			source.Outdated = fmt.Errorf("%w: backup %s is newer than the last restore point, which is of %s: give that ID without --at to "+
				"restore it, or pass --at %s to do without the later writes", ErrLocation, m.ID, moment.UTC().Format(TimeLayout), source.Last.Timeline)
		}
		source.Notes = append(source.Notes, fmt.Sprintf("backup %s is newer than this restore point: give its ID without --at to restore it", m.ID))
	}
	return source, nil
}

func (c *chooser) candidates(ctx context.Context, at At, id string) (found []candidate) {
	for _, h := range c.histories {
		if at.Timeline != 0 && h.Timeline != at.Timeline {
			continue
		}
		points, err := at.pointsOf(ctx, c.storage, h)
		if err != nil {
			if at.Timeline != 0 || (id == "" || h.HasBase(id)) && c.mayHaveBase(ctx, h) {
				found = append(found, candidate{h, nil, err})
			}
			continue
		}
		for _, r := range points {
			if source, err := c.sourceOf(ctx, h, r, id); source != nil || err != nil {
				found = append(found, candidate{h, source, err})
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(found), func(old candidate) bool {
		return slices.ContainsFunc(found, func(other candidate) bool {
			return other.history.replaces(old.history) && (at.Time.IsZero() || old.err != nil && endedBefore(old.history, other.history, at.Time))
		})
	})
}

// endedBefore reports whether old, which next replaces, had ended by some time, even if its last indexes cannot be read. A forked
// timeline may have gone on beside its successor.
func endedBefore(old, next *History, moment time.Time) bool {
	p, _ := next.Follows(old)
	return !p.Forked && moment.After(next.Newest.Begun) && next.Newest.Begun.After(old.Newest.Point().Time)
}

func (c *chooser) mayHaveBase(ctx context.Context, h *History) bool {
	return slices.ContainsFunc(h.Bases, func(b Base) bool {
		_, err := ReadListed(ctx, c.storage, b.ID)
		return !errors.Is(err, fs.ErrNotExist)
	})
}

// sourceOf returns nil if no backup leads to a restore point. It prefers the newest base that has all its files. Without one, it
// takes the newest, since a restore of a prefix may not need what is missing.
func (c *chooser) sourceOf(ctx context.Context, h *History, point *Round, id string) (incomplete *PointSource, lost error) {
	for _, b := range slices.Backward(withBaseOf(point, h.Bases)) {
		if b.Named.Round > point.Number || id != "" && b.ID != id {
			continue
		}
		m, err := ReadListed(ctx, c.storage, b.ID)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		source := &PointSource{Manifest: m, Base: b, Last: point}
		if err == nil {
			err = source.checkLink(ctx, c.storage)
		}
		if err == nil {
			incomplete = cmp.Or(incomplete, source)
			err = checkRowsBriefly(ctx, c.storage, m)
		}
		if err == nil || errors.Is(err, errTimeIsUp) { // a restore checks all files before it writes (H14)
			if lost != nil {
				source.Notes = []string{"the restore builds on an older backup, because " + lost.Error()}
			}
			return source, nil
		} else if !isLost(err) {
			return nil, err
		}
		lost = cmp.Or(lost, err)
	}
	if incomplete != nil {
		return incomplete, nil
	}
	return nil, lost
}

// checkLink fails unless the timeline has named the backup (H7), in a round that the replay checks like any other.
func (s *PointSource) checkLink(ctx context.Context, storage Storage) error {
	t, b, m := s.Last.Timeline, s.Base, s.Manifest
	named, err := ReadRound(ctx, storage, t, b.Named.Round)
	if err != nil {
		return err
	}
	if named.Base.name() != b.name() || b.Start >= named.Number || m.Cluster != s.Last.Cluster || !m.Equal(s.Last.Span) || m.KeyID != named.Base.KeyID {
		return damaged(t.dir(basesDir+"/"+b.name()), "round %d does not name that backup", named.Number)
	}
	return nil
}
