package config

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
)

// Range is an interval that includes its bounds, which may be infinite. Sizes are in bytes, and durations in nanoseconds.
type Range struct{ min, max float64 }

type bound interface{ int | float64 | time.Duration }

func between[T bound](lo, hi T) *Range { return &Range{float64(lo), float64(hi)} }
func atLeast[T bound](lo T) *Range     { return &Range{float64(lo), math.Inf(1)} }

func (r *Range) contains(n float64) bool { return n >= r.min && n <= r.max }

// number returns v if it is a number, a size or a duration.
func number(v reflect.Value) (n float64, ok bool) {
	typ := reflect.TypeFor[float64]()
	if !v.CanConvert(typ) {
		return 0, false
	}
	return v.Convert(typ).Float(), true
}

// checkRange checks a value that was given to shardd.
func (s *Setting) checkRange() error {
	n, ok := number(s.Value.get())
	r := cmp.Or(s.Range, atLeast(0))
	if !ok || r.contains(n) || n == 0 && s.Zero != "" || n == -1 && s.MinusOne != "" {
		return nil
	}
	text := s.outside(r, n)
	if s.isSize() && n > 0 && n < leastUsualSize {
		text = fmt.Sprintf("%s is %g bytes, but must be %s: give the size with a unit, such as Mi or Gi", s.Name, n, s.describe(r))
	}
	if s.where != "" {
		text = s.where + ": " + text
	}
	return errors.New(strings.Join(append([]string{text}, s.specialValues()...), "; "))
}

// outside says that n is not in r.
func (s *Setting) outside(r *Range, n float64) string {
	if *r == *atLeast(0) {
		return fmt.Sprintf("%s is %s: it must not be negative", s.Name, s.format(n))
	}
	return fmt.Sprintf("%s is %s: it must be %s", s.Name, s.format(n), s.describe(r))
}

func (s *Setting) describe(r *Range) string {
	switch {
	case *r == *atLeast(1):
		return "above 0"
	case math.IsInf(r.max, 1):
		return "at least " + s.format(r.min)
	case math.IsInf(r.min, -1):
		return "at most " + s.format(r.max)
	}
	return "between " + s.format(r.min) + " and " + s.format(r.max)
}

// format writes n in the unit of the setting.
func (s *Setting) format(n float64) string {
	switch {
	case s.isSize():
		return FormatBytes(int64(n))
	case s.Value.Type() == "duration":
		return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(time.Duration(n).String())
	}
	return strconv.FormatFloat(n, 'f', -1, 64)
}
