package input

import (
	"testing"
)

func TestOnlyATerminalGetsValuesQuoted(t *testing.T) {
	for value, want := range map[string][2]string{ // in a pipe, on a terminal
		"ada": {"ada\n", "ada\n"}, `{"a":1}`: {`{"a":1}` + "\n", `"{\"a\":1}"` + "\n"}, "\x1b\xff": {"\x1b\xff", `"\x1b\xff"` + "\n"},
	} {
		if got := [2]string{string(Encoding{}.Value([]byte(value), false)), string(Encoding{}.Value([]byte(value), true))}; got != want {
			t.Errorf("%q is written as %q, want %q", value, got, want)
		}
	}
}
