package config

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode"
)

// ParseBytes reads a number of bytes with an optional unit: 64MiB, 1.5Gi, 512k, 2 GB, 1e9, 0, -1. All units are binary.
func ParseBytes(s string) (int64, error) {
	text := strings.TrimSpace(s)
	digits := strings.TrimRightFunc(text, unicode.IsLetter)
	unit := strings.TrimSuffix(strings.ToLower(text[len(digits):]), "b")
	shift, ok := map[string]int{
		"": 0, "k": 10, "ki": 10, "m": 20, "mi": 20, "g": 30, "gi": 30, "t": 40, "ti": 40, "p": 50, "pi": 50, "e": 60, "ei": 60,
	}[unit]
	f, err := strconv.ParseFloat(strings.TrimSpace(digits), 64)
	switch bytes := math.Ldexp(f, shift); {
	case err != nil || !ok || !(math.Abs(bytes) < 1<<62): // NaN is not less either
		return 0, fmt.Errorf("%q is not a size (such as 512MiB or 2GiB)", s)
	case bytes != math.Trunc(bytes) && (shift == 0 || math.Abs(bytes) < 1):
		return 0, fmt.Errorf("%q is not a whole number of bytes: give a unit, as in 1.5GiB", s)
	default:
		return int64(bytes), nil
	}
}

// LeastRate is the lowest limit on bytes per second that may be typed. A lower one lacks its unit, and the work would never end.
const LeastRate = 1 << 10

// leastUsualSize is the size below which a setting probably lacks its unit.
const leastUsualSize = 64 << 10

func (s *Setting) isSize() bool { return s.Value.Type() == "bytes" }

// DoubtfulSizes returns a warning for each size that is valid, but so small that its unit was probably forgotten.
func DoubtfulSizes(table []*Setting) (warnings []string) {
	for _, s := range table {
		if n, _ := number(s.Value.get()); s.isSize() && n > 0 && n < leastUsualSize {
			warnings = append(warnings, fmt.Sprintf("%s is only %g bytes: if you mean more, add a unit such as Mi or Gi", s.Name, n))
		}
	}
	return warnings
}

// FormatBytes is the shortest exact form that ParseBytes reads back.
func FormatBytes(n int64) string {
	for _, u := range []struct {
		name  string
		shift uint
	}{{"TiB", 40}, {"GiB", 30}, {"MiB", 20}, {"KiB", 10}} {
		if n > 0 && n%(1<<u.shift) == 0 {
			return strconv.FormatInt(n>>u.shift, 10) + u.name
		}
	}
	return strconv.FormatInt(n, 10)
}
