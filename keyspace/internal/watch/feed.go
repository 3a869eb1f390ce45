// Package watch serves etcd's watches for one keyspace on one node. A Feed holds the recent changes (feed.go), and serves the streams
// of watches (watch.go), whose largest responses pass through a temporary file (spooled.go). Watchers that need older changes share
// their reading (behind.go) and a cache of them (pages.go). The package writes no rows, and it never queues events for a slow client.
package watch

import (
	"bytes"
	"container/list"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/budget"
	"github.com/shardd/shardd/keyspace/internal/versions"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/keyspace/spool"
)

const (
	// followWait is how long the sequencer holds a request for new changes before it replies that there are none.
	followWait = 2 * time.Second
	// followRetry is the pause after a failed request for new changes.
	followRetry = 50 * time.Millisecond
	// silenceLimit is how long a node may fail to read the head before it ends its watch streams. It outlasts an election, and
	// the locks of a coordinator that has died.
	silenceLimit = 6 * time.Second
	// readBytes is the size of changes at which a read of them ends with the current revision.
	readBytes = 1 << 20
	// maxRecentBytes bounds the recent changes of one keyspace.
	maxRecentBytes = 16 << 20
	// recentSeconds is how far the changes that a feed keeps reach back from the newest one, if they fit. It keeps up to twice as many.
	recentSeconds = 3
)

// Config holds the dependencies of a feed. All fields are required.
type Config struct {
	Node     base.StoreID
	Rows     rows.Tables
	Versions *versions.Reader
	// Pages is shared by all keyspaces of the node. No other feed that uses it may ever have the same Serial.
	Pages  *Pages
	Serial uint64
	// Head returns the result of a linearizable read of the head.
	Head func(context.Context) (*rows.Head, error)
	// Header returns the header of a response.
	Header    func(revision int64, term uint64) *etcdpb.ResponseHeader
	Sequencer feedSource
	// Denial returns why the caller of a stream may not create a watch under a head, or "" if it may.
	Denial func(context.Context, *rows.Head, rows.KeyRange) (reason string, err error)

	// Open ends when the keyspace is closed. WhyClosed then returns the error for its streams.
	Open      context.Context
	WhyClosed func() error
	// Scans ends with Open. It is the context of the range reads that the feed makes for several clients.
	Scans context.Context
	// Go starts a goroutine that the owner of the feed joins. It returns false and does nothing if the node is stopping.
	Go    func(func()) bool
	Clock clock.Clock

	Memory   *budget.Account
	Spool    spool.Space
	Watchers *Limit // shared by all keyspaces of the node
	// RecentBytes returns how many bytes of changes the feed may keep.
	RecentBytes func() int
}

// feedSource is the way to the sequencer of a keyspace.
type feedSource interface {
	// Leader returns the node that should run the sequencer, or 0.
	Leader(context.Context) base.StoreID
	// LocalLeader returns that node if a local replica knows it, and otherwise 0. It does not block.
	LocalLeader() base.StoreID
	// Follow asks another node for the changes after a revision.
	Follow(ctx context.Context, node base.StoreID, after int64) (*pb.FollowResponse, error)
}

// Feed holds the recent changes of a keyspace on one node, and tells the node's watchers which of them have something to read.
// The local sequencer feeds it. On other nodes, a loop asks the sequencer for new changes while there are watch streams. The
// change rows hold the same changes, so the feed may forget any of them, and a silent sequencer only delays it.
type Feed struct {
	cfg      Config
	watchers budget.Slots        // of the node's limit
	reading  *semaphore.Weighted // held while a page is read for the cache

	mu       sync.Mutex
	revision int64
	term     uint64
	first    int64          // recent has all changes from this revision on
	recent   []*rows.Change // in order; its elements never change, so readers may keep parts of it
	bytes    int
	advanced chan struct{} // closed when the revision rises; nil if nobody waits for that

	streams   map[*watchStream]bool
	byKey     map[string][]*watcher // of one key
	ranges    []*watcher            // the others
	suspended list.List             // of *watcher; the one that has waited longest comes first
	searching bool                  // a goroutine serves them
	follow    struct {
		running bool
		node    base.StoreID       // that the loop is waiting for
		cancel  context.CancelFunc // ends that wait; nil if there is none
	}
}

