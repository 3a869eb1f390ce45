// Command compat compares this checkout with each released commit that api/released.txt names, and fails if something made
// for one of them would break: a Go program, a gRPC client, a script with its flags, settings, exit codes and JSON, or a
// dashboard. It takes the releases out of the git history and writes nothing into the checkout.
//
//	go run -C tools ./compat
//
// Whoever makes a release adds its commit as the new first line of api/released.txt.
//
// It compares the exported API of the public packages, the .proto files, the reference pages of the commands and settings,
// which tests keep true, the JSON that the commands print and the names of metrics. The last two are read out of the
// source, so that what is put together at run time is not seen.
package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
)

// A check compares one kind of thing in two checkouts and returns a line for each break.
type check struct {
	name string
	find func(old, today string) ([]string, error)
	todo string
}

var checks = []check{
	{"Go API", goAPI, `Bring it back; if there is something better, mark it "Deprecated:" and have it call that. A method that an
interface lacks goes into a new interface, a parameter into a new function.`},
	{"protobuf", protobuf, `Bring it back with its name, number and type; if there is something better, mark it with
[deprecated = true].`},
	{"commands and flags", commands, `Bring it back; if there is something better, mark it with MarkDeprecated (a flag) or
Deprecated (a command). Then write the reference pages anew: go test ./cmd/shardctl ./cmd/shardd -update`},
	{"settings", settings, `Bring it back in the table of internal/config.
Then write the reference page anew: go test ./internal/config -update`},
	{"JSON", jsonOutput, `Go on printing the key, with a value of that type, beside what is new.`},
	{"metrics", metrics, `Go on exporting the metric under this name, beside what is new.`},
}

func main() {
	ok, err := run(os.Stdout, "..")
	if err != nil {
		fmt.Fprintln(os.Stderr, "compat:", err)
		os.Exit(2)
	}
	if !ok {
		os.Exit(1)
	}
}

// run compares the checkout at root with the releases that it names, and reports whether nothing breaks.
func run(w io.Writer, root string) (bool, error) {
	releases, err := readReleases(filepath.Join(root, "api", "released.txt"))
	if err != nil {
		return false, err
	}
	tmp, err := os.MkdirTemp("", "shardd-released-")
	if err != nil {
		return false, err
	}
	defer os.RemoveAll(tmp)
	ok := true
	for _, rel := range releases {
		old := filepath.Join(tmp, rel.commit)
		if err := checkOut(root, rel.commit, old); err != nil {
			return false, err
		}
		works, err := compare(w, rel, old, root)
		if err != nil {
			return false, fmt.Errorf("compare with %s: %w", rel.commit, err)
		}
		ok = ok && works
	}
	added, err := newExports(filepath.Join(tmp, releases[0].commit), root)
	if err != nil {
		return false, err
	}
	if len(added) > 0 {
		fmt.Fprintf(w, "\nPackages that are not for users export these names since %s. Make internal what you can before the release:\n\n    %s\n\n",
			releases[0].commit, strings.Join(added, "\n    "))
	}
	// An allowance for every release is needed as long as one release needs it, so this comes after all comparisons.
	reported := map[*allowance]bool{}
	for _, rel := range releases {
		for _, a := range rel.allowed {
			if !a.used && !reported[a] {
				ok, reported[a] = false, true
				fmt.Fprintf(w, "api/released.txt allows a break that is not there: remove the line %q.\n", a.text)
			}
		}
	}
	return ok, nil
}

// compare runs all checks against one release, and writes what breaks and what to do about it.
func compare(w io.Writer, rel *release, old, today string) (bool, error) {
	ok := true
	for _, c := range checks {
		found, err := c.find(old, today)
		if err != nil {
			return false, fmt.Errorf("%s: %w", c.name, err)
		}
		if found = rel.forbidden(found); len(found) == 0 {
			continue
		}
		ok = false
		fmt.Fprintf(w, "%s: breaks what was made for %s:\n\n", c.name, rel.commit)
		for _, f := range found {
			fmt.Fprintf(w, "    %s\n", f)
		}
		fmt.Fprintf(w, "\n%s\n\n", c.todo)
	}
	if ok {
		fmt.Fprintf(w, "What was made for %s works with this checkout.\n", rel.commit)
	} else {
		fmt.Fprintf(w, "Where no program, script or dashboard can notice, add the line to api/released.txt below %s,\n"+
			"followed by two blanks, # and the reason.\n", rel.commit)
	}
	return ok, nil
}
