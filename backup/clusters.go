package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

// Several clusters may have used one location: a test cluster with the settings of production, a cluster that was built again, or a
// copy beside its original. That only one of them has what a request asks for does not make it the right one. So each choice for which
// the caller has named neither a backup nor a timeline is compared with the other clusters (H11).
//
// Suppose that A writes until Monday, and B is initialized on Tuesday. Then B has probably taken A's place, and "the newest" means B.
// But if A also writes on Wednesday, the newest is a matter of chance. B's oldest backup cannot stand in for its init, because
// retention moves it forward, past the last backup of a slower neighbour. Even after Monday, A may only be waiting for its next turn,
// so the choice of B always comes with a note.

// otherCluster is a timeline or a backup that does not come from the chosen cluster.
type otherCluster struct {
	what   string
	backup *Manifest // for a timeline, one that its cluster could have made
	since  time.Time // it is known to have had no data of its own before
	until  time.Time // of its last data at the location
}

// neighbours is a chosen backup, and what other clusters have at its location.
type neighbours struct {
	chosen string
	others []otherCluster
	// created is the time of the chosen cluster's init if hasInit. Otherwise it is the earliest time at which that is known to have existed.
	created time.Time
	hasInit bool
}

// neighboursOf takes a backup with its timeline, which may be nil.
func (c *chooser) neighboursOf(ctx context.Context, m *Manifest, own *History) (*neighbours, error) {
	line := lineOf(own, c.histories)
	n := &neighbours{chosen: describeBackup(m), others: c.otherTimelines(ctx, m, own, line)}
	n.created = m.Moment
	initMS := m.Origin.InitMS
	if own != nil {
		n.chosen = fmt.Sprintf("backup %s in timeline %s", m.ID, own)
		n.created, initMS = own.Newest.Begun, cmp.Or(initMS, own.firstBackup().Origin.InitMS)
	}
	if initMS != 0 {
		n.created, n.hasInit = time.UnixMilli(int64(initMS)), true
	}
	for _, id := range c.recent {
		if id == m.ID {
			continue
		}
		isOwn, err := c.addBackup(ctx, n, id, m, func(h *History) bool { return h.sharesCluster(m, own, line) })
		if err != nil {
			return nil, err
		}
		made, _ := ParseID(id) // it was listed as an id
		if isOwn && !n.hasInit && made.Before(n.created) {
			n.created = made
		}
	}
	return n, nil
}

// addBackup reports whether a backup is from the cluster of m. If not, it becomes one of the others, unless its timeline stands for it or
// it cannot be restored.
func (c *chooser) addBackup(ctx context.Context, n *neighbours, id string, m *Manifest, isOwn func(*History) bool) (bool, error) {
	if h := c.historyOf(id); h != nil {
		return isOwn(h), nil
	}
	other, err := ReadListed(ctx, c.storage, id)
	switch {
	case isLost(err):
		return false, nil
	case err != nil:
		return false, fmt.Errorf("find the cluster of backup %s: %w; try again, or give an ID", id, err)
	case other.Cluster == m.Cluster && sameInit(m, other, notKnownEarlier):
		return true, nil
	}
	n.others = append(n.others, otherCluster{describeBackup(other), other, time.UnixMilli(int64(other.Origin.InitMS)), other.Moment})
	return false, nil
}

// check fails if the caller may mean another cluster. asked is the time to restore, or zero for the newest state. A cluster that began
// after that time cannot be meant, and one that has not written since the chosen cluster's init only causes a note. If that init is
// unknown, only a caller that changes nothing may guess.
func (n *neighbours) check(url string, asked time.Time, mayGuess bool) (notes []string, _ error) {
	for _, other := range n.others {
		switch {
		case !asked.IsZero() && asked.Before(other.since):
			notes = []string{"another cluster began after that time, and has written " + other.what}
		case !other.until.Before(n.created), !n.hasInit && !mayGuess:
			return nil, n.errAmbiguous(url, other)
		default:
			notes = []string{"another cluster has used this location earlier, and has written " + other.what}
		}
	}
	return notes, nil
}

