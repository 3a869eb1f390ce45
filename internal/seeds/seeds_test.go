package seeds

import (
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
		got := draw(3, time.Time{}, func() string { return c.lacks }, func(int64) (string, bool) { runs++; return c.why, c.passed })
		if runs != c.runs || got != c.want {
			t.Errorf("%s: %d runs and %q, want %d and %q", c.name, runs, got, c.runs, c.want)
		}
	}
}
