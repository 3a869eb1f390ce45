package transfer

import "testing"

func TestBlankLinesAroundAPasswordAreIgnored(t *testing.T) {
	for text, want := range map[string]string{
		"secret": "secret", "secret\n  \n": "secret", "secret\r\n\t ": "secret", " \n\nsecret\n": "secret",
		" a b \n \n": " a b ", "secret ": "secret ", " \n \n": "", "": "",
	} {
		if got := passwordIn(text); got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}
