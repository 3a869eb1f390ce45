// Package testutil has the helpers that tests of all layers share: polling for a condition, reading metrics and failing on an error.
// Only tests import it. It imports no other package of this module, so that every test can use it.
package testutil

import (
	"errors"
	"os"
	"runtime/debug"
	"testing"
	"time"
)

// Poll says how long a test waits for a condition, and how often it looks. Inside testing/synctest, both are virtual time.
type Poll struct{ Limit, Every time.Duration }

// Succeeds calls try until it returns nil. At the limit, it fails the test with the last error.
func (p Poll) Succeeds(t testing.TB, try func() error) {
	t.Helper()
	end := time.Now().Add(p.Limit)
	for err := try(); err != nil; err = try() {
		if time.Now().After(end) {
			t.Fatalf("not within %s: %v", p.Limit, err)
		}
		time.Sleep(p.Every)
	}
}

// Until calls holds until it returns true. At the limit, it fails the test with the description what.
func (p Poll) Until(t testing.TB, what string, holds func() bool) {
	t.Helper()
	p.Succeeds(t, func() error {
		if holds() {
			return nil
		}
		return errors.New(what)
	})
}

// Must ends the test if any of the errors is not nil.
func Must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// Result takes the results of a call. The function that it returns ends the test on an error, and otherwise returns the value:
//
//	f := testutil.Result(os.Open(name))(t)
func Result[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		Must(t, err)
		return v
	}
}

// ReadFile returns the text of a file.
func ReadFile(t testing.TB, path string) string {
	t.Helper()
	return string(Result(os.ReadFile(path))(t))
}

// WriteFile writes a file that only its owner may read, and returns its path.
func WriteFile(t testing.TB, path, text string) string {
	t.Helper()
	Must(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// CollectLess makes the garbage collector run as seldom as in shardd, unless GOGC is set. TestMain calls it to save CPU time.
func CollectLess() {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(400)
	}
}
