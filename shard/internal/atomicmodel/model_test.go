package atomicmodel

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

func walk(seed int, removed rule) *world {
	w := newWorld(seed, removed)
	w.walk()
	return w
}

func traceOf(seed int) []string {
	w := newWorld(seed, none)
	w.trace = []string{}
	w.walk()
	return w.trace
}

func setting(t *testing.T, name string, otherwise int) int {
	t.Helper()
	s := os.Getenv(name)
	if s == "" {
		return otherwise
	}
	n, err := strconv.Atoi(s)
	if err != nil || n < 1 {
		t.Fatalf("%s=%s: want a positive number", name, s)
	}
	return n
}

// mustHold walks with all rules, and reports a breach with the last part of what led to it.
func mustHold(t *testing.T, seed int) *world {
	t.Helper()
	w := walk(seed, none)
	if w.breach != "" {
		lines := traceOf(seed)
		if os.Getenv("SHARDD_TRACE") == "" {
			lines = lines[max(0, len(lines)-40):]
		}
		t.Fatalf("%s\nrepeat with SHARDD_SEED=%d, see all of it with SHARDD_TRACE=1\n%s", w.breach, seed, strings.Join(lines, "\n"))
	}
	return w
}

func TestTheRulesHold(t *testing.T) {
	if seed := setting(t, "SHARDD_SEED", 0); seed != 0 {
		mustHold(t, seed)
		return
	}
	walks := 125
	if testing.Short() {
		walks = 50
	}
	walks = setting(t, "SHARDD_WALKS", walks)
	seen := map[string]int{}
	for seed := 1; seed <= walks; seed++ {
		for _, first := range []int{0, readerSeeds, commitSeeds, orderSeeds, specialSeeds} {
			for what, n := range mustHold(t, first+seed).seen {
				seen[what] += n
			}
		}
	}
	t.Logf("%d walks: %v", walks, seen)
	for _, what := range []string{
		"read", "View", "snapshot", "coordinated batch", "death", "wait for a lock", "answer from a record", "expired session",
		"second coordinator", "plain and coordinated copies", "copy behind a head", "settled conflict",
		"Prepare below the seal floor", "Resolve beyond a split", "part split and united", "abort by recovery",
		"commit by recovery", "overlapping holds", "open batch in a snapshot", "Seal by a snapshot",
		"write behind a Resolve", "read from a part", "cut", "shard that a hold does not report",
		"group commit", "commit with an intent", "intent below the stamp", "run", "run that advances", "run that falls back",
		"View by age", "View after a probe", "reader of one shard", "read-only Commit", "wait for an undecided write",
		"logged raise", "read below a ceiling", "floor logged at a boundary", "restart",
		"version from the nodes", "version from probes", "version from an opening", "round that raises floors", "no further round",
		"floors raised by leaders",
		"write after a first response", "gets that overlap", "get that catches up", "Commit without a check",
		"stamped put", "stamped put below its shard", "scan of the log", "version that others must confirm", "hidden row",
		"shared version", "wait for a step", "version before the next step",
	} {
		if seen[what] < walks/50 {
			t.Errorf("%q %d times in %d walks: the model does not test what it is for", what, seen[what], walks)
		}
	}
}

func TestARemovedRuleIsFound(t *testing.T) {
	walks := setting(t, "SHARDD_WALKS", 100_000)
	for _, r := range removals {
		t.Run(string(r.rule), func(t *testing.T) {
			for seed := r.seed; seed < r.seed+walks; seed++ {
				if w := walk(seed, r.rule); w.breach != "" && strings.HasPrefix(w.breach, r.breach) {
					t.Logf("seed %d: %s", seed, w.breach)
					mustHold(t, seed) // the missing rule is to blame
					return
				}
			}
			t.Errorf("no %q in %d walks", r.breach, walks)
		})
	}
}

func TestASeedMakesTheSameWalkTwice(t *testing.T) {
	for seed := 1; seed <= 10; seed++ {
		if a, b := traceOf(seed), traceOf(seed); len(a) == 0 || !slices.Equal(a, b) {
			t.Errorf("seed %d: traces of %d and %d lines are empty or differ", seed, len(a), len(b))
		}
	}
}
