package jobs

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

// verifyTask compares many shards at a time, so that all nodes work. The record contains the key up to which all shards are done, and a
// new runner continues there.
//
// The job does not know how many workers a node has. It relies on backpressure instead: it begins comparisons on a node until one of
// them has to wait there. A waiting comparison pins files, so only one large shard may wait at a node, or a few small ones.
//
// Neighbouring shards are often on the same nodes, because a split moves nothing. The job therefore reads far ahead in the index, and
// groups the shards by their nodes.
//
// The findings of the job are differences and nothing else, because they tell an operator to replace a replica. The shards that
// could not be compared fully are recorded in a second step. They make the job fail, unless it has found differences.
type verifyTask struct {
	*task
	from []byte // where the next page of the index begins
	all  bool   // the index has been read to its end

	window      []*verifying // in key order, from the first that is not done
	windowBytes int
	groups      []*verifyGroup // the shards of the window that have not begun
	running     []*verifying
	goroutines  sync.WaitGroup
	ahead       uint64 // the shards of the window that are done

	changed chan struct{} // capacity 1: a comparison is done, knows its size, or no longer waits
	small   int           // how many shards in a row were small, up to the last one that is done
}

const (
	// verifyWaiting bounds the small shards that wait at one node. That is fewer than the checksums that a node queues.
	verifyWaiting = 8
	// verifySmall is the most bytes that all replicas of a small shard have together.
	verifySmall = 16 << 20
	// verifyWindowBytes bounds the memory for reading ahead. It holds about 30,000 shards with short keys.
	verifyWindowBytes = 16 << 20
)

// verifyGroup has shards that are on the same nodes, in key order.
type verifyGroup struct {
	key    string // the nodes as text
	nodes  []base.StoreID
	shards []*verifying
}

// verifying is the comparison of one shard. While it runs, it has a goroutine of its own.
type verifying struct {
	desc     *base.Descriptor
	cancel   context.CancelFunc
	progress atomic.Pointer[placement.VerifyProgress] // nil before the first report
	got      atomic.Pointer[verified]                 // nil before the end
	done     bool                                     // collect has seen the end
}

// memory returns about how many bytes the comparison takes in the window.
func (c *verifying) memory() int { return 512 + len(c.desc.Start) + len(c.desc.End) }

type verified struct {
	findings []string
	err      error
}

const (
	stepVerify = "compare replicas"
	// stepIncomplete has the number of shards that were not compared fully as its Total, and the first reasons as its Detail.
	stepIncomplete = "shards not fully compared"
	// maxIncompleteText bounds that Detail, so that the job's error has room for it.
	maxIncompleteText = 700
)

// step goes on for as long as other jobs wait between two looks at the cluster, so no wait follows it.
func (v *verifyTask) step(ctx context.Context) {
	if v.job.State == placement.JobCancelling {
		v.stop()
		v.keepFindings()
		v.showProgress(placement.StepSkipped, "")
		v.finish(placement.JobCancelled, "")
		return
	}
	pause := time.NewTimer(v.r.poll)
	defer pause.Stop()
	for {
		v.collect()
		ended, trouble := v.begin(ctx)
		if ended {
			v.job.Total = v.job.Done
			v.showProgress(placement.StepDone, fmt.Sprintf("%d findings", len(v.job.Findings)))
			v.finish(v.outcome())
			return
		}
		if trouble == "" && len(v.window) > 0 {
			trouble = v.window[0].desc.Shard.String()
		}
		v.showProgress(placement.StepRunning, trouble)
		if v.stateful {
			return // to be saved now
		}
		select {
		case <-v.changed:
		case <-v.poked:
			v.looked = -reloadEvery
			return
		case <-pause.C:
			return
		case <-ctx.Done():
			return
		}
	}
}

// outcome returns the final state and the error of a job that has tried all shards.
func (v *verifyTask) outcome() (placement.JobState, string) {
	s := v.incomplete()
	if s.Total == 0 || len(v.job.Findings) > 0 {
		return placement.JobDone, ""
	}
	return placement.JobFailed, fmt.Sprintf("no difference was found, but %d of %d shards could not be compared fully (%s): "+
		"verify again when shardctl health passes", s.Total, v.job.Total, s.Detail)
}

