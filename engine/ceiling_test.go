package engine

import (
	"testing"
)

func TestTheCeilingOnlyRisesAndCountsOnceItIsDurable(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	synced := make(chan struct{})
	raise := func(ceiling uint64) error { return e.RaiseCeiling(ceiling, func() { close(synced) }) }
	release := fs.HoldSyncs()
	for _, ceiling := range []uint64{7, 3} {
		if err := raise(ceiling); err != nil {
			t.Error(err)
		}
	}
	if got := e.Ceiling(); got != 0 {
		t.Errorf("ceiling %d before the sync", got)
	}
	release()
	<-synced
	if got := e.Ceiling(); got != 7 {
		t.Errorf("ceiling %d after the sync, want 7", got)
	}
	crashed := fs.CrashClone(0, 1)
	mustClose(t, e)
	for _, f := range []*FS{fs, crashed} {
		e := mustOpen(t, testOptions(t, f))
		if err := e.RaiseCeiling(5, func() { t.Error("a lower ceiling was written") }); err != nil || e.Ceiling() != 7 {
			t.Errorf("ceiling %d after a restart, want 7: %v", e.Ceiling(), err)
		}
		mustClose(t, e)
	}
}
