package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
)

// An audit compares a timeline with what its writer has stored. It reads indexes and listings, but no rows. The holes that it finds
// are marked at the destination, so that List can leave out the lost times without an audit of its own.
//
// A timeline is checked in parts, each of which is a base or the rounds of ten groups. An audit takes all parts that the newest restore
// point needs. It spends a fixed budget on the others, the least recently checked first, and reports how old its knowledge of them is.
// A base with many pages would not fit into one audit, so each audit goes on where the last one has stopped.

const (
	// roundsPerPart is the rounds of the groups whose names differ only in the last digit, so that one listing has them all.
	roundsPerPart = 10 * roundsPerGroup
	// A part that takes more than cheapPages of listings is not checked again within costlyPause.
	cheapPages, costlyPause = 2, time.Minute
	// The budget of one audit for the parts that only earlier restore points need.
	olderPages, olderTime = 80, 15 * time.Second
)

// Auditor remembers what the audits of one timeline have seen. It is not safe for concurrent use.
type Auditor struct {
	Timeline Timeline

	parts map[partID]*part
}

// partID has either the id of a base, or the first round of ten groups.
type partID struct {
	base  string
	round uint64
}

type part struct {
	partID
	needed  bool      // by the newest restore point
	visited time.Time // by the last audit that has worked on it
	checked time.Time // since when all of it was checked; zero: never
	pages   int       // of the last visit

	// These are for a base.
	lost      error
	nextPage  int
	passBegan time.Time // when its first page was checked

	groups [roundsPerPart / roundsPerGroup]auditedGroup
}

type auditedGroup struct {
	listings uint64 // their hash; the indexes are read again only if it changes
	holes    []hole
}

type hole struct {
	round uint64
	err   error
}

// Findings is the result of an audit.
type Findings struct {
	// Damage says why the newest restore point cannot be restored, and Loss why any cannot.
	Damage, Loss error
	// Losses counts the rounds and bases of which something is missing.
	Losses uint32
	// LastHole is the last round of which something is missing. A base that starts with it or later is not affected.
	LastHole uint64
	// Partial says that some parts have never been checked, so a loss may be unknown. Otherwise Age is that of the oldest check.
	Partial bool
	Age     time.Duration
}

// Audit checks the rounds up to last, whose base is the backup with the id current. That may be empty.
func (a *Auditor) Audit(ctx context.Context, s Storage, last uint64, current string) (f Findings, _ error) {
	newest, err := ReadRound(ctx, s, a.Timeline, last)
	if isLost(err) {
		f = Findings{Damage: err, Loss: err, Losses: 1, LastHole: last}
	} else if err != nil {
		return f, err
	}
	bases, err := Bases(ctx, s, a.Timeline)
	bases = withBaseOf(newest, bases)
	if err != nil || len(bases) == 0 {
		f.Partial = true
		return f, err
	}
	if err := a.checkParts(ctx, s, a.divide(bases, last, current), bases[0], last); err != nil {
		return f, err
	}
	if bases, err = Bases(ctx, s, a.Timeline); err != nil { // retention may have been at work, and deletes the pointers first
		return f, err
	}
	bases = slices.DeleteFunc(withBaseOf(newest, bases), func(b Base) bool { return a.parts[partID{base: b.ID}] == nil })
	if len(bases) == 0 {
		f.Partial = true
		return f, nil
	}
	var holes []hole
	for _, p := range a.divide(bases, last, current) {
		f.Partial, f.Age = f.Partial || p.checked.IsZero(), max(f.Age, time.Since(p.checked))
		for _, g := range p.groups {
			holes = append(holes, g.holes...)
		}
	}
	holes = slices.DeleteFunc(holes, func(h hole) bool { return h.round <= bases[0].Start })
	if len(holes) > 0 {
		f.Losses, f.LastHole = uint32(len(holes)), max(f.LastHole, holes[len(holes)-1].round)
	}
	markers := make(map[string]bool)
	for _, b := range bases {
		lost := a.parts[partID{base: b.ID}].lost
		if lost != nil {
			markers[b.ID] = true
			f.Losses++
		}
		if i := slices.IndexFunc(holes, func(h hole) bool { return h.round > b.Start }); i >= 0 {
			markers[fmt.Sprint(holes[i].round)], lost = true, cmp.Or(lost, holes[i].err)
		}
		f.Loss = cmp.Or(lost, f.Loss)
		if b.ID == current {
			f.Damage = cmp.Or(lost, f.Damage)
		}
	}
	for name := range markers {
		_ = putOnce(ctx, forMarkers(s), a.Timeline.dir(holesDir+"/"+name), []byte("\n")) // the next audit tries again
	}
	return f, nil
}

// divide returns the parts of the timeline, with the rounds in order, and forgets all others.
func (a *Auditor) divide(bases []Base, last uint64, current string) (parts []*part) {
	known, start := a.parts, bases[len(bases)-1].Start
	a.parts = make(map[partID]*part)
	add := func(id partID, needed bool) {
		p := cmp.Or(known[id], &part{partID: id})
		p.needed, a.parts[id], parts = needed, p, append(parts, p)
	}
	for _, b := range bases {
		add(partID{base: b.ID}, b.ID == current)
		if b.ID == current {
			start = b.Start
		}
	}
	for round := (bases[0].Start + 1) / roundsPerPart * roundsPerPart; round <= last; round += roundsPerPart {
		add(partID{round: round}, round+roundsPerPart > start)
	}
	return parts
}

