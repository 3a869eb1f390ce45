package backup

import (
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
)

func TestAnArchiveShowsAMomentOnlyOnceItHasABase(t *testing.T) {
	for base, shown := range map[string]bool{"": false, "first": true} {
		catalog := &sharddv1.BackupCatalog{Archive: &sharddv1.ArchiveState{Base: base, MomentMs: 1000}}
		if j := continuousJobs(catalog, time.UnixMilli(2000))[0]; (j.Moment != "") != shown || (j.LagMS != nil) != shown {
			t.Errorf("with the base %q: %+v", base, j)
		}
	}
}
