package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strconv"

	"github.com/cespare/xxhash/v2"
)

// An audit compares a timeline with what its writer has stored. It reads indexes and listings, but no rows. The holes that it finds
// are marked at the destination, so that List can leave out the lost times without an audit of its own.

const (
	// An audit looks at the newest groups of rounds, and at some of the others in turn.
	recentGroups, olderGroups = 2, 8
	// filesPerAudit spreads the listing of a large base over time: one with n times as many files is checked in every n-th audit.
	filesPerAudit = 4000
)

// Auditor remembers what the audits of one timeline have seen. It is not safe for concurrent use.
type Auditor struct {
	Timeline Timeline

	turn   uint64
	groups map[uint64]auditedGroup
	bases  map[string]auditedBase
}

type auditedGroup struct {
	listings uint64 // their hash; the indexes are read again only if it changes
	holes    []hole
}

type auditedBase struct {
	lost error
	due  uint64 // the turn of the next check
}

type hole struct {
	round uint64
	err   error
}

// Findings is the result of an audit.
type Findings struct {
	// Damage says why the newest restore point cannot be restored, and Loss why any cannot.
	Damage, Loss error
	// LastHole is the last round of which something is missing. A base that starts with it or later is not affected.
	LastHole uint64
	// Partial says that the auditor has yet to finish its first pass, so it may not know of an old loss.
	Partial bool
}

// Audit checks the rounds up to last, whose base is the backup with the id current. That may be empty.
func (a *Auditor) Audit(ctx context.Context, s Storage, last uint64, current string) (f Findings, _ error) {
	if a.groups == nil {
		a.groups, a.bases = make(map[uint64]auditedGroup), make(map[string]auditedBase)
	}
	a.turn++
	newest, err := ReadRound(ctx, s, a.Timeline, last)
	if isLost(err) {
		f = Findings{Damage: err, Loss: err, LastHole: last}
	} else if err != nil {
		return f, err
	}
	bases, err := Bases(ctx, s, a.Timeline)
	bases = withBaseOf(newest, bases)
	if err != nil || len(bases) == 0 {
		return f, err
	}
	groups := last/roundsPerGroup + 1 - min(bases[0].Start+1, last)/roundsPerGroup
	f.Partial = a.turn*olderGroups < groups || a.turn < uint64(len(bases))
	holes, err := a.auditRounds(ctx, s, bases[0], last)
	if err != nil {
		return f, err
	}
	if err := a.auditBases(ctx, s, bases, current); err != nil {
		return f, err
	}
	if len(holes) > 0 { // retention may have been at work, and deletes the pointers first
		if bases, err = Bases(ctx, s, a.Timeline); err != nil {
			return f, err
		}
		bases, f.LastHole = withBaseOf(newest, bases), max(f.LastHole, holes[len(holes)-1].round)
	}
	marks := make(map[string]bool)
	for _, b := range bases {
		lost := a.bases[b.ID].lost
		if lost != nil {
			marks[b.ID] = true
		}
		if i := slices.IndexFunc(holes, func(h hole) bool { return h.round > b.Start }); i >= 0 {
			marks[fmt.Sprint(holes[i].round)], lost = true, cmp.Or(lost, holes[i].err)
		}
		f.Loss = cmp.Or(lost, f.Loss)
		if b.ID == current {
			f.Damage = cmp.Or(lost, f.Damage)
		}
	}
	for name := range marks { // a mark has no content, so it needs no key
		_ = putOnce(ctx, &encrypted{Storage: s.(*encrypted).Storage}, a.Timeline.dir(holesDir+"/"+name), []byte("\n")) // the next audit tries again
	}
	return f, nil
}

// auditRounds returns all known holes after the oldest base, in order.
func (a *Auditor) auditRounds(ctx context.Context, s Storage, oldest Base, last uint64) (holes []hole, _ error) {
	first, end := (oldest.Start+1)/roundsPerGroup, last/roundsPerGroup+1
	maps.DeleteFunc(a.groups, func(group uint64, _ auditedGroup) bool { return group < first })
	for group := first; group < end; group++ {
		turns := (end - first + olderGroups - 1) / olderGroups
		if group+recentGroups >= end || group%turns == a.turn%turns {
			from, to := max(group*roundsPerGroup, oldest.Start+1), min((group+1)*roundsPerGroup-1, last)
			if err := a.auditGroup(ctx, s, from, to, oldest.Named.Round); err != nil {
				return nil, err
			}
		}
		holes = append(holes, a.groups[group].holes...)
	}
	return holes, nil
}

