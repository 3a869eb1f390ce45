package main

import (
	"flag"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/golden"
)

var update = flag.Bool("update", false, "rewrite the golden files and the reference page")

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){"shardd": func() {
		panicOnSignal()
		main()
	}})
}

func TestScripts(t *testing.T) {
	testscript.Run(t, testscript.Params{Dir: "testdata/script", UpdateScripts: *update, RequireExplicitExec: true})
}

func TestReferencePageIsCurrent(t *testing.T) {
	const page = "../../docs/reference/shardd.md"
	want := cli.Reference(newRoot(), "go test ./cmd/shardd -update")
	golden.Compare(t, page, want, *update)
}

func TestEveryCommandHasAnExampleThatParses(t *testing.T) {
	if err := cli.CheckExamples(newRoot); err != nil {
		t.Error(err)
	}
}
