package shard

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/shard/internal/invariant"
)

func TestIllegalStepsTripACheck(t *testing.T) {
	if !invariant.Enabled {
		t.Skip("needs -tags invariants")
	}
	for name, step := range map[string]func(){
		"park twice":            func() { new(lifeParked).to(lifeParked) },
		"revive":                func() { new(lifeDisposed).to(0) },
		"retire while running":  func() { new(lifeState).to(lifeRetired) },
		"return once retired":   func() { new(lifeDisposed | lifeRetired).to(lifeDisposed) },
		"quiesce while awake":   func() { new(activityAwake).to(activityQuiesced) },
		"start again":           func() { new(activityQuiesced).to(activityStarting) },
		"steady from the start": func() { new(activityNew).to(activitySteady) },
		"advance before a sync": func() { new(readySyncing).to(readyNone) },
		"advance twice":         func() { new(readyNone).to(readyNone) },
		"take a second Ready":   func() { new(readySynced).to(readySyncing) },
		"step while parked":     (&replica{worker: replicaWorker{lifeCycleState: lifeCycleState{life: lifeParked}}}).beginStepping,
		"step during a Ready":   (&replica{worker: replicaWorker{readyProgress: readyProgress{readyState: readySyncing}}}).beginStepping,
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if _, tripped := recover().(invariant.Violation); !tripped {
					t.Error("no check has tripped")
				}
			}()
			defer new(worker).recoverFault(nil) // it must not turn a violation into the fault of one replica
			step()
		})
	}
}

func TestStatesThatDoNotFitTogetherAreFound(t *testing.T) {
	c, _ := liveShard(t, nil)
	c.untilAsleep(7)
	s := c.leader(7).store
	w, r := s.workerOf(7), s.replicas.lookup(7)
	rw := &r.worker
	for want, damage := range map[string]func(){
		"serves nobody":      func() { rw.life = lifeDisposed },
		"listed for ticks":   func() { rw.activity, rw.listed = activityAwake, false },
		"listed for looks":   func() { rw.activity = activitySteady },
		"is published":       func() { rw.activity = activityNew },
		"that is running":    func() { rw.readyState = readySyncing },
		"changes to apply":   func() { rw.readyState = readySynced },
		"current leadership": func() { rw.leading.term-- },
		"only a leader":      func() { rw.leads, rw.leading = false, leading{} },
		"in its log":         func() { rw.leading.confIndex = r.lastIndex() + 1 },
	} {
		sound := *rw
		damage()
		if got := w.brokenInvariant(r); !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
		*rw = sound
	}
	if got := (&worker{store: s}).brokenInvariant(r); !strings.Contains(got, "own worker") {
		t.Errorf("another worker: %q", got)
	}
	defer r.applied.Store(r.applied.Add(1) - 1)
	if got := w.brokenInvariant(r); !strings.Contains(got, "committed batch") {
		t.Errorf("an index that is not applied: %q", got)
	}
}
