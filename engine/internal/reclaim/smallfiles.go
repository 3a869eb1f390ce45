package reclaim

import (
	"context"
	"errors"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lsm"
)

// Pebble merges only files whose keys overlap. Suppose that a log with ascending keys gets one row for each flush that other writes
// cause. Each flush then leaves a blob file of one value, and perhaps a table of one key, and neither holds any garbage.
//
// The Reclaimer therefore counts the small files of each region. It sorts the values of a region that has too many for its size, which
// leaves one blob file for each table, and full tables. A file that several regions share counts for each in part. Those that are
// sorted pass their part on to the others.
//
// Ingestions leave small tables too. Releases up to 0.7.0 made a table of each chunk of a Raft snapshot, and a small shard still fills only
// part of one. Runs of such tables are sorted in the same way. Each installed snapshot also adds a few tiny tables to the local space.
//
// Sorting does not always help. Files end at the edges of the stripes, so a region whose stripes have been emptied stays crowded.
// Each merge asks for another pass, so an idle store would merge for ever. After a merge without gain, the Reclaimer therefore waits
// for more small files.
const (
	// smallPerFlush is how many times larger than a small file the memtable is. A flush that is cut at all stripes has larger files.
	smallPerFlush = 64
	// copiedPerFlush bounds the cost of merging: at most this part of a memtable is copied to remove one small file.
	copiedPerFlush = 8
	// leastMerged is the number of small files that is worth a flush and a compaction.
	leastMerged = 16
	// smallPerFull is how many times larger than a small ingested table a full one is. A run needs at least so many small tables, and is
	// merged in steps of so many full tables.
	smallPerFull = 4
)

// isSmall takes the uncompressed size of values, so that a load does not seem slow because it compresses well.
func (r *Reclaimer) isSmall(bytes uint64) bool { return bytes < uint64(r.FlushBytes()/smallPerFlush) }

func (r *Reclaimer) isSmallTable(t *lsm.Table) bool {
	bytes := t.Bytes
	for _, size := range t.References {
		bytes += size
	}
	return r.isSmall(bytes)
}

func (r *Reclaimer) isSmallIngested(t *lsm.Table) bool {
	return t.Ingested && t.Bytes < r.IngestedBytes()/smallPerFull
}

// isCrowded reports whether the small files of a region are worth copying all of its bytes.
func (r *Reclaimer) isCrowded(g region) bool {
	return g.smallFiles >= max(leastMerged, g.bytes/float64(r.FlushBytes()/copiedPerFlush))
}

// ingestedRuns returns the runs of small ingested tables of data that are worth merging.
func (r *Reclaimer) ingestedRuns(inv *lsm.Inventory) []region {
	runs := []region{{}}
	for _, t := range lastLevelIn(inv, allData()) {
		run, small := &runs[len(runs)-1], r.isSmallIngested(&t)
		if small {
			run.Range = run.Hull(t.Range)
			run.bytes += float64(t.Bytes)
			run.smallFiles++
		}
		if run.smallFiles > 0 && (!small || run.bytes >= float64(smallPerFull*r.IngestedBytes())) {
			runs = append(runs, region{})
		}
	}
	return slices.DeleteFunc(runs, func(run region) bool { return run.smallFiles < smallPerFull })
}

// localRegion returns the local space as one region. Only ingested tables count as small, because Pebble merges those of flushes.
func (r *Reclaimer) localRegion(inv *lsm.Inventory) region {
	g := region{Range: lsm.Range{Lo: []byte{layout.SpaceLocal}, Hi: []byte{layout.DataStart}}}
	for i := range inv.Tables {
		if t := &inv.Tables[i]; g.Contains(t.Range) {
			g.bytes += float64(t.Bytes)
			if t.Level > 0 && r.isSmallIngested(t) {
				g.smallFiles++
			}
		}
	}
	return g
}