func (a *Auditor) auditGroup(ctx context.Context, s Storage, from, to, firstPoint uint64) error {
	v, hash := NewInventory(s), xxhash.New()
	fmt.Fprintln(hash, from, to, s.(*encrypted).ring.ids())
	for _, kind := range []string{roundsDir, dataDir} {
		dir := a.Timeline.groupDir(kind, from)
		if err := v.list(ctx, unconfirmed(s), dir); err != nil {
			return err
		}
		fmt.Fprintln(hash, v.sizes[dir]) // in the order of the names
	}
	group := from / roundsPerGroup
	if known := a.groups[group]; known.listings == hash.Sum64() && len(known.holes) == 0 {
		return nil
	}
	holes, err := findHoles(ctx, v, a.Timeline, from, to, firstPoint)
	if err == nil {
		a.groups[group] = auditedGroup{hash.Sum64(), holes}
	}
	return err
}

// findHoles checks some rounds. The overlays before firstPoint are never replayed, and retention may have deleted them.
func findHoles(ctx context.Context, v *Inventory, t Timeline, from, to, firstPoint uint64) (holes []hole, _ error) {
	chain := Chain{Timeline: t}
	for n := from - 1; n <= to; { // the round before only gives its hash
		for _, read := range readRounds(ctx, v.storage, t, n, to) {
			err := read.err
			if err == nil {
				err = chain.advance(read.round)
			}
			if err == nil && n >= from {
				files := read.round.Files()
				if n >= firstPoint {
					files = append(files, read.round.Overlay...)
				}
				err = v.CheckChanges(ctx, files...)
			}
			switch {
			case err == nil:
			case !isLost(err):
				return nil, err
			case n >= from:
				holes, chain.SHA256 = append(holes, hole{n, err}), ""
			}
			n++
		}
	}
	return holes, nil
}

// auditBases checks the current base, and one other in turn.
func (a *Auditor) auditBases(ctx context.Context, s Storage, bases []Base, current string) error {
	audited := make(map[string]auditedBase)
	for i, b := range bases {
		known := a.bases[b.ID]
		if known.due <= a.turn && (b.ID == current || uint64(i) == a.turn%uint64(len(bases))) {
			files, err := checkBase(ctx, s, b.ID)
			if err != nil && !isLost(err) {
				return err
			}
			if errors.Is(err, fs.ErrNotExist) && b.ID != current { // it was deleted, and is not offered
				err = nil
			}
			known = auditedBase{err, a.turn + uint64(files/filesPerAudit)}
		}
		audited[b.ID] = known
	}
	a.bases = audited
	return nil
}

func checkBase(ctx context.Context, s Storage, id string) (files int, _ error) {
	m, err := ReadListed(ctx, s, id)
	if err != nil {
		return 0, err
	}
	all := m.Files()
	return len(all), NewInventory(s).CheckRows(ctx, all, m.KeyID)
}

// cutAtHole shortens a stretch to the points before its first marked hole, and returns the cause as lost. A mark is only a hint,
// because the object may have come back.
func (st *stretch) cutAtHole(ctx context.Context, s Storage, marks []Entry) (lost, _ error) {
	t, last := st.history.Timeline, st.end.Round
	for _, mark := range marks {
		if mark.Name == st.base.ID {
			if _, err := checkBase(ctx, s, st.base.ID); isLost(err) {
				st.end = Point{}
				return err, nil
			} else if err != nil {
				return nil, err
			}
		}
		if n, _ := strconv.ParseUint(mark.Name, 10, 64); st.base.Start < n && n <= last {
			holes, err := findHoles(ctx, NewInventory(s), t, n, n, st.base.Named.Round)
			if err != nil {
				return nil, err
			} else if len(holes) > 0 {
				lost, last = holes[0].err, n-1
			}
		}
	}
	if lost == nil {
		return nil, nil
	}
	st.end = Point{}
	r, _, err := readableUpTo(ctx, s, t, st.base.Named.Round, last)
	if r != nil {
		st.end = r.Point()
	}
	return lost, err
}

// pruneHoles deletes the marks that History.Prune makes unnecessary.
func pruneHoles(ctx context.Context, s Storage, t Timeline, exists func(id string) bool, keepAfter uint64) error {
	marks, err := s.List(ctx, t.dir(holesDir))
	for _, mark := range marks {
		if round, _ := strconv.ParseUint(mark.Name, 10, 64); err == nil && (keepAfter == 0 || round <= keepAfter && !exists(mark.Name)) {
			err = s.Delete(ctx, t.dir(holesDir+"/"+mark.Name))
		}
	}
	return err
}
