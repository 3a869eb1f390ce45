package seeds

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestASeedThatDoesNotCountIsReplaced(t *testing.T) {
	t.Setenv("SHARDD_SEED", "")
	t.Setenv("SHARDD_TORTURE", "")
	runs := 0
	Each(t, 3, func(t *testing.T, _ int64) {
		synctest.Test(t, func(t *testing.T) {
			if runs++; runs == 1 {
				Uneventful(t, "no crash")
			}
		})
	})
	want := 4
	if testing.Short() {
		want = 2
	}
	if runs != want {
		t.Errorf("%d runs, want %d", runs, want)
	}
}

func TestSeedsAreFixedUnlessTheEnvironmentAsksForOthers(t *testing.T) {
	t.Setenv("SHARDD_SEED", "")
	t.Setenv("SHARDD_TORTURE", "")
	fixed := One(t)
	var given []int64
	Until(t, 2, func() string { return "" }, func(_ *testing.T, seed int64) { given = append(given, seed) })
	if again := One(t); again != fixed || !slices.Equal(given, []int64{fixed, fixed + 1}) {
		t.Errorf("the seeds are %d, then %d, and %d for subtests", fixed, again, given)
	}
	t.Setenv("SHARDD_TORTURE", "1")
	if a, b := One(t), One(t); a == b {
		t.Errorf("under SHARDD_TORTURE, the seed is %d twice", a)
	}
	t.Setenv("SHARDD_SEED", "7")
	if named := One(t); named != 7 {
		t.Errorf("with SHARDD_SEED=7, the seed is %d", named)
	}
}

func TestDrawingEnds(t *testing.T) {
	for _, c := range []struct {
		name, why, lacks string
		passed           bool
		runs             int
		want             string
	}{
		{"when enough seeds count", "", "", true, 3, ""},
		{"at the first failure", "no crash", "", false, 1, ""},
		{"when no seed counts", "no crash", "", true, 3 + spare, "no crash"},
		{"when all seeds together lack something", "", "no merge", true, 3 + spare, "no merge"},
	} {
		runs := 0
		got := draw(1, 3, time.Time{}, func() string { return c.lacks }, func(int64) (string, bool) { runs++; return c.why, c.passed })
		if runs != c.runs || got != c.want {
			t.Errorf("%s: %d runs and %q, want %d and %q", c.name, runs, got, c.runs, c.want)
		}
	}
}
