package judge

import (
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/testutil"
)

func printed(code int, text string) result {
	r := newResult(code, text)
	if strings.HasPrefix(text, "{") {
		r.addJSON(text, true)
	} else {
		r.addRows(text)
	}
	return r
}

func TestOnlyLossesAreDifferences(t *testing.T) {
	const checks = `{"checks": [{"name": "disk", "ok": true}, {"name": "clock", "ok": false}]}`
	for name, tc := range map[string]struct{ old, today, want string }{
		"figures":       {"n1  up, leads meta  78.1 KiB  -  now  n1 n2", "n2  up  900 B  4.0  2s ago  n3", ""},
		"new column":    {"NODE  STATE\nn1  up", "NODE  STATE  ZONE\nn1  up  a", ""},
		"new row":       {"n1  up", "n1  up\nn2  down", ""},
		"explanation":   {"CHECK  DETAIL\ndisk   ok", "CHECK  DETAIL\ndisk   has room\n       to spare", ""},
		"sentence":      {"no key is locked by anybody", "nobody has locked a key yet", ""},
		"lost row":      {"n1  disk  ok\nn1  clock  ok", "n1  disk  ok", "row | # | clock | ok is lost"},
		"fewer rows":    {"n1  up\nn2  up", "n1  up", "row | # | up occurs less often"},
		"moved column":  {"NODE  STATE", "NODE  ZONE  STATE", "row | NODE | STATE is lost"},
		"new field":     {`{"id": "n1", "detail": "ok"}`, `{"id": "n2", "detail": "fine", "zone": "a"}`, ""},
		"lost field":    {`{"load": {"reads": 1}}`, `{}`, "field $.load = an object is lost"},
		"other type":    {`{"version": 1}`, `{"version": "1"}`, "field $.version was a number, is a string"},
		"other verdict": {`{"verdict": "healthy"}`, `{"verdict": "at risk"}`, "value $.verdict was healthy, is at risk"},
		"lost check":    {checks, `{"checks": [{"name": "disk", "ok": true}]}`, "value $.checks[](clock) is lost"},
		"other check": {checks, strings.NewReplacer("disk", "clock", "clock", "disk").Replace(checks),
			"value $.checks[](clock).ok was false, is true; value $.checks[](disk).ok was true, is false"},
	} {
		got := strings.Join(lost([]result{printed(0, tc.old)}, []result{printed(0, tc.today)}), "; ")
		if got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestAnotherOutcomeIsTheOnlyDifference(t *testing.T) {
	got := lost([]result{printed(0, "n1  up")}, []result{printed(7, "")})
	if want := []string{"the outcome was 0, is 7"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestOneOddSampleNeitherMakesNorHidesADifference(t *testing.T) {
	up, down := printed(0, "n1  up"), printed(0, "n1  down")
	if got := lost([]result{down, up, up}, []result{down, down, down}); len(got) != 1 {
		t.Errorf("the old release is mostly up, and the new one never: got %q", got)
	}
	if got := lost([]result{down, up, up}, []result{up, up, up}); len(got) != 0 {
		t.Errorf("the old release is late: got %q", got)
	}
	if got := lost([]result{up, up}, []result{down, up}); len(got) != 0 {
		t.Errorf("the new release is late: got %q", got)
	}
}

func TestACorrectionNeedsItsReleaseAndAReason(t *testing.T) {
	const text = "# a comment\n1111111\nten: *: row | # is lost  # it was wrong\n\n2222222\none: *  # so was this\nevery release\ntls: *  # and this\n"
	list := testutil.Result(parseCorrections(text, "1111111abc"))(t)
	for difference, want := range map[string]bool{
		"ten: filled: row | # is lost": true, "ten: filled: row | # | up is lost": false, "one: filled": false, "tls: filled": true,
	} {
		if list.allow(difference) != want {
			t.Errorf("%q is allowed: %t, want %t", difference, !want, want)
		}
	}
	for _, bad := range []string{"1111111\nten: *\n", "ten: *  # it was wrong\n"} {
		if _, err := parseCorrections(bad, "1111111abc"); err == nil {
			t.Errorf("%q is accepted", bad)
		}
	}
	testutil.Result(parseCorrections(testutil.ReadFile(t, "../../"+correctionsFile), ""))(t)
}
