package node

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/placement"
)

// The meta leader records every reported descriptor that is newer than the one in the index. A replica has applied it, so
// it is true. If a write fails, the descriptor stays in line, because a report contains a change only once.

// indexUpdates is the meta leader's knowledge of the index in the meta shard.
type indexUpdates struct {
	m       *member
	wake    chan struct{} // capacity 1
	changed func()        // called when there is something to record; may be nil

	mu struct {
		sync.Mutex
		term   uint64                      // of the meta leadership
		known  map[base.ShardID]base.Epoch // what the index holds at least; nil: not read in this term
		behind map[base.ShardID]*base.Descriptor
	}
}

func newIndexUpdates(m *member) *indexUpdates {
	return &indexUpdates{m: m, wake: make(chan struct{}, 1)}
}

// add takes descriptors of a report in.
func (x *indexUpdates) add(term uint64, states []placement.ReplicaState) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if term < x.mu.term {
		return
	}
	if x.mu.term != term {
		x.mu.term, x.mu.known, x.mu.behind = term, nil, nil
	}
	for _, st := range states {
		d := st.Desc
		if x.mu.known != nil {
			if have, ok := x.mu.known[d.Shard]; ok && !d.Epoch.Newer(have) {
				continue
			}
		}
		if old, ok := x.mu.behind[d.Shard]; ok && !d.Epoch.Newer(old.Epoch) {
			continue
		}
		if x.mu.behind == nil {
			x.mu.behind = make(map[base.ShardID]*base.Descriptor)
		}
		x.mu.behind[d.Shard] = d
	}
	if len(x.mu.behind) > 0 {
		poke(x.wake)
		if x.changed != nil {
			x.changed()
		}
	}
}

// learn has the index record descriptors that a leader has just applied, before the next report of that leader.
func (x *indexUpdates) learn(encoded [][]byte) {
	term, leads := x.m.meta.Leads()
	if !leads {
		return
	}
	var states []placement.ReplicaState
	for _, b := range encoded {
		if d, rest, err := base.DecodeDescriptor(b); err == nil && len(rest) == 0 {
			states = append(states, placement.ReplicaState{Desc: d})
		}
	}
	x.add(term, states)
}

// take returns the descriptors to record. read has the epochs in the index, if it had to be read.
func (x *indexUpdates) take(term uint64, read map[base.ShardID]base.Epoch) []*base.Descriptor {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.term != term {
		return nil
	}
	if x.mu.known == nil {
		x.mu.known = read
	}
	out := make([]*base.Descriptor, 0, len(x.mu.behind))
	for id, d := range x.mu.behind {
		if have, ok := x.mu.known[id]; ok && !d.Epoch.Newer(have) {
			delete(x.mu.behind, id)
			continue
		}
		out = append(out, d)
	}
	return out
}

// recorded removes a recorded descriptor from the line.
func (x *indexUpdates) recorded(term uint64, d *base.Descriptor) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.term != term {
		return
	}
	if have, ok := x.mu.known[d.Shard]; !ok || d.Epoch.Newer(have) {
		x.mu.known[d.Shard] = d.Epoch
	}
	if x.mu.behind[d.Shard] == d {
		delete(x.mu.behind, d.Shard)
	}
}

// state returns the term and whether the index must be read first.
func (x *indexUpdates) state() (term uint64, unread bool, behind int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.mu.term, x.mu.known == nil, len(x.mu.behind)
}

const (
	indexRetry   = time.Second
	indexTimeout = 10 * time.Second
)

// run records reported changes in the index while this node leads the meta shard.
func (x *indexUpdates) run(ctx context.Context) {
	var last string
	for {
		select {
		case <-x.wake:
		case <-ctx.Done():
			return
		}
		for ctx.Err() == nil {
			err := x.update(ctx)
			if err == nil {
				last = ""
				break
			}
			if text := err.Error(); text != last && ctx.Err() == nil && !errors.Is(err, errNoMetaLeader) {
				last = text
				x.m.log.Warn("record descriptors: will be repeated", "err", err)
			}
			pause(ctx, indexRetry)
		}
	}
}

var errNoMetaLeader = errors.New("this node does not lead the meta shard now")

// update records the waiting descriptors once.
func (x *indexUpdates) update(ctx context.Context) error {
	m := x.m
	term, unread, behind := x.state()
	if behind == 0 {
		return nil
	}
	switch now, leads := m.meta.Leads(); {
	case now > term || now == 0: // 0: it has no replica of the meta shard any more
		return nil // the new leader gets full reports
	case !leads || now != term:
		return errNoMetaLeader // it may lead on in this term, and nobody reports the same change again
	}
	ctx, cancel := context.WithTimeout(ctx, indexTimeout)
	defer cancel()
	var read map[base.ShardID]base.Epoch
	if unread {
		var err error
		if read, err = m.dir.Epochs(ctx); err != nil {
			return err
		}
	}
	return m.dir.PutDescriptors(ctx, x.take(term, read), func(d *base.Descriptor) {
		x.recorded(term, d)
		m.n.metrics.indexed.Inc()
	})
}

// pause waits, or returns early with ctx.
func pause(ctx context.Context, d time.Duration) { pauseUnless(ctx, d, nil) }

// pauseUnless waits like pause, but at most until news arrives.
func pauseUnless(ctx context.Context, d time.Duration, news <-chan struct{}) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-news:
	case <-ctx.Done():
	}
}

// poke leaves word in a channel of capacity 1. It never blocks.
func poke(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
