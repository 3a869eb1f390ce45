package transfer

import (
	"bytes"
	"strings"
	"testing"
)

// simpleLines must not need parseRow.
var simpleLines = []string{
	`{"key":"a","value":"0123456789abcdefghij","version":17}`,
	` { "key": "größe", "value": "{\"a\": [1,\n2]} \\ \u00e9\ud83d\ude00\/", "shardd_expires": "2030-01-31T12:00:00Z" } `,
	`{"key_base64":"/w==","value_base64":"AA\/+"}`,
	`{"value":"","k\u0065y":"\\"}`,
}

func FuzzSimpleRowsAgreeWithParseRow(f *testing.F) {
	for _, line := range simpleLines {
		for i := range len(line) {
			f.Add([]byte(line[:i]))
			for _, other := range []string{"", `"`, `\`, "\t", "\x1f", "\xff", ",", "0", "K", `\ud800`, `"key":"b",`} {
				f.Add([]byte(line[:i] + other + line[i+1:]))
			}
		}
	}
	f.Add([]byte(`{"key":"a","key_base64":"/w==","value":"1"}`))
	f.Fuzz(func(t *testing.T, line []byte) {
		got, gotExpires, ok := new(simpleRows).parse(line)
		want, expires, err := parseRow(line)
		if ok && (err != nil || !bytes.Equal(got.key, want.key) || !bytes.Equal(got.value, want.value) || gotExpires != expires) {
			t.Errorf("%q gives %q=%q %q, want %q=%q %q: %v", line, got.key, got.value, gotExpires, want.key, want.value, expires, err)
		}
	})
}

func TestSimpleRowsTakeTheUsualLinesWithoutAllocating(t *testing.T) {
	var simple simpleRows
	for _, text := range simpleLines {
		line := []byte(text)
		allocations := testing.AllocsPerRun(10, func() {
			if _, _, ok := simple.parse(line); !ok {
				t.Fatalf("%s is left to parseRow", line)
			}
		})
		if allocations > float64(strings.Count(text, expiresColumn)) {
			t.Errorf("%s takes %v allocations", line, allocations)
		}
	}
}

func BenchmarkParse(b *testing.B) {
	line := []byte(`{"key":"user/0123456789","value":"` + strings.Repeat("0123456789", 100) + `"}`)
	b.Run("simple", func(b *testing.B) {
		for simple := new(simpleRows); b.Loop(); {
			simple.parse(line)
		}
	})
	b.Run("general", func(b *testing.B) {
		for b.Loop() {
			_, _, _ = parseRow(line)
		}
	})
}
