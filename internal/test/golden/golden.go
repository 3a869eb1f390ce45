// Package golden compares bytes or text with a reviewed file. If the file shows something that is stored or sent, a change of it is a
// change of format: it needs a new layout version, not just a new file. Only tests import the package.
package golden

import (
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// UpdateEnv is the environment variable that, when set to 1, makes Check write the file instead of comparing it.
const UpdateEnv = "SHARDD_UPDATE_GOLDEN"

// File collects named byte strings and renders them as hex, 32 bytes a line.
type File struct{ text strings.Builder }

// Add appends one byte string under a name.
func (f *File) Add(name string, b []byte) {
	fmt.Fprintf(&f.text, "# %s (%d bytes)\n%s", name, len(b), Hex(b))
}

// Hex renders bytes as hex, 32 bytes a line.
func Hex(b []byte) string {
	var text strings.Builder
	for line := range slices.Chunk(b, 32) {
		text.WriteString(hex.EncodeToString(line) + "\n")
	}
	return text.String()
}

// Text appends text under a name, for the meaning of bytes rather than the bytes.
func (f *File) Text(name, text string) {
	fmt.Fprintf(&f.text, "# %s\n%s", name, text)
}

// Check compares what was added with testdata/name.
func (f *File) Check(t testing.TB, name string) {
	t.Helper()
	Compare(t, filepath.Join("testdata", name), f.text.String(), os.Getenv(UpdateEnv) == "1")
}

// Compare fails the test unless the file at path holds got. If update is set, it writes the file instead.
func Compare(t testing.TB, path, got string, update bool) {
	t.Helper()
	if update {
		testutil.Must(t, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(got), 0o644))
	}
	want := testutil.ReadFile(t, path)
	if got == want {
		return
	}
	gotLines, wantLines := strings.SplitAfter(got, "\n"), strings.SplitAfter(want, "\n")
	i := 0
	for i < min(len(gotLines), len(wantLines))-1 && gotLines[i] == wantLines[i] {
		i++
	}
	t.Errorf("%s differs from line %d on:\n got %q\nwant %q\nIf it is a page or a command's output, run the test with -update. "+
		"If it is a format that is stored or sent, add a new version instead, because old data must stay readable.",
		path, i+1, gotLines[i], wantLines[i])
}
