package backup

import (
	"context"
	"fmt"
	"slices"
	"time"
)

// Several clusters may have used one location: a test cluster with the settings of production, a cluster that was built again, or a
// copy beside its original. That only one of them has what a request asks for does not make it the right one. So each choice for which
// the caller has named neither a backup nor a timeline passes checkCluster (H11).

// otherCluster is a timeline or a backup that does not come from the chosen cluster.
type otherCluster struct {
	what  string
	since time.Time // it is known to have had no data of its own before
}

// checkCluster fails if the caller may mean another cluster than that of backup m. own is the timeline of m, or nil. asked is the time
// to restore, or zero for the newest state. A cluster that began after that time cannot be meant, and only causes a note.
func (c *chooser) checkCluster(ctx context.Context, m *Manifest, own *History, asked time.Time) (notes []string, _ error) {
	backups, err := c.otherBackups(ctx, m)
	if err != nil {
		return nil, err
	}
	chosen := describeBackup(m)
	if own != nil {
		chosen = fmt.Sprintf("backup %s in timeline %s", m.ID, own)
	}
	for _, other := range append(c.otherTimelines(ctx, m, own), backups...) {
		if asked.IsZero() || !asked.Before(other.since) {
			return nil, fmt.Errorf("%w: the choice is ambiguous, because different clusters have written %s and %s: "+
				"add the ID of a backup from `shardctl backup list %s`", ErrLocation, chosen, other.what, c.storage.URL())
		}
		notes = []string{"another cluster began after that time, and has written " + other.what}
	}
	return notes, nil
}

func notKnownEarlier(*Manifest) bool { return false }

func describeBackup(m *Manifest) string {
	return fmt.Sprintf("backup %s (cluster %.8s)", m.ID, m.Cluster)
}

// otherTimelines leaves out those that cannot be restored.
func (c *chooser) otherTimelines(ctx context.Context, m *Manifest, own *History) (others []otherCluster) {
	line := lineOf(own, c.histories)
	for _, h := range c.histories {
		if h.Newest == nil || h.sharesCluster(m, own, line) || !c.mayHaveBase(ctx, h) {
			continue
		}
		other := otherCluster{"timeline " + h.String(), h.Init}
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
		begun := &Manifest{Moment: h.Newest.Begun, Origin: Origin{InitMS: uint64(max(h.Init.UnixMilli(), 0))}}
		return h.Newest.Cluster == m.Cluster && sameInit(m, begun, notKnownEarlier)
	}
	return slices.Contains(line, h)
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

// otherBackups looks at the recent backups that belong to no timeline, and leaves out those that cannot be restored.
func (c *chooser) otherBackups(ctx context.Context, m *Manifest) (others []otherCluster, _ error) {
	for _, id := range c.recent {
		if id == m.ID || c.historyOf(id) != nil {
			continue
		}
		switch other, err := ReadListed(ctx, c.storage, id); {
		case isLost(err):
		case err != nil:
			return nil, fmt.Errorf("find the cluster of backup %s: %w; try again, or give an ID", id, err)
		case other.Cluster != m.Cluster || !sameInit(m, other, notKnownEarlier):
			others = append(others, otherCluster{describeBackup(other), time.UnixMilli(int64(other.Origin.InitMS))})
		}
	}
	return others, nil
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

// findToVerify returns the backup with an id, or the newest if id is empty and the location has only one cluster's.
func findToVerify(ctx context.Context, s Storage, id string) (*Manifest, error) {
	m, err := ReadManifest(ctx, s, id)
	if err != nil || id != "" {
		return m, err
	}
	c, err := newChooser(ctx, s)
	if err != nil {
		return nil, err
	}
	_, err = c.checkCluster(ctx, m, c.historyOf(m.ID), time.Time{})
	return m, err
}
