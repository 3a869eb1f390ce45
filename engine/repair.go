package engine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sort"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/eventlog"
	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/replicas"
	"github.com/shardd/shardd/internal/base"
)

// Repair of damaged blob files. The rows of one blob file may belong to all shards of the store, and a damaged block costs only a
// few of them.
//
//	Locate    The damage goroutine reads the rows of the file. It announces a range for each shard that has lost some, and
//	          the layer above stops those replicas and has them replaced.
//	Evacuate  The rows that can be read are moved to new files.
//	Drop      Once the lost rows are deleted or overwritten, a compaction drops the last references and Pebble deletes the file.
//
// After a crash the file is still listed in DAMAGED, and the start rewrites what is left of it (salvagedata.go).
const (
	// The pause between two attempts doubles from the first of these to the second.
	minRepairPause, maxRepairPause = 2 * time.Second, time.Minute
	// loggedLostKeys is how many keys of lost rows the log names.
	loggedLostKeys = 20
)

// repairer is the part of an engine that gets rid of damaged blob files, and forgets the damaged files that are gone.
type repairer struct {
	e     *Engine
	lines eventlog.Limiter
}

func (r *repairer) run(ctx context.Context) {
	for {
		select {
		case <-r.e.damage.located:
		case <-ctx.Done():
			return
		}
		for pause := minRepairPause; r.poll(ctx) && sleep(ctx, pause, r.e.damage.located); {
			pause = min(2*pause, maxRepairPause)
		}
	}
}

// poll makes one attempt at each damaged blob file, and reports whether damaged files are left.
func (r *repairer) poll(ctx context.Context) (left bool) {
	d := &r.e.damage
	var err error
	for _, name := range d.damagedBlobs() {
		err = errors.Join(err, r.repair(ctx, name))
	}
	if err = errors.Join(err, d.forgetDeleted()); err != nil && ctx.Err() == nil {
		r.lines.Log(r.e.events, slog.LevelWarn, "a damaged file cannot be repaired now", err)
	}
	return len(d.CorruptFiles()) > 0 || d.hasDamagedValues()
}

func (r *repairer) repair(ctx context.Context, name string) error {
	e := r.e
	inv, err := takeInventory(e.db)
	if err != nil {
		return err
	}
	blob := inv.blob(name)
	if blob == nil {
		return nil
	}
	if err := e.mayCopy(blob.liveBytes()); err != nil {
		return fmt.Errorf("file %s: %w", name, err)
	}
	// More rows may be lost than at first: the damage may have grown, or the block cache may have hidden it.
	lost := newLostRows(e.db)
	err = e.mover.evacuate(ctx, inv, []listedBlob{*blob}, lost.add)
	for _, keys := range lost.ranges {
		e.damage.noteLost(e.path(name), keys)
	}
	if err != nil {
		return fmt.Errorf("file %s: %w", name, err)
	}
	return nil
}

// lostRowsOf returns the rows of a blob file that cannot be read. With an error there may be more of them.
func (r *repairer) lostRowsOf(inv *inventory, blob *listedBlob) ([]keyRangeOf, error) {
	lost := newLostRows(r.e.db)
	err := r.e.mover.eachRowIn(inv, []listedBlob{*blob}, func(key []byte, _ int, damage error) error {
		if damage != nil {
			lost.add(key)
		}
		return nil
	})
	if lost.count > 0 {
		r.e.events.Log(slog.LevelError, "rows in a damaged file cannot be read", slog.String("file", blob.file),
			slog.Int("rows", lost.count), slog.String("first_keys", fmt.Sprintf("%q", lost.first)))
	}
	return lost.ranges, err
}

// lostRows collects ascending keys into one range for each shard.
type lostRows struct {
	borders [][]byte // of the shards, ascending
	ranges  []keyRangeOf
	shard   int // the index in borders of the last key
	count   int
	first   [][]byte // user keys
}

func newLostRows(db *pebble.DB) *lostRows {
	l := &lostRows{}
	// A descriptor that cannot be read makes a range wider, and no key is missed for it.
	_ = replicas.ScanSpan(db, layout.SpanDesc, func(shard base.ShardID, v []byte) error {
		if d, err := layout.DecodeDescriptor(shard, v); err == nil {
			l.borders = append(l.borders, bytes.Clone(d.Start), bytes.Clone(d.End))
		}
		return nil
	})
	slices.SortFunc(l.borders, bytes.Compare)
	return l
}

func (l *lostRows) add(key []byte) {
	if l.count++; l.count <= loggedLostKeys {
		l.first = append(l.first, key[1:])
	}
	end := append(bytes.Clone(key), 0)
	shard := sort.Search(len(l.borders), func(i int) bool { return bytes.Compare(l.borders[i], key) > 0 })
	if n := len(l.ranges); n > 0 && shard == l.shard {
		l.ranges[n-1].hi = end
		return
	}
	l.ranges, l.shard = append(l.ranges, keyRangeOf{key, end}), shard
}
