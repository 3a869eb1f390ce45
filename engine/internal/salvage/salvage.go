// Package salvage rewrites the damaged tables of a store at its start, before any replica runs. Pebble can neither compact a
// damaged table nor cut a range out of it, and every reader of the keys around the damage meets it again.
//
//	Find  The salvage finds the keys that cannot be read, and the replicas that own them.
//	Copy  It copies everything else into new tables. If a replica may have lost a record or a row, a damage record replaces its
//	      TruncatedState. Such a replica stays stopped, across restarts, until it is removed and created again.
//	Swap  One ingestion adds the new tables and removes the old ones. A crash before that leaves the store as it was.
//
// The local space, which holds the Raft logs and states of many replicas, is rewritten as a whole (local.go). Data is rewritten
// only where a table is known to be damaged (data.go). The salvage never invents or guesses a record.
package salvage

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/ingest"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
)

// tableBytes is the approximate size of the new tables.
const tableBytes = 4 << 20

// Config has the dependencies of a salvage.
type Config struct {
	DB     *pebble.DB
	Dir    storefs.Dir
	Events *eventlog.Log
	Ingest func(files []string, span pebble.KeyRange) error
	Known  func() []string    // the names of the files that are known to be damaged
	Lost   prometheus.Counter // replicas that have lost records of the local space

	Version     clusterversion.Version // the cluster version, which decides the format of the new tables
	HasExpiries bool                   // the directory's format has an expiry index
}

// salvager is the state of one call of Run.
type salvager struct {
	Config
	shards  []base.ShardID        // the shards that have a ReplicaMark, ascending
	live    map[base.ShardID]bool // whether the mark names a replica
	checked map[string]error      // results of checkFile
}

// Run rewrites everything that is damaged, and returns how many replicas have lost records or rows. Nothing else may write
// meanwhile, and all Raft entries must be in Pebble.
func Run(cfg Config) (lost int, err error) {
	s := &salvager{Config: cfg, live: make(map[base.ShardID]bool), checked: make(map[string]error)}
	if lost, err = s.local(); err != nil {
		return 0, err
	}
	more, err := s.data(s.Known())
	return lost + more, err
}

// replace replaces the keys in [lo, hi) by the rows that fill writes.
func (s *salvager) replace(lo, hi []byte, fill func(w *ingest.Writer) error) error {
	dir := storefs.Dir{FS: s.Dir.FS, Path: s.Dir.PathJoin(s.Dir.Path, ingest.StagingDir, "salvage")}
	if err := errors.Join(dir.RemoveAll(dir.Path), dir.MkdirAll(dir.Path, 0o755)); err != nil {
		return err
	}
	w := &ingest.Writer{Dir: dir, Version: s.Version, TableBytes: tableBytes}
	err := errors.Join(fill(w), w.EndTable())
	if err == nil {
		err = s.Ingest(w.Files, pebble.KeyRange{Start: lo, End: hi})
	}
	return errors.Join(err, dir.RemoveAll(dir.Path))
}

// checkFile verifies all blocks of a table or a blob file. A file that a compaction has deleted meanwhile counts as intact.
func (s *salvager) checkFile(name string) error {
	err, known := s.checked[name]
	if known {
		return err
	}
	err = sst.CheckFile(context.Background(), s.Dir.FS, s.Dir.File(name), nil)
	if err = storefs.IgnoreMissing(err); err != nil {
		err = fmt.Errorf("file %s: %w", name, err)
	}
	s.checked[name] = err
	return err
}

// stretch is a readable range of keys. If last is not nil, the range ends with that key, and damage follows it.
type stretch struct{ lo, hi, last []byte }

// copyRows calls f for each row of a stretch.
func copyRows(db *pebble.DB, p stretch, f func(k, v []byte) error) error {
	return lsm.Iterate(db, p.lo, p.hi, func(it *pebble.Iterator) error {
		for ok := it.First(); ok; ok = it.Next() {
			v, err := it.ValueAndErr()
			if err == nil {
				err = f(it.Key(), v)
			}
			if err != nil || p.last != nil && bytes.Equal(it.Key(), p.last) { // after last, Next would meet the damage
				return err
			}
		}
		return nil
	})
}

// readTo reads the rows of [lo, hi) up to the first error. It returns the key of the last row that it could read, or nil.
func readTo(db *pebble.DB, lo, hi []byte) (last []byte, err error) {
	err = copyRows(db, stretch{lo: lo, hi: hi}, func(k, _ []byte) error {
		last = append(last[:0], k...)
		return nil
	})
	return last, err
}
