package simulator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/feed"
)

// The audit reads each round as it appears, and applies it to a map. So it checks every restore point, and knows the rows that a
// restore or a standby must have. It never looks at the time of a point, because the nodes' clocks are wrong on purpose. A point's
// cut lies between two instants instead: the publication of the point before it, and its own.

// publication is the instant at which the index of a round first reached the destination.
type publication struct {
	time time.Time
	// What was acknowledged by then.
	chain     int64
	transfers []int64
}

// point is a restore point.
type point struct {
	publication
	round uint64
	rows  workload.Rows // without those of keyspaces
}

// audit checks the rounds until ctx ends. rows are those from before the first round.
func (a *archive) audit(ctx context.Context, rows workload.Rows) {
	storage, err := backup.Open(archiveURL, backup.WithS3Transport(a.backups.access, a.s3))
	if err != nil {
		a.timeline.Errorf("open the archive: %v", err)
		return
	}
	defer storage.Close()
	for chain := (backup.Chain{}); err == nil; {
		select {
		case <-a.published:
		case <-ctx.Done():
			return
		}
		a.mu.Lock()
		timeline, published := a.mu.timeline, a.mu.rounds
		a.mu.Unlock()
		chain.Timeline = timeline
		err = chain.Follow(context.Background(), storage, uint64(len(published)), func(r *backup.Round) error {
			if err := applyChanges(storage, r.Files(), rows); err != nil || r.Point().Round != r.Number {
				return err
			}
			p := point{published[r.Number-1], r.Number, maps.Clone(rows)}
			if len(r.Overlay) > 0 {
				a.count("archive: restore point with unresolved batches")
			}
			return errors.Join(applyChanges(storage, r.Overlay, p.rows), a.addPoint(p))
		})
		if err != nil {
			a.timeline.Errorf("round %d of the archive: %v", chain.Round, err)
		}
	}
}

func applyChanges(storage backup.Storage, files backup.Stream, rows workload.Rows) error {
	for _, f := range files {
		if err := backup.ReadChanges(context.Background(), storage, f, func(e *feed.Event) error {
			switch key := string(e.Key[1:]); {
			case e.Kind == feed.DeleteRange:
				maps.DeleteFunc(rows, func(k, _ string) bool { return k >= key && string(e.Key[:1])+k < string(e.Value) })
			case e.Kind == feed.Delete || e.Expiry != 0:
				delete(rows, key)
			default:
				rows[key] = string(e.Value)
			}
			return nil
		}); err != nil {
			return err
		}
	}
	dropKeyspaces(rows)
	return nil
}

// dropKeyspaces leaves out the rows that a scan may hide, and that a restore changes when it activates their keyspaces.
func dropKeyspaces(rows workload.Rows) {
	maps.DeleteFunc(rows, func(key, _ string) bool { return strings.HasPrefix(key, base.KeyspaceRoot) })
}

// addPoint fails unless the rows of a new restore point are a state that the cluster had after the point before it.
func (a *archive) addPoint(p point) error {
	before := a.newestPoint()
	a.count("archive: restore point")
	a.mu.Lock()
	a.mu.points = append(a.mu.points, p)
	a.mu.Unlock()
	return errors.Join(
		p.rows.CheckTransactions(before.rows),
		a.chain.CheckRows(p.rows, before.chain, p.chain),
		a.transfers.CheckRows(p.rows, before.transfers, p.transfers),
	)
}

func (a *archive) points() []point {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.points
}

func (a *archive) newestPoint() point {
	points := a.points()
	return points[len(points)-1]
}

// rowsAt returns the rows of a restore point that has been published.
func (a *archive) rowsAt(round uint64) (workload.Rows, error) {
	time.Sleep(time.Millisecond) // the audit takes no virtual time
	for _, p := range a.points() {
		if p.round == round {
			return p.rows, nil
		}
	}
	return nil, fmt.Errorf("round %d is no restore point", round)
}
