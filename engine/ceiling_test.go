package engine

import (
	"testing"

	"github.com/shardd/shardd/internal/clusterversion"
)

func TestTheCeilingOnlyRisesAndCountsOnceItIsDurable(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.Gate = clusterversion.NewGate(clusterversion.V6)
	e := mustOpen(t, o)
	if err := e.WriteIdent(testIdent()); err != nil {
		t.Fatal(err)
	}
	synced := make(chan struct{})
	raise := func(ceiling uint64) error { return e.RaiseCeiling(ceiling, func() { close(synced) }) }
	if err := raise(9); err == nil {
		t.Fatal("written below the version that has it")
	}
	if err := e.RaiseVersion(clusterversion.V7); err != nil {
		t.Fatal(err)
	}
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
