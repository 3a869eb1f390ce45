package lint

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func fileText(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root(t), name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// Hazard: Go applies a default.pgo to every build of its command, which then shares no compiled package with anything else.
func TestOnlyReleasesAndBenchmarksUseTheProfile(t *testing.T) {
	const profile = "cmd/shardd/release.pgo"
	found, err := filepath.Glob(filepath.Join(root(t), "cmd", "*", "*.pgo"))
	if err != nil || len(found) != 1 || found[0] != filepath.Join(root(t), profile) {
		t.Errorf("the profiles are %q, want only %s: %v", found, profile, err)
	}
	for _, name := range []string{"tools/release/build.go", "Makefile", "bench/peers/programs.go", "bench/figures/main_test.go"} {
		if !strings.Contains(fileText(t, name), profile) {
			t.Errorf("%s builds shardd without %s", name, profile)
		}
	}
}

// The end-to-end tests build without cgo. A command with cgo would compile most packages a second time.
func TestTheCommandsOfTheREADMEShareOneBuild(t *testing.T) {
	commands := regexp.MustCompile(`(?m)^    .*\bgo (run|test|build) .*`).FindAllString(fileText(t, "README.md"), -1)
	if len(commands) < 2 {
		t.Fatalf("found only the commands %q", commands)
	}
	for _, command := range commands {
		if !strings.HasPrefix(command, "    CGO_ENABLED=0 go ") {
			t.Errorf("%q does not begin with CGO_ENABLED=0", command)
		}
	}
}
