package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/shardd/shardd/e2e/harness"
)

// doneFile marks a part that has succeeded. Its results do not show that, because some programs save them as they go.
const doneFile = "done.txt"

// run is the measurement of one build.
type run struct {
	root     string // the checkout
	dir      string // the results
	build    build
	hardware string // of this machine
	smoke    bool
}

// openRun continues the run of a build, or begins one.
func openRun(root string, b build, smoke bool) (*run, error) {
	r := &run{root: root, hardware: b.Hardware(), smoke: smoke}
	places := []string{publishedDir, filepath.Join(pendingDir, b.Checksum)}
	if smoke {
		places = []string{filepath.Join(binDir, "smoke", b.Checksum)}
	}
	for _, place := range places {
		r.dir = filepath.Join(root, place)
		found, err := harness.ReadJSON(filepath.Join(r.dir, buildFile), &r.build)
		if err != nil {
			return nil, err
		}
		if !found || r.build.Checksum != b.Checksum {
			continue
		}
		fmt.Printf("Continuing the run of %s in %s.\n", r.build.Commit, place)
		return r, nil
	}
	if b.uncommitted != "" && !smoke {
		return nil, fmt.Errorf("the figures must name a commit, so commit these changes first:\n%s", b.uncommitted)
	}
	r.build = b
	fmt.Printf("These binaries have no results yet. Beginning a run of %s in %s.\n", b.Commit, r.dir)
	return r, errors.Join(os.MkdirAll(r.dir, 0o755), harness.WriteJSON(filepath.Join(r.dir, buildFile), b))
}

func isDone(dir, part string) bool {
	_, err := os.Stat(filepath.Join(dir, part, doneFile))
	return err == nil
}

func missingParts(dir string) (names []string) {
	for _, p := range parts() {
		if !isDone(dir, p.name) {
			names = append(names, p.name)
		}
	}
	return names
}

// advance executes the wanted parts that are not done, and publishes the run if that completes it.
func (r *run) advance(wanted []part, execute func(part) error) error {
	for _, p := range wanted {
		if isDone(r.dir, p.name) {
			continue
		}
		if r.hardware != r.build.Hardware() {
			return fmt.Errorf("%s was measured with %s, but this machine has %s: delete that folder to start again",
				r.dir, r.build.Hardware(), r.hardware)
		}
		fmt.Printf("\n=== %s\n", p.name)
		began := time.Now()
		if err := execute(p); err != nil {
			return fmt.Errorf("part %s: %w; the same command resumes here", p.name, err)
		}
		note := fmt.Appendf(nil, "began %s, took %s\n", began.UTC().Format(time.RFC3339), time.Since(began).Round(time.Second))
		if err := os.WriteFile(filepath.Join(r.dir, p.name, doneFile), note, 0o644); err != nil {
			return err
		}
		if err := p.removeRepeats(filepath.Join(r.dir, p.name)); err != nil {
			return err
		}
		// A result that the pages cannot use should show now, and not after the last part.
		if _, err := render(r.dir); err != nil {
			return err
		}
	}
	if missing := missingParts(r.dir); len(missing) > 0 {
		fmt.Printf("The pages are unchanged. These parts remain: %s.\n", strings.Join(missing, " "))
		return nil
	}
	if r.smoke {
		return nil
	}
	return r.publish()
}

// publish moves the results last, so that the next call repeats an interrupted one.
func (r *run) publish() error {
	if err := writePages(r.root, r.dir); err != nil {
		return err
	}
	published := filepath.Join(r.root, publishedDir)
	if r.dir == published {
		return nil
	}
	return errors.Join(os.RemoveAll(published), os.Rename(r.dir, published))
}