// NewFeed returns a feed that begins at the revision of a head.
func NewFeed(h *rows.Head, cfg Config) *Feed {
	return &Feed{
		cfg: cfg, revision: h.Revision, term: h.Term, first: h.Revision + 1, streams: map[*watchStream]bool{}, byKey: map[string][]*watcher{},
		reading: semaphore.NewWeighted(1),
	}
}

// Position returns the newest revision and term that the feed knows.
func (f *Feed) Position() (revision int64, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.revision, f.term
}

func sizeInMemory(c *rows.Change) int { return len(c.Key) + len(c.Value) + budget.ItemOverhead }

// Publish adds all changes after revision from, up to revision to. They may overlap with those that the feed has. If from is
// ahead of the feed, the watchers read the missing changes themselves.
func (f *Feed) Publish(from, to int64, term uint64, changes []*rows.Change) {
	for _, c := range changes {
		f.cfg.Versions.Remember(&c.Entry) // the next change of the key needs it as its previous value
	}
	limit := min(f.cfg.RecentBytes(), maxRecentBytes)
	for _, c := range f.add(from, to, term, changes, limit) {
		f.cfg.Versions.Forget(c.PrevAt) // only a watcher of that change was likely to read it
	}
}

// add is the part of publish that needs the lock. It returns the changes that the feed has forgotten to stay within its limits.
func (f *Feed) add(from, to int64, term uint64, changes []*rows.Change, limit int) (forgotten []*rows.Change) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.term = max(f.term, term); to <= f.revision {
		return nil
	}
	if from > f.revision {
		f.eachWatcherLocked(func(w *watcher) { w.wakeLocked(f.revision + 1) })
		f.recent, f.bytes, f.first = nil, 0, from+1
	}
	changes = changes[indexOf(changes, f.revision+1):]
	f.wakeRangesLocked(changes)
	for _, c := range changes {
		f.recent, f.bytes = append(f.recent, c), f.bytes+sizeInMemory(c)
		for _, w := range f.byKey[string(c.Key)] {
			w.wakeLocked(c.At.Rev)
		}
	}
	f.revision = to
	if n := len(f.recent); n > 0 && (f.bytes > limit || f.recent[n-1].Unix-f.recent[0].Unix > 2*recentSeconds) {
		forgotten = f.trimLocked(limit*3/4, f.recent[n-1].Unix-recentSeconds)
	}
	if f.advanced != nil {
		close(f.advanced)
		f.advanced = nil
	}
	for s := range f.streams {
		if s.progressAt != 0 {
			ctxutil.Poke(s.wake)
		}
	}
	return forgotten
}

// wakeRangesLocked wakes the watchers of ranges that have one of the changes. It searches the sorted keys once for each watcher,
// so the cost of many watchers does not multiply with the size of a group.
func (f *Feed) wakeRangesLocked(changes []*rows.Change) {
	if len(f.ranges) == 0 || len(changes) == 0 {
		return
	}
	keys := make([][]byte, len(changes))
	for i, c := range changes {
		keys[i] = c.Key
	}
	slices.SortFunc(keys, bytes.Compare)
	for _, w := range f.ranges {
		if i, _ := slices.BinarySearchFunc(keys, w.keys.Key, bytes.Compare); i < len(keys) && w.keys.Contains(keys[i]) {
			w.wakeLocked(changes[0].At.Rev)
		}
	}
}

// trimLocked forgets the oldest revisions until the rest has at most so many bytes, and was not made before a time.
func (f *Feed) trimLocked(most int, since int64) (forgotten []*rows.Change) {
	n := 0
	for ; n < len(f.recent) && (f.bytes > most || f.recent[n].Unix < since || f.recent[n].At.Rev < f.first); n++ {
		f.bytes -= sizeInMemory(f.recent[n])
		f.first = f.recent[n].At.Rev + 1
	}
	forgotten, f.recent = f.recent[:n], append([]*rows.Change(nil), f.recent[n:]...)
	return forgotten
}

