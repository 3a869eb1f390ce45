package input

import (
	"slices"
	"strings"
	"testing"
	"testing/iotest"
)

func TestYAMLFromAWebPageIsRefusedWithItsLine(t *testing.T) {
	for text, want := range map[string]string{
		"```yaml\nrules: []\n```\n":            "line 1 is a Markdown code fence",
		"rules:\n  - name:\u00a0users\n":       "line 2 has a non-breaking space",
		"rules: [{name: a, prefix:\u00a0b}]\n": "line 1 has a non-breaking space",
	} {
		if _, err := ReadYAML("--file", "-", strings.NewReader(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
	const kept = "# note:\u00a0mine\nprefix: \"a:\u00a0b\"\n"
	if got, err := ReadYAML("--file", "-", strings.NewReader(kept)); err != nil || got != kept {
		t.Errorf("a non-breaking space in a comment and a value: %q, %v", got, err)
	}
}

// One byte at a time, a scanner that searched the line from its beginning after each read would make 10^11 steps here.
func TestALongLineIsSearchedOnce(t *testing.T) {
	long := strings.Repeat("x", 1<<19)
	var got []string
	lines := ScanLines(iotest.OneByteReader(strings.NewReader("a\r\n"+long+"\r\rb\n\nc")), MaxLine)
	for lines.Scan() {
		got = append(got, lines.Text())
	}
	if lines.Err() != nil || !slices.Equal(got, []string{"a", long, "", "b", "", "c"}) {
		t.Errorf("%.10q, %v", got, lines.Err())
	}
}
