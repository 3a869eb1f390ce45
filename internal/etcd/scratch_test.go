package etcd

import (
	"bytes"
	"io"
	"os"
	"slices"
	"testing"
)

func TestAScratchFileHasNoNameAndNoClearText(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	want := bytes.Repeat([]byte("a secret value "), 1000)
	f := must(newScratchFile())
	defer f.Close()
	for part := range slices.Chunk(want, 1001) {
		must(f.Write(part))
	}

	if names := must(os.ReadDir(dir)); len(names) > 0 {
		t.Errorf("the temporary directory has %v", names)
	}
	stored := must(io.ReadAll(io.NewSectionReader(f.file, 0, f.size)))
	if len(stored) != len(want) || bytes.Contains(stored, []byte("secret")) {
		t.Errorf("the disk has %d bytes: %.60q", len(stored), stored)
	}
	for _, offset := range []int64{0, 1, 15, 16, 1000, 4097, f.size - 1} {
		got := must(io.ReadAll(io.NewSectionReader(f, offset, f.size)))
		if !bytes.Equal(got, want[offset:]) {
			t.Errorf("at offset %d, the file has %.60q", offset, got)
		}
	}
}
