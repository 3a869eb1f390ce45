package simulator

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// removalLimit is for how long the simulator may look for one removed rule.
const removalLimit = 5 * time.Minute

// apply returns the edited sources by their absolute paths.
func (r *removedRule) apply() (map[string]string, error) {
	sources := map[string]string{}
	for _, e := range r.edits {
		path, err := filepath.Abs(filepath.Join("..", "..", e.file))
		if err != nil {
			return nil, err
		}
		if _, ok := sources[path]; !ok {
			text, err := os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			sources[path] = string(text)
		}
		if n := strings.Count(sources[path], e.old); n != 1 {
			return nil, fmt.Errorf("%s has %q %d times: change rules_test.go so that it removes %s from today's code", e.file, e.old, n, r.code)
		}
		sources[path] = strings.Replace(sources[path], e.old, e.new, 1)
	}
	return sources, nil
}

// build compiles the simulator against the product without the rule. The checkout stays as it is.
func (r *removedRule) build(t *testing.T) (binary string) {
	sources, err := r.apply()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		return path
	}
	overlay := struct{ Replace map[string]string }{map[string]string{}}
	for path, text := range sources {
		overlay.Replace[path] = write(fmt.Sprint(len(overlay.Replace), ".go"), text)
	}
	text, err := json.Marshal(overlay)
	if err != nil {
		t.Fatal(err)
	}
	binary = filepath.Join(dir, "simulator.test")
	args := []string{"test", "-c", "-vet=off", "-overlay", write("overlay.json", string(text)), "-o", binary}
	// The other kinds are judged from the outside, so they can use the packages that are already compiled.
	if !r.inFleet && !r.inCopies && !r.inSkews && !r.inClocks {
		args = append(args, "-tags=invariants")
	}
	if out, err := exec.Command("go", args...).CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}
	return binary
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
		if _, err := r.apply(); err != nil {
			t.Error(err)
		}
	}
}

// TestARemovedRuleIsFound tests the simulator itself. Read the failure that it logs for each rule: it must be the rule's.
func TestARemovedRuleIsFound(t *testing.T) {
	if os.Getenv("SHARDD_E2E") != "long" {
		t.Skip("builds the product once for each rule; set SHARDD_E2E=long")
	}
	for _, r := range removedRules() {
		t.Run(r.code, func(t *testing.T) {
			binary := r.build(t)
			t.Setenv("TMPDIR", t.TempDir()) // for the logs of the failed simulations
			first, step := r.seeds()
			sum, failures := search(t.Context(), binary, first, step, time.Now().Add(removalLimit))
			if len(failures) == 0 {
				t.Fatalf("%s This is not found in %s of cluster time.", r.what, sum.ClusterTime.Round(time.Minute))
			}
			for _, f := range failures {
				if strings.Contains(f.output, hangMark) {
					t.Fatalf("seed %d hangs, which says nothing about the rule:\n%s", f.seed, f.output)
				}
			}
			t.Logf("%s\nFound after %d clean seeds, by seed %d:\n%s", r.what, sum.seeds, failures[0].seed, failures[0].cause())
		})
	}
}
