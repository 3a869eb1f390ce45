package backup

import (
	"testing"

	"github.com/shardd/shardd/internal/cli"
)

func TestFlagsSelectAPrefixOrARange(t *testing.T) {
	for want, f := range map[string]backupFlags{"..": {}, "a/..a0": {prefix: "a/"}, "a..m": {start: "a", end: "m"}} {
		if spec, err := f.spec("nightly"); err != nil || string(spec.StartKey)+".."+string(spec.EndKey) != want {
			t.Errorf("%+v: got %v, %v; want %s", f, spec, err, want)
		}
	}
	for url, f := range map[string]backupFlags{"a": {prefix: "a", end: "b"}, "b": {rate: "fast"}, "s3://id:secret@bucket": {}} {
		if _, err := f.spec(url); cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%s %+v: %v", url, f, err)
		}
	}
}