// indexOf returns the index of the first change at or after a revision.
func indexOf(changes []*rows.Change, rev int64) int {
	i, _ := slices.BinarySearchFunc(changes, rows.Position{Rev: rev}, comparePosition)
	return i
}

func comparePosition(c *rows.Change, p rows.Position) int { return c.At.Compare(p) }

// recentFrom returns the feed's revision, and the changes from a revision up to it. ok is false if it has forgotten some.
func (f *Feed) recentFrom(rev int64) (changes []*rows.Change, revision int64, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if rev < f.first {
		return nil, f.revision, false
	}
	return slices.Clip(f.recent[indexOf(f.recent, rev):]), f.revision, true
}

// firstRevisions returns those of the changes that are wanted, up to the end of the revision at which they reach readBytes. through
// is the last revision that the result covers, and is revision if the result covers all changes.
func firstRevisions(changes []*rows.Change, revision int64, wanted func(*rows.Change) bool) (out []*rows.Change, through int64) {
	size := 0
	for i, c := range changes {
		if size >= readBytes && c.At.Rev != changes[i-1].At.Rev {
			return out, c.At.Rev - 1
		}
		if wanted(c) {
			out, size = append(out, c), size+sizeInMemory(c)+int(c.PrevSize)
		}
	}
	return out, revision
}

func everyChange(*rows.Change) bool { return true }

// Await serves the loop of another node: it waits until there are changes after a revision, and returns some of them.
func (f *Feed) Await(after int64) *pb.FollowResponse {
	f.mu.Lock()
	if f.advanced == nil {
		f.advanced = make(chan struct{})
	}
	advanced, behind := f.advanced, f.revision <= after
	f.mu.Unlock()
	if behind {
		ctxutil.SleepOrWake(f.cfg.Open, followWait, advanced)
	}
	changes, revision, _ := f.recentFrom(after + 1)
	changes, revision = firstRevisions(changes, revision, everyChange)
	_, term := f.Position()
	return &pb.FollowResponse{Changes: rows.EncodeChanges(changes), Revision: revision, Term: term}
}

// CatchUp brings the feed to the revision of a head. It reads a few missing changes itself, so that it need not wake all watchers.
// Any others are left to the watchers.
func (f *Feed) CatchUp(ctx context.Context, h *rows.Head) {
	f.mu.Lock()
	from, watched := f.revision, len(f.streams) > 0
	f.mu.Unlock()
	if watched && from < h.Revision && h.Revision-from <= pageChanges {
		if changes, ok := f.readFew(ctx, from+1, h.Revision); ok {
			f.Publish(from, h.Revision, h.Term, changes)
		}
	}
	f.Publish(h.Revision, h.Revision, h.Term, nil)
}

// readFew returns all changes of some revisions with their values, unless they are many or cannot be read quickly. The sequencer waits
// for it, so it shares nothing with the reads of clients.
func (f *Feed) readFew(ctx context.Context, from, to int64) (changes []*rows.Change, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	changes, end, err := readPageRows(ctx, f.cfg.Rows, rows.Position{Rev: from}, to)
	size := 0
	for _, c := range changes {
		size += sizeInMemory(c) + int(c.Size)
	}
	if err != nil || end.Rev <= to || size > 2*readBytes {
		return nil, false
	}
	memory := budget.ForWatch()
	defer memory.Release()
	if memory.Take(f.cfg.Memory, size) != nil || f.checkNotPurged(ctx, from, f.cfg.Versions.LoadValues(ctx, entriesOf(changes))) != nil {
		return nil, false
	}
	for _, c := range changes {
		c.Value = slices.Clone(c.Value) // or it would keep a whole page of rows in memory
	}
	return changes, true
}

