package simulator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Two consumers read the feed of all keys during the storms. One follows it from the first base to the end of the timeline. The
// other starts with all rows again and again. Both break off now and then, and resume from their last cursor.

// consumer keeps a copy of all keys, but for those that the audit leaves out too.
type consumer struct {
	archive *archive
	db      *client.DB
	dice    dice

	rows   workload.Rows
	cursor string
	marks  map[uint64]workload.Rows // by round
	round  uint64                   // of the last mark
}

// startConsumers returns a function that waits for the end of the timeline, and returns the rows that the first has had at each mark.
func (s *simulation) startConsumers() (finish func() map[uint64]workload.Rows) {
	a := s.archive
	newConsumer := func(d dice) *consumer {
		return &consumer{archive: a, db: s.db, dice: d, rows: workload.Rows{}, marks: map[uint64]workload.Rows{}}
	}
	own := a.consumerDice
	steady, ended := newConsumer(own.fork()), make(chan error, 1)
	ctx, cancel := context.WithCancel(context.Background())
	newcomers, stopNewcomers := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { ended <- steady.follow(ctx, -1) })
	running.Go(func() {
		for ctxutil.Sleep(newcomers, own.between(time.Second, 2*time.Minute)) {
			if err := newConsumer(own).follow(newcomers, 3); err != nil && newcomers.Err() == nil && !hasNoTimeline(err) {
				a.timeline.Errorf("a new feed: %v", err)
			}
		}
	})
	s.t.Cleanup(func() {
		cancel()
		running.Wait()
	})
	return func() map[uint64]workload.Rows {
		stopNewcomers()
		select {
		case err := <-ended:
			if newest := a.newestPoint().round; !hasNoTimeline(err) || steady.round != newest {
				a.timeline.Errorf("the feed has ended at round %d, and the archive at round %d: %v", steady.round, newest, err)
			}
			return steady.marks
		case <-time.After(3 * time.Minute):
			a.timeline.Errorf("the feed has not noticed the end of its timeline")
			return nil
		}
	}
}

// hasNoTimeline reports whether a feed has failed because the simulation has removed the schedule.
func hasNoTimeline(err error) bool {
	return errors.Is(err, client.ErrChangesLost) && strings.Contains(err.Error(), "was changed or removed") ||
		errors.Is(err, client.ErrInvalid) && strings.Contains(err.Error(), "has no archive")
}

// follow reads the feed until it has had so many marks, or has failed.
func (c *consumer) follow(ctx context.Context, marks int) error {
	for len(c.marks) != marks {
		for change, err := range c.db.All().Changes(ctx, client.AfterCursor(c.cursor)) {
			if err == nil {
				err = c.apply(change)
			}
			if err != nil {
				return err
			}
			if change.Cursor == "" {
				continue
			}
			c.cursor = change.Cursor
			if len(c.marks) == marks || c.dice.oneIn(8) {
				break
			}
		}
	}
	return nil
}

func (c *consumer) apply(change client.Change) error {
	switch key := string(change.Key); {
	case change.Kind == client.EventStalled:
	case change.Kind == client.EventMark:
		return c.checkMark(change.Point)
	case change.Kind == client.EventDeleteRange, change.Kind == client.EventReset:
		if change.Kind == client.EventReset && c.round != 0 {
			c.archive.count("feed: image")
		}
		maps.DeleteFunc(c.rows, func(k, _ string) bool { return k >= key && (change.End == nil || k < string(change.End)) })
	case change.Kind == client.EventDelete, !change.Expires.IsZero():
		delete(c.rows, key)
	default:
		c.rows[key] = string(change.Value)
	}
	return nil
}

// checkMark fails unless the mark is that of the next restore point, and the rows are those that a restore must have.
func (c *consumer) checkMark(point string) error {
	round, err := strconv.ParseUint(point[strings.Index(point, "/")+1:], 10, 64)
	if err != nil {
		return err
	}
	want, err := c.archive.rowsAt(round)
	if err != nil {
		return err
	}
	for _, p := range c.archive.points() {
		if round <= c.round || c.round != 0 && c.round < p.round && p.round < round {
			return fmt.Errorf("the mark of round %d follows that of round %d", round, c.round)
		}
	}
	dropKeyspaces(c.rows)
	if err := c.rows.Compare(want); err != nil {
		return fmt.Errorf("the rows at the mark of %s: %w", point, err)
	}
	c.round, c.marks[round] = round, maps.Clone(c.rows)
	c.archive.count("feed: mark")
	return nil
}
