package views

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/shard/changelog"
)

const (
	// unpublishedTTL is how long a copy waits for its plan.
	unpublishedTTL  = 10 * time.Second
	endOverdueEvery = 500 * time.Millisecond
	// maxEndings is for how many views a node remembers why it has freed them.
	maxEndings = 1024
	// maxBarePlans bounds the plans that a node caches without a copy.
	maxBarePlans = 64
)

// Why a copy ends, as the metric says it.
const (
	reasonClosed  = "closed"
	reasonUnused  = "unused"
	reasonExpired = "expired"
	reasonEvicted = "evicted"
)

// Codes by which a node tells others that it has no copy of a view, and that the view is closed for all.
const (
	codeNoCopy = codes.NotFound
	codeClosed = codes.Aborted
)

// codeRestoring refuses a read of keys that are being restored. All copies agree on that.
const codeRestoring = codes.InvalidArgument

type ending struct{ reason, text string }

// entry is what a node has of a view.
type entry struct {
	plan            *plan             // of the copy; nil: not published yet
	cached          *plan             // what the node has made or fetched to pass reads on; may be nil
	data            *engine.MultiView // nil: the node only passes reads on
	followers       *followerCopy     // nil: data has all shards of the node's copy
	principal       string            // whose share the copy counts against; "": nobody's
	opened, expires time.Duration
	kept            changelog.Charge
	freeBefore      uint64 // bytes of the disk when the copy was made
}

// followerCopy has the shards that a node has copied after the write pause, because it does not lead them.
type followerCopy struct {
	data   *engine.MultiView
	shards []base.ShardID // ascending
}

func (e *entry) closeData() error {
	if e.followers != nil {
		return errors.Join(e.data.Close(), e.followers.data.Close())
	}
	return e.data.Close()
}

// table has the views of a node.
type table struct {
	cfg     *Config
	metrics *metrics
	wake    chan struct{} // capacity 1: there is something to end
	freed   atomic.Bool   // a copy that kept files has ended

	mu struct {
		sync.Mutex
		entries map[string]*entry
		copies  int
		endings map[string]ending
		ended   []string // their ids, the oldest first
	}
}

func newTable(cfg *Config, m *metrics) *table {
	t := &table{cfg: cfg, metrics: m, wake: make(chan struct{}, 1)}
	t.mu.entries, t.mu.endings = make(map[string]*entry), make(map[string]ending)
	return t
}

// checkLimit returns why the node takes no more copies for a principal, or nil.
func (t *table) checkLimit(principal string) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.checkLimitLocked(principal)
}

func (t *table) checkLimitLocked(principal string) error {
	if t.diskShort() {
		return status.Error(codes.ResourceExhausted,
			"the disk is low on space, and a view would prevent freeing more: see `shardctl health`")
	}
	if t.mu.copies >= t.cfg.MaxViews {
		return status.Errorf(codes.ResourceExhausted, "%d views are open, which is the limit: close some (`shardctl views list`), "+
			"or raise max-views", t.mu.copies)
	}
	held := 0
	for _, e := range t.mu.entries {
		if principal != "" && e.principal == principal {
			held++
		}
	}
	if !quota.WithinShare(held, t.cfg.MaxViews-t.mu.copies) {
		return status.Errorf(codes.ResourceExhausted, "%s has %d views open, and the remaining views are reserved for other "+
			"callers and backups: close some (`shardctl views list`), or raise max-views", principal, held)
	}
	return nil
}

func (t *table) diskShort() bool {
	level, _, _, _ := t.cfg.Engine.Space()
	return level != engine.SpaceOK
}

// addCopy takes data over, unless it fails.
func (t *table) addCopy(id, principal string, data *engine.MultiView) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.addCopyLocked(id, principal, data)
}

// addFollowers is addCopy for a node that may already have a copy of the shards that it leads. If the coordinator counts on that copy
// and a restart has lost it, addFollowers fails. The new copy would be read in its place, although it has later rows of those shards.
func (t *table) addFollowers(id, principal string, c *followerCopy, leadersCopied bool) error {
	slices.Sort(c.shards)
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.mu.entries[id]; e != nil && e.data != nil && e.followers == nil {
		e.followers = c
		return nil
	}
	if leadersCopied {
		return status.Error(codeNoCopy, "the node has lost its copy of the shards that it leads")
	}
	return t.addCopyLocked(id, principal, c.data)
}