func (a *Auditor) checkParts(ctx context.Context, s Storage, parts []*part, oldest Base, last uint64) error {
	slices.SortStableFunc(parts, func(a, b *part) int { return a.visited.Compare(b.visited) })
	began, spent, rows := time.Now(), 0, NewInventory(s) // incremental backups share folders
	for _, p := range parts {
		isGrowing := p.base == "" && p.round+roundsPerPart > last
		if p.pages > cheapPages && began.Sub(p.visited) < costlyPause && !isGrowing || !p.needed && (spent >= olderPages || time.Since(began) > olderTime) {
			continue
		}
		if p.nextPage == 0 {
			p.passBegan = began
		}
		var err error
		if p.base != "" {
			err = p.auditBase(ctx, rows)
		} else {
			err = p.auditRounds(ctx, s, a.Timeline, oldest, last)
		}
		if err != nil {
			return err
		}
		p.visited = began
		if p.nextPage == 0 || p.lost != nil {
			p.checked = p.passBegan
		}
		if !p.needed {
			spent += max(p.pages, 1)
		}
	}
	return nil
}

func (p *part) auditRounds(ctx context.Context, s Storage, t Timeline, oldest Base, last uint64) error {
	v := NewInventory(s)
	for _, kind := range []string{roundsDir, dataDir} {
		entries, err := s.ListTree(ctx, t.dir(kind), strings.TrimSuffix(path.Base(t.groupDir(kind, p.round)), "0"))
		if err != nil {
			return err
		}
		v.pages += 1 + len(entries)/pageNames
		for _, e := range entries {
			dir := t.dir(kind + "/" + path.Dir(e.Name))
			if v.sizes[dir] == nil {
				v.sizes[dir] = make(map[string]int64)
			}
			v.sizes[dir][path.Base(e.Name)] = e.Size
		}
	}
	for i, known := range p.groups {
		first := p.round + uint64(i)*roundsPerGroup
		from, to := max(first, oldest.Start+1), min(first+roundsPerGroup-1, last)
		indexes, files := v.sizes[t.groupDir(roundsDir, first)], v.sizes[t.groupDir(dataDir, first)]
		hash := xxhash.Sum64String(fmt.Sprintln(from, to, s.(*encrypted).ring.IDs(), indexes, files)) // in the order of the names
		if from > to || known.listings == hash && len(known.holes) == 0 && len(indexes) > 0 {
			continue
		}
		holes, err := findHoles(ctx, v, t, from, to, oldest.Named.Round)
		if err != nil {
			return err
		}
		p.groups[i] = auditedGroup{hash, holes}
	}
	p.pages = v.pages
	return nil
}

// findHoles checks what the restore points from firstPoint on need of some rounds.
func findHoles(ctx context.Context, v *Inventory, t Timeline, from, to, firstPoint uint64) (holes []hole, _ error) {
	chain := Chain{Timeline: t}
	for n := from - 1; n <= to; { // the round before only gives its hash
		for _, read := range readRounds(ctx, v.storage, t, n, to) {
			err := read.err
			if err == nil {
				err = chain.advance(read.round)
			}
			if err == nil && n >= from {
				err = v.CheckChanges(ctx, read.round.filesFrom(firstPoint)...)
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

func (p *part) auditBase(ctx context.Context, v *Inventory) error {
	before := v.pages
	err := p.checkNextPages(ctx, v)
	if err != nil && !isLost(err) {
		return err
	}
	if errors.Is(err, fs.ErrNotExist) && !p.needed { // it was deleted, and is not offered
		err = nil
	}
	p.lost, p.pages = err, v.pages-before
	return nil
}

// checkNextPages checks a base, or as many of its pages as the budget allows. It stays at a page that lacks something.
func (p *part) checkNextPages(ctx context.Context, v *Inventory) error {
	m, err := ReadListed(ctx, v.storage, p.base)
	if err != nil {
		return err
	}
	if len(m.Pages) == 0 {
		return v.CheckRows(ctx, m, Span{})
	}
	for limit := v.pages + olderPages; p.nextPage < len(m.Pages); p.nextPage++ {
		if v.pages >= limit {
			return nil
		}
		v.pages++
		if err := v.CheckRows(ctx, m, m.Pages[p.nextPage].Span); err != nil {
			return err
		}
	}
	p.nextPage = 0
	return nil
}

// recheckBase checks a base that an audit has marked. It believes the marker if the base is too large for that.
func recheckBase(ctx context.Context, s Storage, id string) error {
	m, err := ReadListed(ctx, s, id)
	if err == nil {
		err = checkRowsBriefly(ctx, s, m)
	}
	if errors.Is(err, errTimeIsUp) {
		return damaged("backup "+id, "an audit has missed one of its files")
	}
	return err
}

// cutAtHole shortens a stretch to the points before its first marked hole, and returns the cause as lost. A marker is only a hint,
// because the object may have come back.
func (st *stretch) cutAtHole(ctx context.Context, s Storage, markers []Entry) (lost, _ error) {
	t, last := st.history.Timeline, st.end.Round
	for _, marker := range markers {
		if marker.Name == st.base.ID {
			if err := recheckBase(ctx, s, st.base.ID); isLost(err) {
				st.end = Point{}
				return err, nil
			} else if err != nil {
				return nil, err
			}
		}
		if n, _ := strconv.ParseUint(marker.Name, 10, 64); st.base.Start < n && n <= last {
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

// pruneHoles deletes the markers that History.Prune makes unnecessary.
func pruneHoles(ctx context.Context, s Storage, t Timeline, exists func(id string) bool, keepAfter uint64) error {
	markers, err := s.List(ctx, t.dir(holesDir))
	for _, marker := range markers {
		if round, _ := strconv.ParseUint(marker.Name, 10, 64); err == nil && (keepAfter == 0 || round <= keepAfter && !exists(marker.Name)) {
			err = s.Delete(ctx, t.dir(holesDir+"/"+marker.Name))
		}
	}
	return err
}
