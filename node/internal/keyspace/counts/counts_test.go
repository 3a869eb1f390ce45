package counts_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/testutil"
	"github.com/shardd/shardd/node/internal/keyspace/rows"
	"github.com/shardd/shardd/node/internal/testkeyspace"
)

func key(i int) string { return fmt.Sprintf("k%05d", i) }

func TestCountsAreThoseOfAFullRead(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys = 2000
		rnd := rand.New(rand.NewPCG(1, 2))
		f.PutMany(keys, key, "")
		oldest := f.Info().Revision
		for round := range 80 {
			switch at := rnd.IntN(keys); {
			case round == 30: // one segment outgrows the others
				f.PutMany(1100, func(i int) string { return key(keys/2) + key(i) }, "")
			case round%25 == 24: // the index loses the changes that it needs
				f.Delete(key(at), key(at+3))
				oldest = f.Put(key(at), "", 0)
				testutil.Result(f.Service.Compact(f.Ctx, testkeyspace.Name, &etcdpb.CompactionRequest{Revision: oldest, Physical: true}))(t)
			case round%3 == 0:
				f.Delete(key(at), key(at+rnd.IntN(40)))
			default:
				f.Put(key(at)+strings.Repeat("\x00", rnd.IntN(2)), "", 0)
			}
			from, rev := rnd.IntN(keys), max(oldest, f.Info().Revision-int64(rnd.IntN(2)*rnd.IntN(8)))
			end := []string{"\x00", "l", key(from + 700), key(rnd.IntN(keys))}[rnd.IntN(4)]
			read := func(limit int64, countOnly bool) *etcdpb.RangeResponse {
				return testutil.Result(f.Range(testkeyspace.Name, &etcdpb.RangeRequest{
					Key: []byte(key(from)), RangeEnd: []byte(end), Revision: rev, KeysOnly: true, Limit: limit, CountOnly: countOnly,
				}))(t)
			}
			want := int64(len(read(0, false).Kvs))
			if page, only := read(1+rnd.Int64N(100), false).Count, read(0, true).Count; page != want || only != want {
				t.Fatalf("round %d: from %s to %q at revision %d, the counts are %d and %d, want %d", round, key(from), end, rev, page, only, want)
			}
		}
	})
}

func TestARangeWithALimitReadsFewRowsBetweenInserts(t *testing.T) {
	testkeyspace.Run(t, func(t *testing.T, f *testkeyspace.Fixture) {
		const keys = 2000
		f.PutMany(keys, key, "")
		for i := range 10 {
			f.Put(key(keys+i), "", 0)
			before := f.RowsRead(rows.TableCurrent)
			resp := testutil.Result(f.Range(testkeyspace.Name, &etcdpb.RangeRequest{Key: []byte(key(37 * i)), RangeEnd: []byte{0}, Limit: 5}))(t)
			if read := f.RowsRead(rows.TableCurrent) - before; resp.Count != int64(keys+1-36*i) || i > 0 && read > 100 {
				t.Errorf("range %d has count %d, and has read %d rows", i, resp.Count, read)
			}
		}
	})
}
