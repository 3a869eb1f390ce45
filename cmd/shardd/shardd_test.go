package main

import (
	"flag"
	"os"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/golden"
)

var update = flag.Bool("update", false, "rewrite the golden files and the reference page")

func TestMain(m *testing.M) {
	_ = os.Unsetenv("SHARDD_SEED") // the patched runtime has read it, and shardd would take it for an unknown setting
	testscript.Main(m, map[string]func(){"shardd": func() {
		panicOnSignal()
		main()
	}})
}

func TestScripts(t *testing.T) {
	testscript.Run(t, testscript.Params{Dir: "testdata/script", UpdateScripts: *update, RequireExplicitExec: true})
}

// environment ends the reference page.
const environment = "## Environment\n\n" +
	"- Each [setting](settings.md) has a variable, such as `SHARDD_DATA_DIR`. `SHARDD_CONFIG` names a file of settings.\n" +
	"- `GOGC` applies unless you set `gc-percent` or `gc-slack`, and `GOMEMLIMIT` unless you set `memory-limit`.\n" +
	"- [Backups](settings.md#backups) read `AWS_*` variables, and [tracing](../howto/trace.md) reads `OTEL_*` variables.\n" +
	"- `NO_COLOR` turns off the colours of the log.\n"

func TestReferencePageIsCurrent(t *testing.T) {
	const page = "../../docs/reference/shardd.md"
	want := cli.Reference(newRoot(), "go test ./cmd/shardd -update", environment)
	golden.Compare(t, page, want, *update)
}

func TestHelpPageIsCurrent(t *testing.T) {
	golden.Compare(t, "testdata/help.txt", cli.Help(newRoot()), *update)
}

func TestEveryCommandHasAnExampleThatParses(t *testing.T) {
	if err := cli.CheckExamples(newRoot); err != nil {
		t.Error(err)
	}
}
