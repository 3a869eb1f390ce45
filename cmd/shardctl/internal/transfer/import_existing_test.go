package transfer

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func newTestImporter(t *testing.T, db *client.DB) *importer {
	return &importer{flags: &importFlags{parallel: 4}, ctx: t.Context(), db: db, done: newRowProgress(new(cobra.Command), "imported")}
}

// importPart imports rows of the form key=value as one part.
func importPart(t *testing.T, im *importer, rows ...string) {
	t.Helper()
	for _, row := range rows {
		key, value, _ := strings.Cut(row, "=")
		testutil.Must(t, im.add(0, importRow{key: []byte(key), value: []byte(value)}))
	}
	testutil.Must(t, im.flush())
}

func valueOf(t *testing.T, db *client.DB, key string) string {
	t.Helper()
	return string(testutil.Result(db.All().Get(t.Context(), []byte(key)))(t).Bytes)
}

func TestALaterLineReplacesOnlyTheImportsOwnRow(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		im := newTestImporter(t, db)
		importPart(t, im, "a=1", "b=1")
		testutil.Result(db.All().Put(t.Context(), []byte("b"), []byte("other")))(t)
		version := testutil.Result(db.All().Put(t.Context(), []byte("z"), []byte("other")))(t)
		im.written[version] = []writtenBatch{{"m", "n"}} // as if another shard had used the same version
		importPart(t, im, "a=2", "b=2", "c=2", "z=2")
		for key, want := range map[string]string{"a": "2", "b": "other", "c": "2", "z": "other"} {
			if got := valueOf(t, db, key); got != want {
				t.Errorf("%s has %q, want %q", key, got, want)
			}
		}
		if err := im.differences(); cli.ExitCode(err) != cli.ExitConflict || im.done.different != 2 || im.done.rows != 4 {
			t.Errorf("the import has stored %d rows, left out %d, and ended with %v", im.done.rows, im.done.different, err)
		}
	})
}

// The other writer is tried before, between and after the import's requests: its first batch, its read, and its second batch.
func TestAnImportLosesNoConcurrentWrite(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := clienttest.Start(t, clienttest.WithNodes(1))
		db, other := c.Client(t), c.Client(t)
		importPart(t, newTestImporter(t, db), "a=1")
		valueOf(t, other, "a") // connects
		const latency = 10 * time.Millisecond
		c.SetLatency(latency)
		outcomes := map[bool]int{}
		for i := range 16 {
			key := fmt.Sprint("k", i)
			var writing sync.WaitGroup
			var err error
			writing.Go(func() {
				time.Sleep(time.Duration(i) * latency / 2)
				_, err = other.All().Batch(t.Context(), client.NewBatch().IfAbsent([]byte(key)).Put([]byte(key), []byte("other")))
			})
			im := newTestImporter(t, db)
			importPart(t, im, "a=1", key+"=imported")
			writing.Wait()
			otherWins := err == nil
			if !otherWins && !errors.Is(err, client.ErrConflict) {
				t.Fatal(err)
			}
			if got := valueOf(t, db, key); (got == "other") != otherWins || (im.differences() != nil) != otherWins {
				t.Errorf("%s has %q; the other writer has got %v, and the import %v", key, got, err, im.differences())
			}
			outcomes[otherWins]++
		}
		if outcomes[true] < 2 || outcomes[false] == 0 {
			t.Errorf("the other writer has won and lost %v times", outcomes)
		}
	})
}
