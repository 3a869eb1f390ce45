package config

import (
	"cmp"
	"errors"
	"iter"
	"reflect"
	"strings"
)

// This file connects the rows to the fields of node.Settings. S is always that type, which this layer may not import.

// fields yields each row that names a field of settings, with that field.
func fields[S any](settings *S, table []*Setting) iter.Seq2[*Setting, reflect.Value] {
	return func(yield func(*Setting, reflect.Value) bool) {
		for _, s := range table {
			if s.Field == "" {
				continue
			}
			field := reflect.ValueOf(settings).Elem()
			for name := range strings.SplitSeq(s.Field, ".") {
				field = field.FieldByName(name)
			}
			if !yield(s, field) {
				return
			}
		}
	}
}

// Fill copies each value of the table to the field that its row names.
func Fill[S any](settings *S, table []*Setting) {
	for s, field := range fields(settings, table) {
		v := s.Value.get()
		switch {
		case field.Kind() == reflect.Bool && strings.HasPrefix(s.Field, "No"):
			v = reflect.ValueOf(!v.Bool())
		case s.ZeroIsOff && v.IsZero():
			v = reflect.ValueOf(-1)
		}
		field.Set(v.Convert(field.Type()))
	}
}

// FillDefaults gives each numeric field that is zero the default of its row, unless the row has KeepZero.
func FillDefaults[S any](settings *S) {
	for s, field := range fields(settings, Table(new(Config))) {
		if n, ok := number(field); ok && n == 0 && !s.KeepZero {
			field.Set(s.Value.get().Convert(field.Type()))
		}
	}
}

// CheckFields checks each numeric field against its row. Zero is always valid. So is every negative value if -1 has a meaning.
func CheckFields[S any](settings *S) error {
	var errs []error
	for s, field := range fields(settings, Table(new(Config))) {
		n, ok := number(field)
		special := n == 0 || n < 0 && (s.ZeroIsOff || s.MinusOne != "")
		if r := cmp.Or(s.GoRange, s.Range, atLeast(0)); ok && !special && !r.contains(n) {
			errs = append(errs, errors.New(s.outside(r, n)))
		}
	}
	return errors.Join(errs...)
}
