package diagnose

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/internal/test/testutil"
)

func TestAPropertyFileOverridesOnlyWhatItNames(t *testing.T) {
	file := filepath.Join(t.TempDir(), "properties")
	testutil.Must(t, os.WriteFile(file, []byte("recordcount=7\n"), 0o600))
	for _, tc := range []struct {
		args           []string
		records, reads string
	}{
		{nil, "7", "0.5"},
		{[]string{"--workload=c"}, "7", "1"},
		{[]string{"-p", "recordcount=8"}, "8", "0.5"},
		{[]string{"-p", "recordcount=8", "--records=9"}, "9", "0.5"},
	} {
		f, c := &benchFlags{}, &cobra.Command{}
		f.add(c)
		testutil.Must(t, c.ParseFlags(append(tc.args, "-P", file)))
		p, err := f.set(c)
		if err != nil || p["recordcount"] != tc.records || p["readproportion"] != tc.reads || p["requestdistribution"] != "zipfian" {
			t.Errorf("%q: got %v, %v; want %s zipfian records and the readproportion %s", tc.args, p, err, tc.records, tc.reads)
		}
	}
}