// addStream registers a stream, and starts the loop that follows the keyspace.
func (f *Feed) addStream(s *watchStream, h *rows.Head) {
	f.mu.Lock()
	stale := !f.follow.running
	f.mu.Unlock()
	if stale {
		f.Publish(h.Revision, h.Revision, h.Term, nil)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.streams[s] = true
	if !f.follow.running {
		f.follow.running = f.cfg.Go(f.followLoop)
	}
}

func (f *Feed) removeStream(s *watchStream) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.streams, s)
}

// followLoop keeps the feed up to date while there are streams. Whenever the sequencer has nothing to tell, the loop reads the
// head, because the node that it asked may have been deposed.
func (f *Feed) followLoop() {
	clock := f.cfg.Clock
	heard := clock.Boot()
	for f.keepFollowing() {
		advanced, err := f.askSequencer()
		if advanced {
			heard = clock.Boot()
			continue
		}
		h, headErr := f.cfg.Head(f.cfg.Open)
		if headErr == nil {
			heard = clock.Boot()
			f.CatchUp(f.cfg.Open, h)
		} else if clock.Boot()-heard > silenceLimit {
			f.endStreams()
		}
		if err != nil && !errors.Is(err, context.Canceled) || headErr != nil {
			ctxutil.Sleep(f.cfg.Open, followRetry)
		}
	}
}

func (f *Feed) keepFollowing() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.follow.running = len(f.streams) > 0 && f.cfg.Open.Err() == nil
	return f.follow.running
}

// askSequencer waits for new changes, and publishes them. If this node leads, it only waits, because the sequencer publishes.
func (f *Feed) askSequencer() (advanced bool, err error) {
	ctx, cancel := context.WithTimeout(f.cfg.Open, followWait+time.Second)
	defer cancel()
	to := f.cfg.Sequencer.Leader(ctx)
	f.mu.Lock()
	after := f.revision
	f.follow.node, f.follow.cancel = to, cancel
	f.mu.Unlock()
	if to == f.cfg.Node {
		ctxutil.Sleep(ctx, followWait)
		return false, nil
	}
	resp, err := f.cfg.Sequencer.Follow(ctx, to, after)
	if err != nil {
		return false, err
	}
	changes, err := rows.DecodeChanges(resp.Changes)
	if err != nil || len(changes) == 0 {
		return false, err
	}
	f.Publish(after, resp.Revision, resp.Term, changes)
	return true, nil
}

// LeaderMayHaveChanged ends the wait for a node that no longer leads.
func (f *Feed) LeaderMayHaveChanged() {
	f.mu.Lock()
	follow := f.follow
	f.mu.Unlock()
	if follow.running && follow.cancel != nil && f.cfg.Sequencer.LocalLeader() != follow.node {
		follow.cancel()
	}
}

// endStreams makes the clients look for a node that can reach the keyspace.
func (f *Feed) endStreams() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for s := range f.streams {
		s.end(errSilent)
	}
}

func (f *Feed) eachWatcherLocked(visit func(*watcher)) {
	for _, watchers := range f.byKey {
		for _, w := range watchers {
			visit(w)
		}
	}
	for _, w := range f.ranges {
		visit(w)
	}
}

// addWatcher registers a watcher, and wakes it if the feed has passed its next revision.
func (f *Feed) addWatcher(w *watcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if w.keys.Single() {
		f.byKey[string(w.keys.Key)] = append(f.byKey[string(w.keys.Key)], w)
		w.index = len(f.byKey[string(w.keys.Key)]) - 1
	} else {
		f.ranges, w.index = append(f.ranges, w), len(f.ranges)
	}
	if w.next <= f.revision {
		w.wakeLocked(w.next)
	}
}

func (f *Feed) removeWatcher(w *watcher) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unsuspendLocked(w)
	without := func(watchers []*watcher) []*watcher {
		last := len(watchers) - 1
		watchers[w.index], watchers[last].index = watchers[last], w.index
		watchers[last] = nil
		return watchers[:last]
	}
	if key := string(w.keys.Key); !w.keys.Single() {
		f.ranges = without(f.ranges)
	} else if f.byKey[key] = without(f.byKey[key]); len(f.byKey[key]) == 0 {
		delete(f.byKey, key)
	}
}
