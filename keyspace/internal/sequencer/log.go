package sequencer

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/keyspace/internal/reads"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// A keyspace has a log while it is split. In one shard, a log would only write each row twice. A large change
// would not fit in the tail, and on a full disk each shard has to decide what it accepts, so both do without the log too.
//
//	Open:  One batch gives the head a log, and takes over the checkpoint.
//	Close: The sequencer waits until the tail is indexed. One batch then removes the log from the head.
//
// No row is converted either way.

// logState is what a sequencer knows about the log. The indexer, its account and the tails are nil if there is none.
type logState struct {
	indexer *tail.Indexer
	shown   atomic.Pointer[tail.Indexer] // the indexer, for the metrics
	account *tail.Account
	stop    func() // ends the indexer
	// committed belongs to the stored head, and proposed also has the groups in flight.
	committed, proposed *tail.Tail
	failure             error         // why the indexer is stuck, or nil
	switchAfter         time.Duration // no log is opened or closed before then

	stalls  tail.Stalls
	serving bool // the takeover has ended, so a read must no longer wait for a stalled shard

	shardsKnown atomic.Bool // split and epochs are up to date
	split       bool
	epochs      uint64 // changes with the ranges of the local replicas
}

// openKeys lets the sequencer read its own proposals. The result ends the probes of stalled shards.
func (s *sequencer) openKeys() (endProbes func()) {
	k, l := s.host, &s.log
	term, endProbes := context.WithCancel(k.Open)
	l.stalls.Go = func(probe func(context.Context)) { k.Go(func() { probe(term) }) }
	l.stalls.Ended = func() {
		s.aside.retry.Store(true)
		ctxutil.Poke(s.wake)
	}
	own := k.Rows.From(k.Tail.Ahead(func() (uint64, *tail.Tail, *tail.Stalls) {
		if l.proposed == nil || !l.serving {
			return s.stored.RowVersion, l.proposed, nil
		}
		return s.stored.RowVersion, l.proposed, &l.stalls
	}))
	s.keys = reads.Keys{Rows: own, Versions: k.Versions.Tentative(own), Memory: k.Memory}
	return endProbes
}

// setStored notes a committed head and its tail, and saves the readers of this node from loading that.
func (s *sequencer) setStored(h *rows.Head, t *tail.Tail) {
	s.stored = *h
	s.log.committed = t
	s.host.Tail.NoteHead(h, t)
}

func (s *sequencer) wantsLog() bool {
	if s.log.failure != nil { // it cannot be closed
		return true
	}
	return s.log.split && !s.shortage.disk
}

// lookAtShards finds out whether the keyspace is split, if that may have changed.
func (s *sequencer) lookAtShards() {
	l, prefix := &s.log, s.host.Rows.Prefix
	if l.shardsKnown.Swap(true) {
		return
	}
	first := s.host.Leaders(wire.SpanOf(prefix))
	l.split = len(first) == 0 || first[0].Shard != s.host.leadership().Shard
	epochs := uint64(0)
	for _, replica := range s.host.Leaders(wire.Span{Start: prefix, End: base.PrefixEnd(prefix)}) {
		epochs = 31*epochs + replica.Epoch.Version
	}
	if epochs != l.epochs && l.epochs != 0 && l.indexer != nil {
		l.indexer.Survey()
	}
	l.epochs = epochs
}

// tendLog follows the indexer, and opens or closes the log if that is due. An error ends the term.
func (s *sequencer) tendLog() error {
	l := &s.log
	s.lookAtShards()
	if l.indexer != nil {
		if err := s.followIndexer(); err != nil {
			return err
		}
	}
	switch {
	case s.now() < l.switchAfter:
	case l.indexer == nil && s.wantsLog() && !s.awaitsSplit(tail.Growth): // the first checkpoint is a new row
		err := s.openLog()
		s.noteRefusal(err)
		return s.postpone(err)
	case !s.wantsLog() && len(s.flights) == 0:
		return s.postpone(s.closeLog())
	}
	return nil
}

