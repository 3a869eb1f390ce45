package replay

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// releaseToolchain skips the test with other versions of Go, for which the patches are not written.
func releaseToolchain(t *testing.T) *toolchain {
	tc := testutil.Result(findToolchain())(t)
	want := strings.TrimSpace(testutil.ReadFile(t, filepath.Join(filepath.Dir(tc.GOMOD), "tools", "release", "toolchain.txt")))
	if tc.GOVERSION != want {
		t.Skipf("the patches are for %s, and this is %s", want, tc.GOVERSION)
	}
	return tc
}

func TestThePatchesApply(t *testing.T) {
	testutil.Result(releaseToolchain(t).patchedSources(nil))(t)
}

func TestAnEditMustMatchOnce(t *testing.T) {
	dir := t.TempDir()
	path := testutil.WriteFile(t, filepath.Join(dir, "a.go"), "one two two")
	if got := testutil.Result(Apply(dir, []Edit{{"a.go", "one", "1"}, {"a.go", "1 two", "3"}}))(t); got[path] != "3 two" {
		t.Errorf("the edited sources are %q", got)
	}
	for old, want := range map[string]string{"two": `a.go has "two" 2 times`, "three": `a.go has "three" 0 times`} {
		if _, err := Apply(dir, []Edit{{"a.go", old, ""}}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want %s", err, want)
		}
	}
}

func TestTheCommandNamesWhatIsNotTheDefault(t *testing.T) {
	for c, want := range map[Case]string{
		{DefaultPackage, DefaultTest, -7}: "make replay SEED=-7",
		Here("TestA/b,_c", 7):             "make replay SEED=7 PACKAGE=./internal/test/replay TEST='TestA/b,_c'",
	} {
		if got := c.Command(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestASeedDecidesEverySourceOfChance(t *testing.T) {
	if os.Getenv("SHARDD_E2E") == "" {
		t.Skip("compiles the runtime; set SHARDD_E2E=short")
	}
	releaseToolchain(t)
	c := Case{Package: "./internal/test/replay/testdata/chaos", Test: "TestChaos", Seed: 1}
	binary := filepath.Join(t.TempDir(), "chaos.test")
	testutil.Must(t, Build(c.Package, binary))
	first := c.Run(t.Context(), binary, io.Discard)
	if first.Err != nil {
		t.Fatalf("%v\n%s", first.Err, first.Output)
	}
	for _, gogc := range []string{"10", "100", "1000"} {
		t.Setenv("GOGC", gogc)
		if again := c.Run(t.Context(), binary, io.Discard); again.Digest != first.Digest {
			t.Errorf("with GOGC=%s, %s", gogc, first.Difference(again))
		}
	}
	c.Seed++
	if other := c.Run(t.Context(), binary, io.Discard); other.Digest == first.Digest {
		t.Errorf("two seeds give the same run:\n%s", other.Output)
	}
}
