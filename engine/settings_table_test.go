package engine

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/config"
)

func TestDefaultsMatchTheTableOfSettings(t *testing.T) {
	o, size := Options{}.withDefaults(), config.FormatBytes
	got := map[string]any{
		"cache": size(o.CacheBytes), "memtable": size(o.MemTableBytes), "entry-cache": size(o.EntryCacheBytes),
		"row-cache": size(o.RowCacheBytes), "snapshot-staging": size(o.StagingBytes), "compression": o.Compression,
		"scrub-interval": o.ScrubInterval,
	}
	for _, s := range config.Table(new(config.Config)) {
		if v, ok := got[s.Name]; ok && fmt.Sprint(v) != s.Value.String() {
			t.Errorf("%s: the default is %v, and the table says %s", s.Name, v, s.Value)
		}
		delete(got, s.Name)
	}
	if len(got) > 0 {
		t.Errorf("the table has no rows for %v", got)
	}
}
