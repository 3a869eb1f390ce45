package backup

import (
	"bytes"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

func TestAFileIsWrittenBehindAtItsRate(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		w := &WriteBehind{Storage: must(Open(".", Access{Dir: dir, FolderRate: 1 << 20}))}
		defer w.Close()
		want, began := bytes.Repeat([]byte("row"), 1<<20), time.Now()
		buffer := bytes.Clone(want)
		check(w.Put(t.Context(), "a.rows", buffer))
		clear(buffer)
		check(w.Put(t.Context(), "a.sums", buffer[:100]))
		if took := time.Since(began); took != 0 {
			t.Errorf("the writer was held for %s", took)
		}
		check(w.Flush())
		file := must(w.Get(t.Context(), "a.rows"))
		defer file.Close()
		if took := time.Since(began); took < 2*time.Second || took > 3*time.Second || !bytes.Equal(must(io.ReadAll(file)), want) {
			t.Errorf("3 MiB took %s, or are not what was put", took)
		}
	})
}

func TestAFailureBehindIsNotForgotten(t *testing.T) {
	w := &WriteBehind{Storage: openDir(t, t.TempDir())}
	check(w.Put(t.Context(), "../outside", nil))
	if w.Put(t.Context(), "next", nil) == nil || w.Flush() == nil {
		t.Error("an object is missing, and nobody is told")
	}
}
