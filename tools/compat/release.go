package main

import (
	"archive/zip"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

// release is a released commit and the breaks that are allowed against it.
type release struct {
	commit  string
	allowed []*allowance
}

// allowance is a line of a report that is no break, with its reason. A * in it stands for anything.
type allowance struct {
	text string
	re   *regexp.Regexp
	used bool
}

// everyRelease is the heading, in place of a commit, of the breaks that are allowed against all releases.
const everyRelease = "every release"

var commitID = regexp.MustCompile(`^[0-9a-f]{7,40}$`)

// readReleases parses api/released.txt and returns its releases, the latest first. A line with a commit begins a release,
// and the lines below it are the breaks that are allowed against that release only.
func readReleases(file string) ([]*release, error) {
	b, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	if first, _, _ := strings.Cut(string(b), "\n"); !commitID.MatchString(first) {
		return nil, fmt.Errorf("%s: the first line must be the commit of the latest release, because scripts read it: got %q", file, first)
	}
	var releases []*release
	var general release
	var section *release
	for line := range strings.Lines(string(b)) {
		line = strings.TrimSpace(line)
		switch text, reason, _ := strings.Cut(line, "  #"); {
		case line == "" || line[0] == '#':
		case line == everyRelease:
			section = &general
		case commitID.MatchString(line):
			section = &release{commit: line}
			releases = append(releases, section)
		case strings.TrimSpace(reason) == "":
			return nil, fmt.Errorf("%s: %q has no reason: add two blanks, # and why nobody can notice", file, line)
		default:
			text = strings.TrimSpace(text)
			re := "^" + strings.ReplaceAll(regexp.QuoteMeta(text), `\*`, ".*") + "$"
			section.allowed = append(section.allowed, &allowance{text: text, re: regexp.MustCompile(re)})
		}
	}
	for _, r := range releases {
		r.allowed = append(r.allowed, general.allowed...)
	}
	return releases, nil
}

// forbidden returns what is not allowed.
func (r *release) forbidden(found []string) []string {
	return slices.DeleteFunc(found, func(f string) bool {
		i := slices.IndexFunc(r.allowed, func(a *allowance) bool { return a.re.MatchString(f) })
		if i >= 0 {
			r.allowed[i].used = true
		}
		return i >= 0
	})
}

// checkOut puts the files of a commit of the repository at root into dir, which is empty.
func checkOut(root, commit, dir string) error {
	git := func(args ...string) error {
		out, err := exec.Command("git", append([]string{"-C", root}, args...)...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("git %s: %w: %s", args[0], err, strings.TrimSpace(string(out)))
		}
		return nil
	}
	if err := git("cat-file", "-e", commit+"^{commit}"); err != nil {
		return fmt.Errorf("the history of this checkout has no commit %s, the release to compare with (%w).\n"+
			"In a shallow clone `git fetch --unshallow` brings it; files without .git cannot be checked: clone the repository",
			commit, err)
	}
	archive := dir + ".zip"
	defer os.Remove(archive)
	if err := git("archive", "--format=zip", "--output="+archive, commit); err != nil {
		return err
	}
	files, err := zip.OpenReader(archive)
	if err != nil {
		return err
	}
	defer files.Close()
	return os.CopyFS(dir, files)
}