func (t *table) addCopyLocked(id, principal string, data *engine.MultiView) error {
	if _, ended := t.mu.endings[id]; ended || t.mu.entries[id] != nil {
		return status.Error(codeNoCopy, "the request to copy the view arrived too late")
	}
	if err := t.checkLimitLocked(principal); err != nil {
		return err
	}
	now := t.cfg.Clock.Boot()
	_, free, _, _ := t.cfg.Engine.Space()
	kept := changelog.NewCharge(t.cfg.Engine.KeptBytes())
	t.mu.entries[id] = &entry{data: data, principal: principal, opened: now, expires: now + unpublishedTTL, kept: kept, freeBefore: free}
	t.mu.copies++
	t.metrics.open.Inc()
	ctxutil.Poke(t.wake)
	return nil
}

// addPlan keeps a copy, with its plan, for the plan's time to live.
func (t *table) addPlan(p *plan) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.mu.entries[p.ViewId]; e != nil {
		e.plan, e.expires = p, t.expiryOf(p)
	}
}

func (t *table) expiryOf(p *plan) time.Duration {
	return t.cfg.Clock.Boot() + time.Duration(p.TtlMs)*time.Millisecond
}

// cachePlan keeps a plan for as long as the node's copy, or without one for the plan's time to live.
func (t *table) cachePlan(p *plan) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.mu.entries[p.ViewId]; e != nil {
		e.cached = p
	} else if len(t.mu.entries)-t.mu.copies < maxBarePlans {
		t.mu.entries[p.ViewId] = &entry{cached: p, expires: t.expiryOf(p)}
		ctxutil.Poke(t.wake)
	}
}

// planOf returns the plan by which the node passes on the reads of a view, or nil.
func (t *table) planOf(id string) *plan {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.mu.entries[id]; e != nil {
		return cmp.Or(e.cached, e.plan)
	}
	return nil
}

// copyOf returns the published copy of a view, or a status with codeNoCopy or codeClosed.
func (t *table) copyOf(id string) (*viewCopy, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if e := t.mu.entries[id]; e != nil && e.plan != nil && e.data != nil {
		return &viewCopy{node: t.cfg.Node, plan: e.plan, data: e.data, followers: e.followers, work: pageWork()}, nil
	}
	why := t.mu.endings[id]
	if why.reason == reasonClosed {
		return nil, status.Error(codeClosed, why.text)
	}
	return nil, status.Error(codeNoCopy, cmp.Or(why.text, "the view is unknown, or was opened before the node restarted"))
}

func (t *table) hasEnded(id string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, ended := t.mu.endings[id]
	return ended
}

// end frees what the node has of a view. A copy of it that is still being made will be refused.
func (t *table) end(id string, why ending) {
	t.mu.Lock()
	if _, known := t.mu.endings[id]; !known {
		t.mu.endings[id], t.mu.ended = why, append(t.mu.ended, id)
		if len(t.mu.ended) > maxEndings {
			delete(t.mu.endings, t.mu.ended[0])
			t.mu.ended = t.mu.ended[1:]
		}
	}
	e := t.mu.entries[id]
	delete(t.mu.entries, id)
	if e == nil || e.data == nil {
		t.mu.Unlock()
		return
	}
	t.mu.copies--
	t.mu.Unlock()
	if err := e.closeData(); err != nil {
		t.cfg.Logger.Warn("cannot close a view", "view", id, "err", err)
	}
	t.metrics.open.Dec()
	t.metrics.ended.WithLabelValues(why.reason).Inc()
	if e.plan != nil && (why.reason == reasonExpired || why.reason == reasonEvicted) {
		t.cfg.Logger.Warn("view freed before its reader closed it", "view", id, "owner", e.plan.Owner, "why", why.text, "kept_bytes", e.kept.Bytes)
	}
	if e.kept.Bytes > 0 {
		t.freed.Store(true)
		ctxutil.Poke(t.wake)
	}
}

