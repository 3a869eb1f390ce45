package cli

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestAFileGetsItsNameOnlyWhenItIsFinished(t *testing.T) {
	dir := t.TempDir()
	name := filepath.Join(dir, "out")
	want := func(names ...string) {
		t.Helper()
		if got, _ := filepath.Glob(name + "*"); !slices.Equal(got, names) {
			t.Fatalf("the files are %q, want %q", got, names)
		}
	}
	create := func() *File {
		t.Helper()
		f, err := CreateFile(name, false)
		if err != nil {
			t.Fatal(err)
		}
		want(name + ".partial")
		return f
	}

	f := create()
	if _, err := CreateFile(name, false); ExitCode(err) != ExitUsage {
		t.Errorf("a second command for the same file: %v", err)
	}
	if err := f.Finish(os.ErrDeadlineExceeded); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a failure has become %v", err)
	}
	want()

	if err := create().Finish(nil); err != nil {
		t.Fatal(err)
	}
	want(name)
	if _, err := CreateFile(name, true); ExitCode(err) != ExitUsage {
		t.Errorf("resuming a finished file: %v", err)
	}

	name = filepath.Join(dir, "taken")
	f = create()
	if err := os.WriteFile(name, []byte("other"), 0o600); err != nil {
		t.Fatal(err)
	}
	err := f.Finish(nil)
	if text, _ := os.ReadFile(name); err == nil || string(text) != "other" {
		t.Errorf("a file that has appeared meanwhile has %q: %v", text, err)
	}
}
