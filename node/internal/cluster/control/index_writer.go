package control

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/node/internal/cluster"
	"github.com/shardd/shardd/placement"
	"github.com/shardd/shardd/placement/plan"
)

const (
	indexRetry   = time.Second
	indexTimeout = 10 * time.Second
)

var errNoMetaLeader = errors.New("this node does not lead the meta shard now")

// metaLeadership reports whether this node leads the meta shard, and in which term.
type metaLeadership interface {
	Leads() (term uint64, ok bool)
}

// IndexWriter keeps the shard index in the meta shard up to date. It writes every reported descriptor that is newer than the
// indexed descriptor. That is safe because a replica has applied the descriptor. After a failed write the descriptor stays
// queued, because a node reports each change only once.
type IndexWriter struct {
	meta    metaLeadership
	dir     *placement.Directory
	changed cluster.Wakeup
	written prometheus.Counter
	log     *slog.Logger
	wake    chan struct{} // capacity 1

	mu struct {
		sync.Mutex
		term   uint64                      // of the meta shard
		known  map[base.ShardID]base.Epoch // lower bounds of the indexed epochs; nil: not read in this term
		queued map[base.ShardID]*base.Descriptor
	}
}

// NewIndexWriter returns an IndexWriter. It pokes changed when it has queued a descriptor.
func NewIndexWriter(meta metaLeadership, dir *placement.Directory, changed cluster.Wakeup, written prometheus.Counter,
	log *slog.Logger) *IndexWriter {
	return &IndexWriter{meta: meta, dir: dir, changed: changed, written: written, log: log, wake: make(chan struct{}, 1)}
}

// add queues the descriptors of a report that may be newer than the index.
func (x *IndexWriter) add(term uint64, replicas []plan.ReplicaReport) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if term < x.mu.term {
		return
	}
	if x.mu.term != term {
		x.mu.term, x.mu.known, x.mu.queued = term, nil, nil
	}
	for i := range replicas {
		d := replicas[i].Desc
		if d == nil {
			continue
		}
		if have, ok := x.mu.known[d.Shard]; ok && !d.Epoch.Newer(have) {
			continue
		}
		if old, ok := x.mu.queued[d.Shard]; ok && !d.Epoch.Newer(old.Epoch) {
			continue
		}
		if x.mu.queued == nil {
			x.mu.queued = make(map[base.ShardID]*base.Descriptor)
		}
		x.mu.queued[d.Shard] = d
	}
	if len(x.mu.queued) > 0 {
		ctxutil.Poke(x.wake)
		x.changed.Poke()
	}
}

// learn queues the descriptors that a split or a merge has just returned, without waiting for the next report.
func (x *IndexWriter) learn(encoded [][]byte) {
	term, leads := x.meta.Leads()
	if !leads {
		return
	}
	var replicas []plan.ReplicaReport
	for _, b := range encoded {
		if d, rest, err := base.DecodeDescriptor(b); err == nil && len(rest) == 0 {
			replicas = append(replicas, plan.ReplicaReport{Desc: d})
		}
	}
	x.add(term, replicas)
}

// take returns the descriptors to write. read has the epochs in the index, if the caller has just read them.
func (x *IndexWriter) take(term uint64, read map[base.ShardID]base.Epoch) []*base.Descriptor {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.term != term {
		return nil
	}
	if x.mu.known == nil {
		x.mu.known = read
	}
	out := make([]*base.Descriptor, 0, len(x.mu.queued))
	for id, d := range x.mu.queued {
		if have, ok := x.mu.known[id]; ok && !d.Epoch.Newer(have) {
			delete(x.mu.queued, id)
			continue
		}
		out = append(out, d)
	}
	return out
}

// recorded removes a written descriptor from the queue.
func (x *IndexWriter) recorded(term uint64, d *base.Descriptor) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.term != term {
		return
	}
	if have, ok := x.mu.known[d.Shard]; !ok || d.Epoch.Newer(have) {
		x.mu.known[d.Shard] = d.Epoch
	}
	if x.mu.queued[d.Shard] == d {
		delete(x.mu.queued, d.Shard)
	}
}

// Run writes the queued descriptors until ctx ends.
func (x *IndexWriter) Run(ctx context.Context) {
	var last string
	for ctxutil.Await(ctx, x.wake) {
		for ctx.Err() == nil {
			err := x.update(ctx)
			if err == nil {
				last = ""
				break
			}
			if text := err.Error(); text != last && ctx.Err() == nil && !errors.Is(err, errNoMetaLeader) {
				last = text
				x.log.Warn("cannot update the shard index; retrying", "err", err)
			}
			ctxutil.Sleep(ctx, indexRetry)
		}
	}
}

// update makes one attempt to write the queued descriptors.
func (x *IndexWriter) update(ctx context.Context) error {
	x.mu.Lock()
	term, unread, queued := x.mu.term, x.mu.known == nil, len(x.mu.queued)
	x.mu.Unlock()
	if queued == 0 {
		return nil
	}
	switch now, leads := x.meta.Leads(); {
	case now > term || now == 0: // the term is 0 if this node no longer has a replica of the meta shard
		return nil // the new leader gets full reports
	case !leads || now != term:
		return errNoMetaLeader // retry: this node may lead again in this term, and no node reports a change twice
	}
	ctx, cancel := context.WithTimeout(ctx, indexTimeout)
	defer cancel()
	var read map[base.ShardID]base.Epoch
	if unread {
		var err error
		if read, err = x.dir.Epochs(ctx); err != nil {
			return err
		}
	}
	return x.dir.PutDescriptors(ctx, x.take(term, read), func(d *base.Descriptor) {
		x.recorded(term, d)
		x.written.Inc()
	})
}
