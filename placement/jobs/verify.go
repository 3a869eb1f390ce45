package jobs

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

// verifyTask compares the shards in the order of their keys, several small ones at a time. The record contains the key up
// to which all are done, and a new runner continues there.
//
// The findings of the job are differences and nothing else, because they tell an operator to replace a replica. The shards that
// could not be compared fully are recorded in a second step. They make the job fail, unless it has found differences.
type verifyTask struct {
	*task
	queue   []*base.Descriptor
	from    []byte        // where the next part of the queue begins
	window  []*verifying  // in key order, from the first that is not done
	changed chan struct{} // capacity 1: one of them is done, or knows its size
	all     bool          // no shard is left to begin with
	small   int           // how many shards in a row were small, up to the last one that is done
}

const (
	// verifyAtOnce bounds the shards that are compared at the same time: fewer than the checksums that may wait on a node.
	verifyAtOnce = 8
	// verifyWindow bounds how many shards may be done before an earlier one is.
	verifyWindow = 64
	// verifySmall bounds the bytes of all replicas that are being compared when another shard may begin. Each comparison
	// pins files on its nodes until its turn comes there.
	verifySmall = 128 << 20
)

// verifying is the running comparison of one shard. It has a goroutine of its own.
type verifying struct {
	desc        *base.Descriptor
	cancel      context.CancelFunc
	sized       atomic.Bool   // total is known
	done, total atomic.Uint64 // bytes
	result      chan verified // capacity 1, closed behind it
	got         *verified
}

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
	for _, c := range v.window {
		if c.got == nil {
			select {
			case r := <-c.result:
				c.got = &r
				c.cancel()
			default:
			}
		}
	}
	for len(v.window) > 0 && v.window[0].got != nil {
		c := v.window[0]
		v.window = v.window[1:]
		for _, f := range c.got.findings {
			v.job.AddFinding(f)
		}
		if c.got.err != nil {
			v.noteIncomplete(c.desc.Shard, c.got.err)
		}
		v.small++
		if c.got.err != nil || c.total.Load() > verifySmall/verifyAtOnce {
			v.small = 0
		}
		v.job.Done++
		v.job.Cursor = c.desc.End
		v.touch(len(c.got.findings) > 0 || c.got.err != nil)
	}
}

// stop ends the comparisons that run and waits for them.
func (v *verifyTask) stop() {
	for _, c := range v.window {
		c.cancel()
	}
	for _, c := range v.window {
		<-c.result
	}
	v.window = nil
}

// begin starts the next shards, as many as there is room for. It reports whether all are done, or why it cannot say.
func (v *verifyTask) begin(ctx context.Context) (ended bool, trouble string) {
	for !v.all && v.mayBegin() {
		desc, err := v.pick(ctx)
		switch {
		case err != nil:
			return false, "waiting for the shard index: " + err.Error()
		case desc == nil:
			v.all = true
		default:
			v.compare(ctx, desc)
		}
	}
	return v.all && len(v.window) == 0, ""
}

// mayBegin reports whether the comparison of another shard may begin.
func (v *verifyTask) mayBegin() bool {
	running, size := 0, uint64(0)
	for _, c := range v.window {
		if c.got != nil {
			continue
		}
		// To learn a size takes a round of consensus. After many small shards, the next ones are taken to be small too.
		if !c.sized.Load() && v.small < verifyAtOnce {
			return false
		}
		running++
		size += c.total.Load()
	}
	return running < verifyAtOnce && size <= verifySmall && len(v.window) < verifyWindow
}

func (v *verifyTask) compare(ctx context.Context, desc *base.Descriptor) {
	ctx, cancel := context.WithCancel(ctx)
	c := &verifying{desc: desc, cancel: cancel, result: make(chan verified, 1)}
	if v.changed == nil {
		v.changed = make(chan struct{}, 1)
	}
	changed, rate := v.changed, v.job.Spec.Rate
	v.window = append(v.window, c)
	go func() {
		findings, err := v.r.verifyKeys(ctx, desc, rate, func(done, total uint64) {
			c.done.Store(done)
			c.total.Store(total)
			if !c.sized.Swap(true) {
				ctxutil.Poke(changed)
			}
		})
		c.result <- verified{findings, err}
		close(c.result)
		ctxutil.Poke(changed)
	}()
}

// verifyKeys compares all keys of a descriptor, also those that a split or a merge has since given to other shards.
func (r *Runner) verifyKeys(ctx context.Context, keys *base.Descriptor, rate uint64, report func(done, total uint64)) (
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

// pick returns the next shard, nil if there is none left.
func (v *verifyTask) pick(ctx context.Context) (*base.Descriptor, error) {
	ctx, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	if v.job.Spec.Shard != 0 {
		v.job.Total = 1
		if v.job.Done > 0 || len(v.window) > 0 {
			return nil, nil
		}
		now, err := v.r.cluster.Shard(ctx, v.job.Spec.Shard)
		if err != nil {
			return nil, err
		}
		return now.Desc, nil
	}
	if v.job.Total == 0 {
		epochs, err := v.r.dir.Epochs(ctx)
		if err != nil {
			return nil, err
		}
		v.job.Total = uint64(len(epochs))
	}
	if len(v.queue) == 0 {
		// The meta shard lies above the user shards: first all of them, then it.
		if len(v.from) == 0 {
			v.from = v.job.Cursor
		}
		if len(v.from) == 0 {
			v.from = base.UserStart()
		}
		shards, err := v.r.dir.Lookup(ctx, v.from, indexPage, false)
		if err != nil {
			return nil, err
		}
		for _, s := range shards {
			v.queue = append(v.queue, s.Desc)
		}
	}
	if len(v.queue) == 0 {
		return nil, nil
	}
	d := v.queue[0]
	v.queue, v.from = v.queue[1:], d.End
	return d, nil
}

// showProgress updates the first step of the job.
func (v *verifyTask) showProgress(state placement.StepState, detail string) {
	s := placement.Step{
		Name: stepVerify, State: state, Detail: detail, Done: v.job.Done, Total: max(v.job.Total, v.job.Done),
	}
	for _, c := range v.window {
		if c.got == nil {
			s.BytesDone, s.Bytes = s.BytesDone+c.done.Load(), s.Bytes+c.total.Load()
		}
	}
	steps := []placement.Step{s}
	if rest := v.incomplete(); rest.Total > 0 {
		steps = append(steps, rest)
	}
	v.steps(steps)
}
