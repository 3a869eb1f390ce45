package ingest

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/engine/internal/layout"
	"github.com/shardd/shardd/engine/internal/lifecycle"
	"github.com/shardd/shardd/engine/internal/lsm"
	"github.com/shardd/shardd/engine/internal/reclaim"
	"github.com/shardd/shardd/engine/internal/rowcache"
	"github.com/shardd/shardd/engine/internal/scanskip"
	"github.com/shardd/shardd/engine/internal/sst"
	"github.com/shardd/shardd/engine/internal/storefs"
	"github.com/shardd/shardd/engine/internal/tracker"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestTheQuotaRefusesWhatDoesNotFitUntilBytesAreReleased(t *testing.T) {
	q := &Quota{Limit: 10}
	testutil.Must(t, q.Reserve(7))
	for _, n := range []uint64{4, math.MaxUint64} {
		var full *StagingFullError
		if err := q.Reserve(n); !errors.As(err, &full) || *full != (StagingFullError{Want: n, Used: 7, Limit: 10}) {
			t.Errorf("%d more bytes: %v", n, err)
		}
	}
	q.Release(1)
	if testutil.Must(t, q.Reserve(4)); q.Used() != 10 {
		t.Errorf("%d bytes are used", q.Used())
	}
}

func TestTheTablesOfAWriterReplaceOnlyTheIngestedRange(t *testing.T) {
	dir, state := storefs.Dir{FS: vfs.NewMem(), Path: "data"}, lifecycle.New(nil)
	db, err := pebble.Open(dir.Path, &pebble.Options{FS: dir.FS, FormatMajorVersion: layout.FormatMajor})
	testutil.Must(t, err, dir.MkdirAll(StagingDir, 0o755))
	defer db.Close()
	for _, key := range []string{"a", "b", "f", "z"} {
		testutil.Must(t, db.Set([]byte(key), []byte("old"), nil))
	}
	w := &Writer{Dir: storefs.Dir{FS: dir.FS, Path: StagingDir}, Options: TableOptions{sst.WriterOptions(clusterversion.Latest), 1}}
	for _, key := range []string{"b", "c", "d"} {
		testutil.Must(t, w.Set([]byte(key), []byte("new")))
	}
	if testutil.Must(t, w.EndTable()); len(w.Files) != 3 {
		t.Errorf("three rows of a table each are in %s", w.Files)
	}
	g := &Ingester{
		DB: db, Dir: dir, State: state, Rows: rowcache.New(0), Gaps: &scanskip.Gaps{}, Trackers: &tracker.Set{},
		Reclaimer: reclaim.New(reclaim.Config{}), FlushAll: db.Flush,
		Announce: func(pebble.KeyRange) (flushed, done func()) { return func() {}, func() {} },
	}
	testutil.Must(t, g.Ingest(w.Files, pebble.KeyRange{Start: []byte("b"), End: []byte("z")}))
	var rows []string
	testutil.Must(t, lsm.Iterate(db, nil, nil, func(it *pebble.Iterator) error {
		for ok := it.First(); ok; ok = it.Next() {
			rows = append(rows, fmt.Sprintf("%s=%s", it.Key(), it.Value()))
		}
		return nil
	}))
	if got, want := strings.Join(rows, " "), "a=old b=new c=new d=new z=old"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
