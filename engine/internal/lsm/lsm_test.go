package lsm

import (
	"errors"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/shardd/shardd/internal/test/testutil"
)

// An install reads tables while Pebble runs. A table that a compaction has just replaced must not be taken for a lost table.
func TestPinnedTablesOutliveACompaction(t *testing.T) {
	fs := vfs.NewMem()
	db, err := pebble.Open("data", &pebble.Options{FS: fs, DisableAutomaticCompactions: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for i := range 2 {
		if err := errors.Join(db.Set([]byte("a"), []byte{byte(i)}, nil), db.Flush()); err != nil {
			t.Fatal(err)
		}
	}
	inv, release, err := PinWithin(db, Range{[]byte("a"), []byte("b")})
	if err != nil || len(inv.Tables) != 2 {
		t.Fatal(inv, err)
	}
	if keys := inv.RangesOf(inv.Tables[0].File); len(keys) != 1 || string(keys[0].Lo) != "a" || string(keys[0].Hi) != "a\x00" {
		t.Errorf("the table holds %q", keys)
	}
	missing := func() (n int) {
		db.TestOnlyWaitForCleaning()
		for _, table := range inv.Tables {
			if _, err := fs.Stat("data/" + table.File); err != nil {
				n++
			}
		}
		return n
	}
	if err := db.Compact(t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
		t.Fatal(err)
	}
	if n := missing(); n > 0 {
		t.Errorf("%d of %d pinned tables are gone", n, len(inv.Tables))
	}
	release()
	testutil.Poll{Limit: time.Minute, Every: time.Millisecond}.Until(t, "the replaced tables are deleted", func() bool { return missing() > 0 })
}

func TestARangeStraddlesAnotherIfItCrossesOneOfItsEnds(t *testing.T) {
	keys := func(s string) Range { return Range{[]byte(s[:1]), []byte(s[1:])} }
	for r, want := range map[string]bool{"ac": false, "ad": true, "ce": false, "df": true, "af": true, "ef": false} {
		if got := keys(r).Straddles(keys("ce")); got != want {
			t.Errorf("%s straddles [c, e): %t", r, got)
		}
	}
}
