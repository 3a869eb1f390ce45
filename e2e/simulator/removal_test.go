package simulator

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/replay"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// removalLimit is for how long the simulator may look for one removed rule.
	removalLimit = 5 * time.Minute
	// replays is how often the seed that has found a removed rule must fail again in the same way.
	replays = 10
)

func (r *removedRule) sourceEdits() (edits []replay.Edit) {
	for _, e := range r.edits {
		edits = append(edits, replay.Edit{File: e.file, Old: e.old, New: e.new})
	}
	return edits
}

// seeds returns a series of the seeds that can find the rule.
func (r *removedRule) seeds() (first, step int64) {
	switch {
	case r.byMishap:
		return -randomSeed(), 1
	case r.inFleet:
		return smallFleetSeed, fleetSeedStep
	case r.inCopies:
		return firstCopiesSeed, copiesSeedStep
	case r.inClocks:
		return firstClocksSeed, clocksSeedStep
	case r.inSkews:
		return firstSkewsSeed, skewsSeedStep
	case r.inKeyspace:
		return 3*randomSeed() + 1, 3 // see hasKeyspace
	}
	return randomSeed(), 1
}

func TestTheEditsThatRemoveRulesFitTheCode(t *testing.T) {
	for _, r := range removedRules() {
		if _, err := replay.Apply(filepath.Join("..", ".."), r.sourceEdits()); err != nil {
			t.Errorf("%v: change rules_test.go so that it removes %s from today's code", err, r.code)
		}
	}
}

// TestARemovedRuleIsFound tests the simulator itself, and that its failures replay.
// Read the failure that it logs for each rule: it must be the rule's.
func TestARemovedRuleIsFound(t *testing.T) {
	if os.Getenv("SHARDD_E2E") != "long" {
		t.Skip("builds the product once for each rule; set SHARDD_E2E=long")
	}
	for _, r := range removedRules() {
		t.Run(r.code, func(t *testing.T) {
			binary := filepath.Join(t.TempDir(), "simulator.test")
			testutil.Must(t, replay.Build(replay.DefaultPackage, binary, r.sourceEdits()...))
			t.Setenv("TMPDIR", t.TempDir()) // for the logs of the failed simulations
			first, step := r.seeds()
			sum, failures := search(t.Context(), binary, first, step, time.Now().Add(removalLimit))
			if len(failures) == 0 {
				t.Fatalf("%s This is not found in %s of cluster time.", r.what, sum.ClusterTime.Round(time.Minute))
			}
			for _, f := range failures {
				if strings.Contains(f.Output, hangMark) {
					t.Fatalf("seed %d hangs, which says nothing about the rule:\n%s", f.seed, f.Output)
				}
			}
			found := failures[0]
			t.Logf("%s\nFound after %d clean seeds, by seed %d:\n%s", r.what, sum.seeds, found.seed, found.cause())
			results, equal := caseOf(found.seed).Repeat(t.Context(), binary, replays)
			if equal < replays || results[0].Digest != found.Digest {
				t.Fatalf("the failure does not repeat: %d of %d replays are equal; the first has the digest %s, want %s",
					equal, replays, results[0].Digest, found.Digest)
			}
			t.Logf("%d of %d replays fail in the same way", equal, replays)
		})
	}
}
