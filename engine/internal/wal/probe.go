package wal

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/internal/clock"
)

// Probe writes to an idle log, because a store counts as live only if it has synced recently (rule L2). It also detects a commit
// pipeline that is stuck before the log, where no sync is queued at all.
type Probe struct {
	state    *lifecycle.State
	syncs    *SyncWaiter
	interval time.Duration
	onTick   func()
	write    func() (ok bool)

	started atomic.Int64            // start of the probe in progress, 0 none
	asked   chan chan time.Duration // by MeasureSync
	stop    chan struct{}
	joined  chan struct{}
}

// StartProbe starts the goroutine, unless interval is negative. It calls onTick once per interval, and write whenever no sync
// has ended for an interval. write must commit a record and wait until the record is durable.
func StartProbe(syncs *SyncWaiter, interval time.Duration, onTick func(), write func() (ok bool)) *Probe {
	p := &Probe{state: syncs.cfg.State, syncs: syncs, interval: interval, onTick: onTick, write: write}
	p.asked, p.stop, p.joined = make(chan chan time.Duration), make(chan struct{}), make(chan struct{})
	if interval < 0 {
		close(p.joined)
	} else {
		go p.run()
	}
	return p
}

// Started returns the time, on the engine's clock, at which the probe in progress began. It returns 0 if there is none.
func (p *Probe) Started() time.Duration { return time.Duration(p.started.Load()) }

func (p *Probe) Close() {
	close(p.stop)
	if p.state.PebbleDead() {
		return // it may be inside Pebble
	}
	<-p.joined
}

func (p *Probe) run() {
	defer close(p.joined)
	tick := time.NewTimer(clock.UntilAligned(p.interval))
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			p.onTick() // first: on a full disk the probe may wait
			p.syncs.witness.tick()
			if p.state.Now()-time.Duration(p.syncs.finished.Load()) >= p.interval {
				p.sync()
			}
			tick.Reset(clock.UntilAligned(p.interval))
		case took := <-p.asked:
			if from := p.state.Now(); p.sync() {
				took <- p.state.Now() - from
			}
		case <-p.stop:
			return
		case <-p.state.Failed():
			return
		}
	}
}

// sync writes a record that exists in the log only, and waits until it is durable.
func (p *Probe) sync() (ok bool) {
	p.started.Store(int64(p.state.Now()))
	defer p.started.Store(0)
	return p.write()
}

// MeasureSync has the goroutine write a probe now, and returns how long that took.
func (p *Probe) MeasureSync(ctx context.Context) (time.Duration, error) {
	ask, took := p.asked, make(chan time.Duration, 1)
	for {
		select {
		case ask <- took:
			ask = nil
		case d := <-took:
			return d, nil
		case <-p.joined:
			return 0, errors.New("measure a sync: the disk probe is not running")
		case <-ctx.Done():
			return 0, fmt.Errorf("the test write to the disk did not finish in time: %w", ctx.Err())
		}
	}
}
