package harness

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// ReadJSON reads a file that an earlier run may have left, and reports whether there is one.
func ReadJSON(path string, into any) (found bool, err error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err == nil {
		err = json.Unmarshal(b, into)
	}
	if err != nil {
		return false, fmt.Errorf("go on from %s: %w (remove it to start over)", path, err)
	}
	return true, nil
}

// WriteJSON writes a file, whole or not at all.
func WriteJSON(path string, v any) error {
	b, err := json.MarshalIndent(v, "", "  ")
	if err == nil {
		err = os.WriteFile(path+".tmp", append(b, '\n'), 0o644)
	}
	if err == nil {
		err = os.Rename(path+".tmp", path)
	}
	return err
}

// ReadResult is ReadJSON, except that an error fails the test.
func ReadResult(t testing.TB, path string, into any) bool {
	t.Helper()
	found, err := ReadJSON(path, into)
	testutil.Must(t, err)
	return found
}

// PutResult is WriteJSON, except that an error fails the test.
func PutResult(t testing.TB, path string, v any) {
	t.Helper()
	testutil.Must(t, WriteJSON(path, v))
}

// ResultsDir makes the folder of the repository that keeps the results of one kind of run, and returns it.
func ResultsDir(t testing.TB, name string) string {
	t.Helper()
	root, err := ModuleRoot()
	testutil.Must(t, err)
	dir := filepath.Join(root, "bench", "results", name)
	testutil.Must(t, os.MkdirAll(dir, 0o755))
	return dir
}