// incomplete returns the step that records the shards which were not compared fully. Its Total is 0 if there are none.
func (v *verifyTask) incomplete() placement.Step {
	for _, s := range v.job.Steps {
		if s.Name == stepIncomplete {
			return s
		}
	}
	return placement.Step{Name: stepIncomplete, State: placement.StepSkipped}
}

// noteIncomplete records a shard that was not compared fully.
func (v *verifyTask) noteIncomplete(id base.ShardID, why error) {
	s, line := v.incomplete(), fmt.Sprintf("%s: %v", id, why)
	s.Total++
	switch {
	case s.Detail == "":
		s.Detail = strings.ToValidUTF8(line[:min(len(line), maxIncompleteText)], "")
	case len(s.Detail)+len(line) < maxIncompleteText:
		s.Detail += "; " + line
	}
	v.steps([]placement.Step{v.job.Steps[0], s})
}

// collect takes the results in and moves the record over the shards that are done.
func (v *verifyTask) collect() {
	v.running = slices.DeleteFunc(v.running, func(c *verifying) bool {
		got := c.got.Load()
		if got == nil {
			return false
		}
		c.cancel()
		c.done = true
		v.ahead++
		v.small++
		if p := c.progress.Load(); got.err != nil || p != nil && p.Total > verifySmall {
			v.small = 0
		}
		return true
	})
	for len(v.window) > 0 && v.window[0].done {
		c := v.window[0]
		v.window[0], v.window = nil, v.window[1:]
		v.windowBytes -= c.memory()
		got := c.got.Load()
		for _, f := range got.findings {
			v.job.AddFinding(f)
		}
		if got.err != nil {
			v.noteIncomplete(c.desc.Shard, got.err)
		}
		v.ahead--
		v.job.Done++
		v.job.Cursor = c.desc.End
		v.touch(len(got.findings) > 0 || got.err != nil)
	}
}

// stop ends the comparisons that run and waits for them.
func (v *verifyTask) stop() {
	for _, c := range v.running {
		c.cancel()
	}
	v.goroutines.Wait()
	v.running = nil
}

// keepFindings records the differences that were found ahead of the cursor. Only a job that ends early needs that.
func (v *verifyTask) keepFindings() {
	for _, c := range v.window {
		if got := c.got.Load(); got != nil {
			for _, f := range got.findings {
				v.job.AddFinding(f)
			}
		}
	}
}

// begin starts the shards whose nodes can take more. It reports whether all are done, or why it cannot say.
func (v *verifyTask) begin(ctx context.Context) (ended bool, trouble string) {
	for trouble == "" && !v.all && v.windowBytes < verifyWindowBytes {
		if err := v.readAhead(ctx); err != nil {
			trouble = "waiting for the shard index: " + err.Error()
		}
	}
	waiting := make(map[base.StoreID]int)
	count := func(c *verifying) {
		if n := v.backlog(c); n > 0 {
			for _, r := range c.desc.Replicas {
				waiting[r.Store] += n
			}
		}
	}
	for _, c := range v.running {
		count(c)
	}
	isFull := func(id base.StoreID) bool { return waiting[id] >= verifyWaiting }
	v.groups = slices.DeleteFunc(v.groups, func(g *verifyGroup) bool {
		for len(g.shards) > 0 && !slices.ContainsFunc(g.nodes, isFull) {
			v.compare(ctx, g.shards[0])
			count(g.shards[0])
			g.shards[0], g.shards = nil, g.shards[1:]
		}
		return len(g.shards) == 0
	})
	return v.all && len(v.window) == 0, trouble
}

// backlog returns how much of verifyWaiting a running comparison takes at each of its nodes.
func (v *verifyTask) backlog(c *verifying) int {
	p := c.progress.Load()
	switch {
	case p == nil && v.small >= verifyWaiting:
		return 1 // to learn a size takes a round of consensus, so after many small shards the next ones count as small too
	case p == nil, p.Waiting && p.Total > verifySmall:
		return verifyWaiting
	case p.Waiting:
		return 1
	}
	return 0
}

