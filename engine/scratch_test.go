package engine

import (
	"errors"
	"testing"
)

func TestAScratchFileLeavesRoomOnTheDiskAndIsDeleted(t *testing.T) {
	fs := NewMemFS()
	e := mustOpen(t, testOptions(t, fs))
	scratchFiles := func() int {
		files, err := fs.Files(testDir + "/staging")
		if err != nil {
			t.Fatal(err)
		}
		return len(files)
	}
	f, err := e.NewScratchFile()
	if err != nil {
		t.Fatal(err)
	}
	fs.SetFree(1 << 40)
	_, _, low, critical := e.Space()
	fs.SetFree(low - 1)
	if _, err := f.Write([]byte("abc")); err != nil {
		t.Errorf("a write while space is low: %v", err)
	}
	fs.SetFree(critical + 1)
	if _, err := f.Write([]byte("def")); !errors.Is(err, ErrNoRoom) {
		t.Errorf("a write just above the critical threshold: %v", err)
	}
	got := make([]byte, 2)
	if _, err := f.ReadAt(got, 1); err != nil || string(got) != "bc" || scratchFiles() != 1 {
		t.Errorf("read %q, %v, and found %d files", got, err, scratchFiles())
	}
	if err := f.Close(); err != nil || scratchFiles() != 0 {
		t.Errorf("after Close: %v, and %d files", err, scratchFiles())
	}
	mustClose(t, e)
}

func TestAnExportStopsNoWritesAndWorksWhileTheyAreRejected(t *testing.T) {
	fs := NewMemFS()
	o := testOptions(t, fs)
	o.LowSpaceBytes = 8000
	e := mustOpen(t, o)
	defer mustClose(t, e)
	for free, want := range map[uint64]error{10_000: nil, 9999: ErrNoRoom, 7999: nil} {
		fs.SetFree(free)
		f, err := e.NewExportFile()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.Write(make([]byte, 1000)); !errors.Is(errors.Join(err, f.Close()), want) {
			t.Errorf("with %d bytes free: %v, want %v", free, err, want)
		}
	}
}