func (t *table) list() (out []*pb.ViewInfo) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, e := range t.mu.entries {
		if e.plan != nil && e.data != nil {
			out = append(out, &pb.ViewInfo{
				ViewId: id, Owner: e.plan.Owner, AgeMs: uint64((t.cfg.Clock.Boot() - e.opened).Milliseconds()),
				Ranges: rangesOf(e.plan.spans), Shards: e.plan.size(), KeptBytes: map[uint64]uint64{uint64(t.cfg.Node): e.kept.Bytes},
			})
		}
	}
	return out
}

func (t *table) run(ctx context.Context) {
	for ctxutil.Await(ctx, t.wake) {
		last := t.cfg.Clock.Boot()
		for more := true; more && ctxutil.Sleep(ctx, endOverdueEvery); {
			now := t.cfg.Clock.Boot()
			if stall := now - last - 2*endOverdueEvery; stall > 0 {
				t.postpone(now, stall)
			}
			last, more = now, t.endOverdue()
		}
	}
}

// postpone gives the views back the time of a stall, in which the node could not receive renewals. A part of every stall still
// counts, so repeated stalls do not keep an abandoned view for ever.
func (t *table) postpone(now, stall time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.mu.entries {
		if e.plan != nil {
			e.expires = min(e.expires+stall, now+time.Duration(e.plan.TtlMs)*time.Millisecond)
		}
	}
}

// endOverdue ends the views that have expired or keep too much, and reports whether there were any views.
func (t *table) endOverdue() bool {
	now, kept, short := t.cfg.Clock.Boot(), t.cfg.Engine.KeptBytes(), t.diskShort()
	history := t.cfg.Store.History()
	limit := history.DiskLimit()
	over := make(map[string]ending)
	_, free, low, _ := t.cfg.Engine.Space()
	var most uint64
	var backupCost float64
	t.mu.Lock()
	some := len(t.mu.entries) > 0
	for id, e := range t.mu.entries {
		keepsTooMuch := e.data != nil && history.Charge(&e.kept, kept)
		switch {
		case now >= e.expires:
			over[id] = ending{reasonExpired, "its reader did not renew it in time"}
		case e.data != nil && short:
			over[id] = ending{reasonEvicted, "the disk ran low on space"}
		case keepsTooMuch:
			over[id] = ending{reasonEvicted, fmt.Sprintf("it kept %d bytes on disk, and view-disk-limit allows %d", e.kept.Bytes, limit)}
		default:
			most = max(most, e.kept.Bytes)
			if e.data != nil && e.principal == "" { // as for every backup
				backupCost = max(backupCost, e.nearnessToEviction(limit, free, low))
			}
		}
	}
	t.mu.Unlock()
	t.metrics.kept.Set(float64(most))
	t.cfg.Governor.SetCost(governor.Backup, backupCost)
	for id, why := range over {
		t.end(id, why)
	}
	if t.freed.Swap(false) {
		if err := t.cfg.Engine.FreeKept(); err != nil {
			t.cfg.Logger.Warn("cannot free the files of views", "err", err)
		}
	}
	return some
}

// nearnessToEviction returns how much of its limit, or of the room above disk-low, a copy has used up, from 0 to 1.
//
// The room shrinks by more than the copy keeps. The engine sweeps no garbage while a view is open, so overwritten values stay in files
// that are still in use.
func (e *entry) nearnessToEviction(limit, free, low uint64) float64 {
	taken, left := max(e.kept.Bytes, e.freeBefore-min(free, e.freeBefore)), free-min(low, free)
	return max(min(float64(e.kept.Bytes)/float64(limit), 1), float64(taken)/max(float64(taken)+float64(left), 1))
}

// close frees all copies, once nothing adds or reads any.
func (t *table) close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.mu.entries {
		if e.data != nil {
			_ = e.closeData() // the engine is closed next, and reports what is wrong with it
		}
	}
	clear(t.mu.entries)
}
