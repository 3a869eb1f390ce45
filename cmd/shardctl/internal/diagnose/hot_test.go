package diagnose

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

// aMap has an unknown beginning, a busy range, a load that walks through the keys, a burst and idle ranges.
func aMap(rows, columns uint32, by string) *sharddv1.HotMapResponse {
	m := &sharddv1.HotMapResponse{Unit: cmp.Or(by, "requests") + " per second"}
	for row := range rows + 1 {
		m.Bounds = append(m.Bounds, fmt.Appendf(nil, "\x02user%04d", row*10000/rows))
	}
	m.Bounds[0], m.Bounds[rows] = []byte{2}, []byte{3}
	for c := range columns {
		m.Times = append(m.Times, 3600000*uint64(c+1)/uint64(columns))
	}
	for row := range rows {
		for c := range columns {
			v := 2.0
			switch {
			case c < columns/10:
				v = -1
			case row == rows/4:
				v = 900
			case row == c*rows/columns:
				v = 300
			case c == columns*2/3:
				v = 1250
			case row > rows*3/4:
				v = 0
			}
			m.Cells = append(m.Cells, v)
		}
	}
	return m
}

var colour = regexp.MustCompile("\x1b\\[[0-9;]*m")

func TestAMapFitsItsTerminal(t *testing.T) {
	for _, by := range []string{"requests", "bytes"} {
		for _, width := range []int{40, 80, 120} {
			f := hotMapFlags{by: by}
			_, req := f.fit(width, 24)
			if req.GetColumns() < 10 || req.GetRows() > 24-mapMargins {
				t.Errorf("asks for %d columns and %d rows on %d", req.GetColumns(), req.GetRows(), width)
			}
			for _, colours := range []bool{false, true} {
				lines := drawHotMap(aMap(req.GetRows(), req.GetColumns(), by), width, colours)
				if len(lines) > 22 {
					t.Errorf("%d lines on a terminal of 24", len(lines))
				}
				for _, l := range lines[1 : len(lines)-1] { // title and legend wrap
					plain := colour.ReplaceAllString(l, "")
					if n := utf8.RuneCountInString(plain); n > width {
						t.Errorf("a line of %d columns on a terminal of %d: %s", n, width, plain)
					}
				}
			}
		}
	}
}

func TestColoursOfAMapEndWithItsCells(t *testing.T) {
	for _, l := range drawHotMap(aMap(8, 40, ""), 80, true) {
		codes := colour.FindAllString(l, -1)
		if len(codes) > 0 && codes[len(codes)-1] != "\x1b[0m" {
			t.Errorf("a colour runs on: %q", l)
		}
	}
}

func TestShadesRiseByAFactorUpToTheLargestValue(t *testing.T) {
	for _, k := range []struct {
		v    float64
		want int
	}{{-1, -1}, {0, 0}, {0.001, 1}, {1, 1}, {1.01, 2}, {4, 2}, {4.01, 3}, {16, 3}, {17, 4}, {64, 4}} {
		if got := shadeOf(k.v, 64, 4, 4); got != k.want {
			t.Errorf("%g of 64 is shade %d, want %d", k.v, got, k.want)
		}
	}
	if shadeOf(0, 0, 4, 4) != 0 || shadeOf(-1, 0, 4, 4) != -1 {
		t.Error("a map without load has shades")
	}
}

func TestAMapOfNothingSaysSo(t *testing.T) {
	if l := drawHotMap(&sharddv1.HotMapResponse{}, 80, true); len(l) != 1 || !strings.Contains(l[0], "no load has been recorded") {
		t.Errorf("drew %v", l)
	}
	m := aMap(2, 3, "")
	for i := range m.GetCells() {
		m.Cells[i] = 0
	}
	if l := drawHotMap(m, 80, true); !strings.HasSuffix(l[len(l)-1], "no load") {
		t.Errorf("drew %q", l)
	}
	m.Cells = m.Cells[:4] // cut short
	if rows := mapRows(m); len(rows) != 1 || len(toHotMapJSON(m).Cells) != 1 {
		t.Errorf("%d rows of a map that was cut short", len(rows))
	}
}
