package overlap

import (
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/seeds"
)

// part names a part of the rule that a run goes without.
type part string

const (
	whole          part = ""
	votesWait      part = "a term or vote waits for its sync"
	termsExclusive part = "a new term does not overlap"
	acksWait       part = "an acknowledgement waits for its entries"
	replacedCounts part = "a replaced entry is not durable"
	leaderCounts   part = "an acknowledgement is stepped once the leader has the entry"
	commitWaits    part = "an append waits for its commit index"
	publishWaits   part = "an only voter publishes its commit after the sync"
	voterExclusive part = "a commit of an only voter does not overlap"
	applyWaits     part = "only durable entries are applied"
	confsExclusive part = "a change of members does not overlap"
)

func envNumber(t *testing.T, name string) float64 {
	t.Helper()
	s := os.Getenv(name)
	if s == "" {
		return 0
	}
	n, err := strconv.ParseFloat(s, 64)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return n
}

// Rule R1. Nothing is said, published or applied that a crash at that moment would take back, and once the faults are over
// every member applies a new write.
func TestNoCrashTakesAnythingBack(t *testing.T) {
	check := func(seed int64) counts {
		w := run(seed, whole)
		if w.breach != "" {
			t.Fatalf("event %d: %s\nrepeat with SHARDD_SEED=%d", w.events, w.breach, seed)
		}
		return w.counts
	}
	first := seeds.One(t)
	if os.Getenv("SHARDD_SEED") != "" {
		check(first)
		return
	}
	end := time.Now().Add(time.Duration(envNumber(t, "SHARDD_TORTURE") * float64(time.Minute)))
	sum, runs := counts{}, 0
	for ; runs < 200 || time.Now().Before(end); runs++ {
		for what, n := range check(first + int64(runs)) {
			sum[what] += n
		}
	}
	t.Logf("%d runs: %v", runs, sum)
	for _, what := range []string{
		"commits during a sync", "writes during a sync", "exclusive Readies during a sync", "replaced entries", "lost writes",
		"changes of members", "snapshots", "commits of an only voter",
	} {
		if sum[what] < runs/10 {
			t.Errorf("%d %s in %d runs: the model does not test what it is for", sum[what], what, runs)
		}
	}
}

func TestAMissingPartOfTheRuleIsFound(t *testing.T) {
	const enough = 3000
	for _, without := range []part{
		votesWait, termsExclusive, acksWait, replacedCounts, leaderCounts, commitWaits, publishWaits, voterExclusive,
		applyWaits, confsExclusive,
	} {
		t.Run(string(without), func(t *testing.T) {
			for seed := int64(1); seed <= enough; seed++ {
				if w := run(seed, without); w.breach != "" {
					t.Logf("seed %d, event %d: %s", seed, w.events, w.breach)
					return
				}
			}
			t.Errorf("nothing happened in %d runs", enough)
		})
	}
}

func TestASeedMakesTheSameRunTwice(t *testing.T) {
	for seed := int64(1); seed <= 5; seed++ {
		if a, b := run(seed, whole), run(seed, whole); a.events != b.events || a.rand.Uint64() != b.rand.Uint64() {
			t.Fatalf("seed %d: %v, then %v", seed, a.counts, b.counts)
		}
	}
}
