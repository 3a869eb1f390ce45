package render

import (
	"strings"
	"testing"
)

func TestColumnsApplyTheirConditions(t *testing.T) {
	type row struct {
		name, note string
		load       *string
	}
	hasLoad, high := func(r row) bool { return r.load != nil }, "high"
	columns := Columns[row]{
		{Header: "NAME", Value: func(r row) string { return r.name }, LastIf: func(r row) bool { return len(r.name) > 4 }},
		{Header: "LOAD", Value: func(r row) string { return *r.load }, OnlyIf: hasLoad, ShowIf: Any(hasLoad)},
		{Header: "NOTE", Value: func(r row) string { return r.note }},
	}
	for want, rows := range map[string][]row{
		"NAME  NOTE":         nil,
		"NAME  NOTE|a     x": {{"a", "x", nil}},
		"NAME  LOAD  NOTE|a     high|b     -     y": {{"a", "", &high}, {"b", "y", nil}},
		"NAME  NOTE|a     x|a long error":           {{"a", "x", nil}, {"a long error", "y", nil}},
	} {
		if got := strings.Join(columns.Lines(rows), "|"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