// crowdedRegions returns the regions of data whose small files are worth merging.
func (r *Reclaimer) crowdedRegions(inv *lsm.Inventory) []region {
	users := make(map[uint64]int) // how many tables refer to each small blob file
	for _, b := range inv.Blobs {
		if r.isSmall(b.Values) {
			users[b.ID] = 0
		}
	}
	for i := range inv.Tables {
		for id := range inv.Tables[i].References {
			if _, small := users[id]; small {
				users[id]++
			}
		}
	}
	regions := regionsOf(inv, uint64(r.TableBytes), func(t *lsm.Table) (files float64) {
		if r.isSmallTable(t) {
			files++
		}
		for id := range t.References {
			if n := users[id]; n > 0 {
				files += 1 / float64(n)
			}
		}
		return files
	})
	return slices.DeleteFunc(regions, func(g region) bool { return !layout.IsDataKey(g.Lo) || !r.isCrowded(g) })
}

func (r *Reclaimer) countFiles() uint64 {
	m := r.DB.Metrics()
	return uint64(m.Total().TablesCount) + m.BlobFiles.LiveCount
}

// mergeNewFiles merges small files if the store has gained many files since the last check. Listing all tables is too costly to
// repeat after each flush.
func (r *Reclaimer) mergeNewFiles(ctx context.Context) {
	files := r.countFiles()
	r.loop.files = min(r.loop.files, files)
	if files >= r.loop.files+max(leastMerged, r.loop.files/8) {
		r.mergeFiles(ctx, true)
	}
}

// mergeFiles sorts the crowded regions, and reports whether it has sorted any. Merging a terabyte takes hours. So if shares is set,
// repacks get their turns in between, and mergeFiles stops when a pass may be due. The next tick continues.
func (r *Reclaimer) mergeFiles(ctx context.Context, shares bool) (merged bool) {
	if !r.maySort(ctx) {
		r.loop.files = 0 // the next tick tries again
		return false
	}
	began, paused := r.State.Now(), false
	defer func() {
		r.loop.files = 0
		if !paused {
			r.loop.files = r.countFiles()
		}
	}()
	crowded, small := r.findCrowded()
	r.loop.unmergeable = min(r.loop.unmergeable, small)
	if small < r.loop.unmergeable+leastMerged {
		return false
	}
	before, failed := small, false
	// Tables that reach the last level with nothing below them keep their files. The second round finds them there.
	for round := 0; round < 2 && len(crowded) > 0; round++ {
		for _, g := range crowded {
			paused = !r.maySort(ctx) || shares && r.State.Now()-began > MaxInterval
			if paused {
				return merged
			}
			merge := r.sortStep
			if !layout.IsDataKey(g.Lo) {
				merge = r.mergeLocal
			}
			switch err := merge(ctx, g.Range); {
			case errors.Is(err, errBusy):
				return merged
			case err != nil:
				failed = true
			default:
				merged = true
				r.NoteWrite() // the old copies in larger files are garbage now
			}
			if shares {
				r.Repack(ctx)
			}
		}
		crowded, small = r.findCrowded()
	}
	if !failed && small > before-1 {
		r.loop.unmergeable = small
	}
	return merged
}

// mergeLocal merges all tables of the local space, which is the range keys. Its records cannot be moved, because newer ones may be outside
// of Pebble. Instead, it deletes a key that never exists at each end. A compaction of those tombstones takes all tables between them.
func (r *Reclaimer) mergeLocal(ctx context.Context, keys lsm.Range) error {
	if _, err := r.checkSort(keys); err != nil {
		return err
	}
	r.deferrable.Add(1)
	defer r.deferrable.Add(-1)
	first, last := []byte{layout.SpaceLocal, 0}, []byte{layout.SpaceLocal, 0xff}
	err := r.writeUnlogged(ctx, func(b *pebble.Batch) error { return errors.Join(b.Delete(first, nil), b.Delete(last, nil)) })
	if err != nil {
		return err
	}
	return r.Compact(ctx, lsm.Range{Lo: first, Hi: last})
}

// findCrowded returns the crowded regions and the number of their small files. It finds none if the tables cannot be listed.
func (r *Reclaimer) findCrowded() (crowded []region, small float64) {
	inv, err := lsm.Take(r.DB)
	if err != nil {
		return nil, 0
	}
	crowded = append(r.crowdedRegions(inv), r.ingestedRuns(inv)...)
	if local := r.localRegion(inv); r.isCrowded(local) {
		crowded = append(crowded, local)
	}
	for i := range crowded {
		small += crowded[i].smallFiles
	}
	return crowded, small
}
