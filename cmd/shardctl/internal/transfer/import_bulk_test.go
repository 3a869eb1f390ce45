package transfer

import (
	"strings"
	"testing"

	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
)

func TestALargeImportIntoAnEmptyRangeMentionsBulkOnce(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		testutil.Result(db.All().Put(t.Context(), []byte("occupied/5"), nil))(t)
		for _, tc := range []struct {
			prefix       string
			parts, notes int
		}{{"large/", 7, 1}, {"small/", 3, 0}, {"occupied/", 7, 0}} {
			var out strings.Builder
			im := newTestImporter(t, db)
			im.done.c.SetErr(&out)
			im.maySuggestBulk = true
			for line := range tc.parts {
				testutil.Must(t, im.add(line+1, importRow{key: []byte(tc.prefix + "1")}), im.add(line+1, importRow{key: []byte(tc.prefix + "9")}))
				im.bytes = partBytes // as if the values were large
				testutil.Must(t, im.flush())
			}
			if strings.Count(out.String(), "--bulk") != tc.notes {
				t.Errorf("%s: the import has printed %q", tc.prefix, &out)
			}
		}
	})
}