func (n *neighbours) errAmbiguous(url string, other otherCluster) error {
	return fmt.Errorf("%w: the choice is ambiguous, because different clusters have written %s and %s: "+
		"add the ID of a backup from `shardctl backup list %s`", ErrLocation, n.chosen, other.what, url)
}

// checkCluster is neighbours.check for a restore of backup m. own is its timeline, or nil.
func (c *chooser) checkCluster(ctx context.Context, m *Manifest, own *History, asked time.Time) (notes []string, _ error) {
	n, err := c.neighboursOf(ctx, m, own)
	if err != nil {
		return nil, err
	}
	return n.check(c.storage.URL(), asked, false)
}

func notKnownEarlier(*Manifest) bool { return false }

func describeBackup(m *Manifest) string {
	return fmt.Sprintf("backup %s (cluster %.8s)", m.ID, m.Cluster)
}

// otherTimelines leaves out those that cannot be restored.
func (c *chooser) otherTimelines(ctx context.Context, m *Manifest, own *History, line []*History) (others []otherCluster) {
	for _, h := range c.histories {
		if h.Newest == nil || h.sharesCluster(m, own, line) || !c.mayHaveBase(ctx, h) {
			continue
		}
		other := otherCluster{"timeline " + h.String(), h.firstBackup(), h.Init, h.Newest.Point().Time}
		isCopy := own != nil && slices.ContainsFunc(h.Succeeds, func(p Predecessor) bool { return p.Timeline == own.Timeline })
		if isCopy {
			other.since = h.Newest.Begun
		}
		others = append(others, other)
	}
	return others
}

// sharesCluster reports whether one cluster has written h and a backup. Only the backup's timeline can tell a copy from its original.
func (h *History) sharesCluster(m *Manifest, own *History, line []*History) bool {
	if own == nil {
		return h.Newest.Cluster == m.Cluster && sameInit(m, h.firstBackup(), notKnownEarlier)
	}
	return slices.Contains(line, h)
}

// firstBackup returns what a backup from the beginning of a timeline would say about its cluster.
func (h *History) firstBackup() *Manifest {
	r := h.Newest
	return &Manifest{ID: NewID(r.Begun), Cluster: r.Cluster, Moment: r.Begun, Origin: Origin{InitMS: uint64(max(h.Init.UnixMilli(), 0))}}
}

// lineOf returns a timeline with its ancestors and descendants. Each timeline names only its latest ancestors.
func lineOf(own *History, all []*History) []*History {
	if own == nil {
		return nil
	}
	reach := func(linked func(from, to *History) (Predecessor, bool)) []*History {
		found := []*History{own}
		for i := 0; i < len(found); i++ {
			for _, h := range all {
				if _, ok := linked(found[i], h); ok && !slices.Contains(found, h) {
					found = append(found, h)
				}
			}
		}
		return found
	}
	precedes := func(h, next *History) (Predecessor, bool) { return next.Follows(h) }
	return append(reach((*History).Follows), reach(precedes)...)
}

// historyOf returns the readable timeline that has named a backup, or nil.
func (c *chooser) historyOf(id string) *History {
	for _, h := range c.histories {
		if h.Newest != nil && h.HasBase(id) {
			return h
		}
	}
	return nil
}

// findToVerify returns the backup with an id. Without one it returns the newest, unless the caller may mean another cluster's. A cluster
// that has backups at the location means its own.
func findToVerify(ctx context.Context, s Storage, id string, isOwn func(*Manifest) bool) (_ *Manifest, notes []string, _ error) {
	m, err := ReadManifest(ctx, s, id)
	if err != nil || id != "" || isOwn(m) {
		return m, nil, err
	}
	c, err := newChooser(ctx, s)
	if err != nil {
		return nil, nil, err
	}
	n, err := c.neighboursOf(ctx, m, c.historyOf(m.ID))
	if err != nil {
		return nil, nil, err
	}
	for _, other := range n.others {
		if isOwn(other.backup) {
			return nil, nil, n.errAmbiguous(s.URL(), other)
		}
	}
	notes, err = n.check(s.URL(), time.Time{}, true)
	return m, notes, err
}