func (v *verifyTask) compare(ctx context.Context, c *verifying) {
	ctx, c.cancel = context.WithCancel(ctx)
	rate := v.job.Spec.Rate
	v.running = append(v.running, c)
	v.goroutines.Go(func() {
		findings, err := v.r.verifyKeys(ctx, c.desc, rate, func(p placement.VerifyProgress) {
			if old := c.progress.Swap(&p); old == nil || old.Waiting != p.Waiting {
				ctxutil.Poke(v.changed)
			}
		})
		c.got.Store(&verified{findings, err})
		ctxutil.Poke(v.changed)
	})
}

// verifyKeys compares all keys of a descriptor, also those that a split or a merge has since given to other shards.
func (r *Runner) verifyKeys(ctx context.Context, keys *base.Descriptor, rate uint64, report func(placement.VerifyProgress)) (
	findings []string, _ error) {
	for id, from := keys.Shard, keys.Start; ; {
		found, err := r.cluster.Verify(ctx, id, rate, report)
		findings = append(findings, found...)
		var now *placement.ShardStatus
		if err == nil {
			now, err = r.cluster.Shard(ctx, id) // the index may not know of a split yet
		}
		switch {
		case errors.Is(err, placement.ErrNotFound): // it was merged into its neighbour
		case err != nil:
			return findings, err
		case bytes.Compare(now.Desc.End, keys.End) >= 0:
			return findings, nil
		case now.Desc.Contains(from):
			from = now.Desc.End
		}
		id, err = r.successor(ctx, id, from)
		if err != nil {
			return findings, err
		}
	}
}

// successor waits until the index names another shard than old for a key.
func (r *Runner) successor(ctx context.Context, old base.ShardID, key []byte) (base.ShardID, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	for {
		if d, err := r.cluster.Find(ctx, key); err == nil && d.Shard != old {
			return d.Shard, nil
		}
		if !ctxutil.Sleep(ctx, r.poll) {
			return 0, fmt.Errorf("%s was split or merged, and the shard index does not show the result yet", old)
		}
	}
}

// readAhead adds the next shards to the window.
func (v *verifyTask) readAhead(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	if v.job.Spec.Shard != 0 {
		v.job.Total = 1
		if v.job.Done == 0 {
			now, err := v.r.cluster.Shard(ctx, v.job.Spec.Shard)
			if err != nil {
				return err
			}
			v.add([]placement.Shard{{Desc: now.Desc}})
		}
		v.all = true
		return nil
	}
	if v.job.Total == 0 {
		epochs, err := v.r.dir.Epochs(ctx)
		if err != nil {
			return err
		}
		v.job.Total = uint64(len(epochs))
	}
	if len(v.from) == 0 {
		v.from = v.job.Cursor
	}
	if len(v.from) == 0 {
		v.from = base.UserStart() // the meta shard lies above the user shards
	}
	page, err := v.r.dir.Lookup(ctx, v.from, indexPage, false)
	if err != nil {
		return err
	}
	v.add(page)
	v.all = len(page) == 0
	return nil
}

// add appends shards to the window, and to the groups of their nodes.
func (v *verifyTask) add(page []placement.Shard) {
	byNodes := make(map[string]*verifyGroup, len(v.groups))
	for _, g := range v.groups {
		byNodes[g.key] = g
	}
	for _, s := range page {
		c, nodes := &verifying{desc: s.Desc}, base.StoresOf(s.Desc)
		slices.Sort(nodes)
		key := fmt.Sprint(nodes)
		g := byNodes[key]
		if g == nil {
			g = &verifyGroup{key: key, nodes: nodes}
			byNodes[key], v.groups = g, append(v.groups, g)
		}
		g.shards = append(g.shards, c)
		v.window, v.from = append(v.window, c), s.Desc.End
		v.windowBytes += c.memory()
	}
}

// showProgress updates the first step of the job.
func (v *verifyTask) showProgress(state placement.StepState, detail string) {
	done := v.job.Done + v.ahead
	s := placement.Step{Name: stepVerify, State: state, Detail: detail, Done: done, Total: max(v.job.Total, done)}
	for _, c := range v.running {
		if p := c.progress.Load(); p != nil {
			s.BytesDone, s.Bytes = s.BytesDone+p.Done, s.Bytes+p.Total
		}
	}
	steps := []placement.Step{s}
	if rest := v.incomplete(); rest.Total > 0 {
		steps = append(steps, rest)
	}
	v.steps(steps)
}
