package sst

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestEveryCheckFindsADamagedOrTruncatedTable(t *testing.T) {
	table, err := Build(clusterversion.Latest, 0, func(w *sstable.Writer) error {
		return errors.Join(w.Set([]byte("b"), []byte("one")), w.Set([]byte("c"), []byte("two")))
	})
	testutil.Must(t, err)
	ignore := func(_, _ []byte) error { return nil }
	check := func(table []byte) (errs [3]error) {
		fs := vfs.NewMem()
		file, err := fs.Create("1.sst", vfs.WriteCategoryUnspecified)
		testutil.Must(t, err)
		_, err = file.Write(bytes.Clone(table))
		testutil.Must(t, err, file.Close())
		_, err = Walk(table, []byte("a"), []byte("z"), ignore)
		return [3]error{err, WalkFile(fs, "1.sst", []byte("a"), []byte("z"), ignore), CheckFile(t.Context(), fs, "1.sst", nil)}
	}
	if errs := check(table); errs != [3]error{} {
		t.Fatalf("an intact table: %v", errs)
	}
	flipped := bytes.Clone(table)
	flipped[3] ^= 1
	for name, damaged := range map[string][]byte{"flipped": flipped, "truncated": table[:len(table)-1], "empty": nil} {
		for i, err := range check(damaged) {
			if !errors.Is(err, storeerr.ErrCorrupt) {
				t.Errorf("%s, check %d: %v", name, i, err)
			}
		}
	}
	got, err := Walk(table, []byte("b"), []byte("d"), ignore)
	if want := (Summary{[]byte("b"), []byte("c"), 2, 8}); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v: %v", got, want, err)
	}
	if _, err := Walk(table, []byte("b"), []byte("c"), ignore); !errors.Is(err, storeerr.ErrCorrupt) {
		t.Errorf("a key outside the bounds: %v", err)
	}
}
