package placement

import (
	"bytes"
	"testing"

	"github.com/shardd/shardd/internal/cli"
)

func TestQuantilesDivideASampleEvenly(t *testing.T) {
	for sample, want := range map[string]string{"f e d c b a": "c e", "a a a a a b c": "", "a b b b b c": "b"} {
		keys, err := quantiles(bytes.Fields([]byte(sample)), 3)
		if got := string(bytes.Join(keys, []byte(" "))); err != nil || got != want {
			t.Errorf("%s: got %q, %v; want %q", sample, got, err, want)
		}
	}
	if _, err := quantiles(bytes.Fields([]byte("a a b")), 3); cli.ExitCode(err) != cli.ExitUsage {
		t.Errorf("two different keys for three parts: %v", err)
	}
}

func TestLimitsAreParsedWithTheirUnits(t *testing.T) {
	l, err := readLimits([]string{"split_bytes=2MiB", "down-after=90s"})
	if err != nil || l.SplitBytes != 2<<20 || l.DownAfterMs != 90_000 || l.Operators != 0 {
		t.Errorf("got %v, %v", l, err)
	}
	for _, bad := range []string{"operators", "operators=0", "down-after=5", "split-requests=NaN", "unknown=1"} {
		if _, err := readLimits([]string{bad}); cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%s: %v", bad, err)
		}
	}
}
