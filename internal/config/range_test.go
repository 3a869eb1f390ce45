package config

import (
	"cmp"
	"math"
	"strings"
	"testing"
)

func TestEveryRowKeepsItsBounds(t *testing.T) {
	for _, s := range Table(new(Config)) {
		if _, ok := number(s.Value.get()); !ok {
			continue
		}
		r, step := cmp.Or(s.Range, atLeast(0)), 1.0
		if s.Value.Type() == "fraction" {
			step = 1e-6
		}
		if r.min == 0 && s.Zero == "" {
			t.Errorf("%s accepts 0, but does not say what it means", s.Name)
		}
		if g := s.GoRange; g != nil && (g.min > r.min || g.max < r.max) {
			t.Errorf("%s: the node rejects values of the range", s.Name)
		}
		valid := map[float64]bool{r.min: true, r.min - step: false, -2: false}
		if !math.IsInf(r.max, 1) {
			valid[r.max], valid[r.max+step] = true, false
		}
		valid[0], valid[-1] = s.Zero != "", s.MinusOne != ""
		for n, want := range valid {
			flag := "--" + s.Name + "=" + s.format(n)
			_, _, err := load(t, "", nil, "--data-dir=d", flag)
			if (err == nil) != want || err != nil && !strings.HasPrefix(err.Error(), s.Name+" is ") {
				t.Errorf("%s: %v, want valid = %t", flag, err, want)
			}
		}
	}
}

func TestTheDumpShowsTheValueInEffect(t *testing.T) {
	_, table, err := load(t, "merge-age: 0\nlog-spare: 0\nwatch-history: -1\ntick: 1h\n", nil, "--data-dir=d", "--log-spare=1Mi", "--tick=1s")
	if err != nil {
		t.Fatal(err)
	}
	var b strings.Builder
	if err := Dump(&b, table); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"merge-age: 10m0s # 0 means the default", `watch-history: "0" # -1 is the same as 0`, "log-spare: 1MiB # flag", "tick: 1s # flag",
	} {
		if !strings.Contains(b.String(), want) {
			t.Errorf("the dump lacks %s", want)
		}
	}
}
