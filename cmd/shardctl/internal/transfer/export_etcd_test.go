package transfer

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/clienttest"
	"github.com/shardd/shardd/internal/test/testcluster"
)

func TestAnExportToEtcdIsOfOneMoment(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		ctx, db := t.Context(), clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		const rows = 8 // of half a page each
		writeAll := func(fill byte) {
			for i := range rows {
				_, err := db.All().PutWith(ctx, []byte{'a' + byte(i)}, bytes.Repeat([]byte{fill}, 512<<10), client.TTL(time.Hour))
				must(err)
			}
		}
		for _, noSnapshot := range []bool{false, true} {
			writeAll('1')
			var got []byte
			done := new(rowProgress)
			for row, err := range (&etcdExport{noSnapshot: noSnapshot}).rows(ctx, db, done) {
				if must(err); len(got) == 0 {
					writeAll('2')
				}
				if got = append(got, row.Value[0]); row.Expires.IsZero() {
					t.Errorf("%q has lost its expiry", row.Key)
				}
			}
			if same := string(got) == strings.Repeat("1", rows); same == noSnapshot || *done.oneMoment != same || len(got) != rows {
				t.Errorf("--no-snapshot=%t: values %s, one moment: %t", noSnapshot, got, *done.oneMoment)
			}
		}
	})
}
