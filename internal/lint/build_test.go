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

// A command with other flags would compile all packages again.
func TestTheCommandsOfTheREADMEShareOneBuild(t *testing.T) {
	commands := regexp.MustCompile(`(?m)^    make (\w+)$`).FindAllStringSubmatch(fileText(t, "README.md"), -1)
	if len(commands) < 2 {
		t.Fatalf("found only the commands %q", commands)
	}
	for _, command := range commands {
		if !regexp.MustCompile(`\n` + command[1] + `:.*\n\t\$\(QUICK\) go `).MatchString(fileText(t, "Makefile")) {
			t.Errorf("make %s does not run go with $(QUICK)", command[1])
		}
	}
}
