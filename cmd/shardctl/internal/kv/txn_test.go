package kv

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/cmd/shardctl/internal/input"
)

func TestStepsAreReadOrRefusedWithTheirPlace(t *testing.T) {
	for _, c := range []struct {
		args        []string
		input, want string
	}{
		{nil, "\ufeffPUT\ta  \"b c\\xff\" \r\n\r # x\rdel \"#\"", `[put a "b c\xff" del "#"]`},
		{nil, "\xff\xfed\x00e\x00l\x00 \x00\xe4\x00", "[del ä]"},
		{nil, `put a {"b":1}`, `[put a "{\"b\":1}"]`},
		{nil, "del a\n\nput a b c", "line 3: put takes KEY VALUE, and 3 words follow"},
		{nil, "put a 'b'", `line 1: write "'b'" with these quotes`},
		{nil, "put a #empty", `line 1: write "#empty"`},
		{nil, "del a\u00a0", `line 1: write "a\u00a0"`},
		{nil, `put "a"b`, "line 1: bad quotes"},
		{nil, `put a "b`, "line 1: bad quotes"},
		{nil, "\ufeffdel \xe4", "line 1: is not UTF-8"},
		{slices.Repeat([]string{"put", "a", strings.Repeat("v", input.MaxValue)}, 4), "", "step 4: the steps take more than 4.0 MiB"},
		{[]string{"put", "del", "-", "del", "put"}, "x\n", `[put del "x\n" del put]`},
		{[]string{"put", "a", "-", "put", "b", "-"}, "", "step 2: only one value"},
		{[]string{"del", "a", "put", "b"}, "", "step 2: put takes KEY VALUE, and the value is missing"},
		{[]string{"if-absnet", "a"}, "", `step 1: "if-absnet" is not a step: did you mean if-absent?`},
		{[]string{"if-version", "a", "1.2E+17"}, "", `step 1: "1.2E+17" is not a version`},
		{nil, "add a -3\ntouch a 30d", "[add a -3 touch a 30d]"},
		{nil, "max a 1,000", `line 1: "1,000" is not a whole number`},
		{nil, "touch a 30", `line 1: "30" is not a TTL`},
		{[]string{"del-prefix", ""}, "", "step 1: the prefix is empty"},
		{[]string{"del-range", "a", ""}, "", "step 1: the end is empty"},
		{[]string{"del-range", "b", "a"}, "", "step 1: the start of the range"},
	} {
		var p stepParser
		in := strings.NewReader(c.input)
		err := p.arguments(c.args, in)
		if c.args == nil {
			err = p.file("-", in)
		}
		var got any = p.steps
		if err != nil {
			got = err
		}
		if !strings.HasPrefix(fmt.Sprint(got), c.want) {
			t.Errorf("%.40q %q: got %v, want %s", c.args, c.input, got, c.want)
		}
	}
}