// postpone lets the term go on after an error that has left the head as it was.
func (s *sequencer) postpone(err error) error {
	if !isTransient(err) {
		return err
	}
	s.log.switchAfter = s.now() + confirmInterval
	return nil
}

// whyStuck returns the error for a request that has had no effect because the tail is not indexed, or a shard is too large.
func (l *logState) whyStuck() error {
	switch {
	case errors.Is(l.failure, router.ErrDiskFull):
		return router.ErrDiskFull
	case l.failure == nil, errors.Is(l.failure, router.ErrOverloaded):
		return router.ErrOverloaded
	}
	return tail.ErrStalled
}

// followIndexer drops what has been indexed from the tails, and gives its memory back.
func (s *sequencer) followIndexer() error {
	l := &s.log
	now := l.indexer.Status()
	if now.Deposed {
		return rows.ErrHeadChanged
	}
	if now.Failure != nil && l.failure == nil {
		s.host.Logger.Info("cannot write to a shard of a keyspace; will retry", "keyspace", s.host.Name, "err", now.Failure)
	}
	if now.Failure == nil && l.failure != nil {
		l.stalls.Ended()
	}
	l.failure = now.Failure
	s.noteRefusal(now.Refusal)
	if len(s.flights) == 0 {
		l.proposed = now.Tail
	}
	l.proposed = l.proposed.From(now.Checkpoint)
	if now.Tail != l.committed {
		s.setStored(&s.stored, now.Tail)
	}
	l.account.Settle(l.proposed.Bytes())
	return nil
}

// openLog writes s.head with a log, and starts the indexer.
func (s *sequencer) openLog() error {
	x, err := tail.TakeOver(s.host.Open, s.newBatch(), &s.head, s.host.Tails)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(s.host.Open)
	var running sync.WaitGroup
	s.log.indexer, s.log.account = x, x.Account()
	s.log.shown.Store(x)
	s.log.proposed = x.Status().Tail
	s.log.stop = func() {
		cancel()
		running.Wait()
		x.Account().Settle(0)
	}
	s.setStored(&s.head, s.log.proposed)
	running.Go(func() { x.Run(ctx, func() { ctxutil.Poke(s.wake) }) })
	return nil
}

// resumeLog begins a term of a keyspace that has a log. A record cannot require that its revision is new, so it checks that once.
// After lost writes, the keyspace thus stops instead of reusing a revision.
func (s *sequencer) resumeLog() error {
	if err := s.openLog(); err != nil {
		return err
	}
	found, err := s.keys.Rows.Get(s.host.Open, rows.AtLeader, s.keys.Rows.ChangeKey(rows.Position{Rev: s.head.Revision + 1}))
	if err != nil || found[0].Version == 0 {
		return err
	}
	return cmp.Or(s.confirm(s.host.Open, s.head.Term), errRevisionUsed(&s.head))
}

// checkLogCanClose fails if a shard does not respond. Without the log, that shard would stop all writes.
func (s *sequencer) checkLogCanClose(ctx context.Context) error {
	switch {
	case s.log.indexer == nil:
		return nil
	case s.log.failure != nil:
		return s.log.whyStuck()
	}
	return s.log.stalls.CheckAll(ctx, s.host.Rows)
}

// closeLog removes the log, if there is one. No group may be in flight.
func (s *sequencer) closeLog() error {
	l := &s.log
	if l.indexer == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(s.host.Open, commitTimeout)
	defer cancel()
	l.indexer.Hurry()
	for {
		if err := s.followIndexer(); err != nil {
			return err
		}
		if l.committed.Bytes() == 0 {
			break
		}
		if l.failure != nil || !ctxutil.Await(ctx, s.wake) {
			return l.whyStuck()
		}
	}
	h := s.head
	h.LogEnd = 0
	if err := s.newBatch().Commit(s.host.Open, &h); err != nil {
		return err
	}
	s.stopIndexer()
	s.head = h
	s.setStored(&h, nil)
	return nil
}

func (s *sequencer) stopIndexer() {
	l := &s.log
	if l.indexer == nil {
		return
	}
	l.stop()
	l.shown.Store(nil)
	l.indexer, l.account, l.proposed, l.failure = nil, nil, nil, nil
}
