package backup

import (
	"net/http"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/test/s3test"
	"github.com/shardd/shardd/internal/test/testutil"
)

// writeLongArchive stores rounds without changes in S3, with a base in round 2 and after every baseEvery rounds. It returns the last round.
func writeLongArchive(t *testing.T, rounds, baseEvery uint64) (*s3test.Server, Storage, *Round) {
	s3, keys := new(s3test.Server), filepath.Join(t.TempDir(), "keys")
	s3test.WriteKeys(t, keys, "FIRST")
	s := must(Open("s3://"+s3test.Bucket, WithS3Transport(Access{S3Endpoint: "http://s3.test", S3Region: "test", S3CredentialsFile: keys}, s3)))
	t.Cleanup(func() { s.Close() })
	for r := (&Round{Timeline: 1, Number: 1}); ; r = r.Next() {
		r.Close(afterSeconds(int(r.Number)), false)
		if r.Number%baseEvery == 2 {
			r.Base = Base{ID: NewID(r.Point().Time), Start: r.Number - 1, Named: r.Point()}
			testutil.Must(t, WriteManifest(t.Context(), s, &Manifest{ID: r.Base.ID, Shards: []Shard{{}}}))
		}
		r.SHA256 = r.checksum()
		testutil.Must(t, Publish(t.Context(), s, r))
		if r.Number == rounds {
			return s3, s, r
		}
	}
}

// Rule H12.
func TestTheNextAuditFindsAnOldLossWithFewListings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s3, s, last := writeLongArchive(t, 2*roundsPerPart-1, roundsPerPart)
		auditor, listings := Auditor{Timeline: 1}, 0
		audit := func() Findings { return must(auditor.Audit(t.Context(), s, last.Number, last.Base.ID)) }
		s3.SetHook(func(_ http.ResponseWriter, r *http.Request, _ string) bool {
			if r.URL.Query().Has("list-type") {
				listings++
			}
			return false
		})
		if f := audit(); f != (Findings{}) || listings > 8 {
			t.Errorf("%d listings of 20 intact groups have found %+v", listings, f)
		}
		for i, round := range []uint64{10, 200, 700} {
			testutil.Must(t, s.Delete(t.Context(), last.Timeline.roundName(round)))
			if f := audit(); f.LastHole != round || int(f.Losses) != i+1 || (f.Damage != nil) != (round > last.Base.Start) {
				t.Errorf("without round %d: %+v", round, f)
			}
		}
	})
}

func TestAnAuditTellsWhatItsBudgetHasLeftOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, s, last := writeLongArchive(t, 3*(olderPages+10), 3)
		auditor := Auditor{Timeline: 1}
		testutil.Must(t, DeleteManifest(t.Context(), s, last.Base.ID))
		for turn := range 3 {
			f := must(auditor.Audit(t.Context(), s, last.Number, last.Base.ID))
			if f.Damage == nil || f.Partial != (turn == 0) || turn > 0 && f.Age != time.Minute {
				t.Errorf("audit %d: %+v", turn, f)
			}
			time.Sleep(time.Minute)
		}
	})
}
