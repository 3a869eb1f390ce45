package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/history"
)

const watchPrefix = "watch/"

func watchBoundaries() (keys [][]byte) {
	for i := range 10 {
		keys = append(keys, fmt.Appendf(nil, "%s%d/", watchPrefix, i))
	}
	return keys
}

// watchWorkload writes keys of several shards under two watches, one of which keeps going on from its cursor. judge compares
// their events with the writes, once those have stopped.
func (l *Transactions) watchWorkload(round int) (_ clientSet, judge func()) {
	keys := watchBoundaries()
	for i := range keys {
		keys[i] = fmt.Append(keys[i], round)
	}
	load, r := history.NewWatchLoad(keys), l.db.Prefix([]byte(watchPrefix))
	stopSteady, stopResumed := load.Watch(r, false), load.Watch(r, true)
	l.t.Cleanup(stopSteady)
	l.t.Cleanup(stopResumed)
	write := func(c *txnClient) {
		c.write("watch: write", func(ctx context.Context) error { return load.Write(ctx, c.db, c.rnd) })
	}
	catchUp := func(c *txnClient) { c.read("watch: catch up", load.CatchUp) }
	judge = func() {
		ctx, cancel := context.WithTimeout(l.t.Context(), WaitTimeout)
		defer cancel()
		err := load.CatchUp(ctx)
		stopSteady()
		stopResumed()
		if err := errors.Join(err, load.Check()); err != nil {
			l.t.Errorf("round %d: %v", round, err)
		}
		l.watched.rounds++
		changes := load.Count(client.EventPut) + load.Count(client.EventDelete) + load.Count(client.EventDeleteRange)
		l.watched.changes, l.watched.resets = l.watched.changes+changes, l.watched.resets+load.Count(client.EventReset)
		l.t.Logf("round %d: checked %d changes and %d marks of watches, with %d resets", round, changes,
			load.Count(client.EventMark), load.Count(client.EventReset))
	}
	return clientSet{
		name:     "watches",
		interval: 200 * time.Millisecond, clients: []func(*txnClient){write, write, catchUp}, work: []string{"watch: catch up", "watch: write"},
	}, judge
}

// reportWatches fails if the checker has had nothing to judge: watches that only ever began again would pass it.
func (l *Transactions) reportWatches() {
	l.t.Helper()
	l.t.Logf("watches: %d changes were checked for holes, repetitions and disorder; %d resets", l.watched.changes, l.watched.resets)
	if l.watched.changes == 0 {
		l.t.Error("no watch has delivered a change")
	}
}
