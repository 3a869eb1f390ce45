package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const faulty = `package faulty

import (
	"fmt"
	"strings"
)

func logf(format string, args ...any) { fmt.Printf(format, args...) }

func neverCalled() {}

func onlyTested() {}

// Faults has one of each kind.
func Faults(s string) bool {
	logf("%d", s)
	strings.Title(s)
	//lint:ignore SA1019 it shows the directive
	s = strings.Title(s)
	return strings.Index(s, "a") != -1
}
`

const faultyTest = `package faulty

import "testing"

func TestFaults(t *testing.T) {
	onlyTested()
	go t.Fatal()
}
`

func module(t *testing.T, files map[string]string) string {
	dir := t.TempDir()
	files["go.mod"] = "module faulty\n\ngo 1.27\n"
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func TestEachKindOfCheckRunsOnCodeAndTests(t *testing.T) {
	findings, err := lint(module(t, map[string]string{"a.go": faulty, "a_test.go": faultyTest}))
	if err != nil {
		t.Fatal(err)
	}
	short := regexp.MustCompile(`^.*/(\w+\.go:\d+):.* \((\w+)\)$`)
	for i, f := range findings {
		findings[i] = short.ReplaceAllString(f, "$1 $2")
	}
	for _, want := range []string{"a.go:10 U1000", "a.go:16 printf", "a.go:17 SA1019", "a.go:20 S1003", "a_test.go:7 testinggoroutine"} {
		if !slices.Contains(findings, want) {
			t.Errorf("%s is not among %q", want, findings)
		}
	}
	for _, unwanted := range []string{"a.go:12 U1000", "a.go:19 SA1019"} {
		if slices.Contains(findings, unwanted) {
			t.Errorf("%s is reported", unwanted)
		}
	}
}

func TestCodeThatDoesNotCompileIsAnError(t *testing.T) {
	_, err := lint(module(t, map[string]string{"a.go": "package faulty\n\nfunc F() { missing() }\n"}))
	if err == nil || !strings.Contains(err.Error(), "undefined: missing") {
		t.Errorf("got %v", err)
	}
}
