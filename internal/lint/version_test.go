package lint

import (
	"regexp"
	"strings"
	"testing"
)

// releaseName matches the name of a release file or of the image, with a version other than the placeholder 0.0.0-dev.
var releaseName = regexp.MustCompile(`\bshardd[-_:](0\.[1-9]\d*|[1-9]\d*\.\d+)\.\d+`)

// Hazard: a release ships files or instructions that name the image or the packages of the release before.
func TestOnlyTheMakefileHasTheVersion(t *testing.T) {
	for _, name := range files(t) {
		shipped := name == "README.md" || below([]string{"docs", "tools/release"}, name) && !strings.HasSuffix(name, "_test.go")
		if found := releaseName.Find(read(t, name)); found != nil && shipped {
			t.Errorf("%s has %s: write VERSION in a page, and 0.0.0-dev in a file of tools/release", name, found)
		}
	}
}

func TestReleasesTestsAndFiguresUseOneGoVersion(t *testing.T) {
	for name, want := range map[string]string{
		"Makefile":               "\nexport GOTOOLCHAIN := $(shell cat tools/release/toolchain.txt)\n",
		".ci/run":                "\nGOTOOLCHAIN=$(cat tools/release/toolchain.txt)\nexport GOTOOLCHAIN\n",
		"tools/release/build.go": "go:embed toolchain.txt\n",
	} {
		if !strings.Contains(string(read(t, name)), want) {
			t.Errorf("%s lacks %q", name, want)
		}
	}
}
