package shard

import (
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/config"
)

func TestDefaultsMatchTheTableOfSettings(t *testing.T) {
	c := Config{}.withDefaults()
	log, size := c.Compaction, func(n uint64) string { return config.FormatBytes(int64(n)) }
	got := map[string]any{
		"tick": c.Tick, "heartbeat-ticks": c.HeartbeatTick, "election-ticks": c.ElectionTick,
		"log-factor": log.Factor, "log-floor": size(log.MinBytes), "log-spare": size(log.SpareBytes), "down-after": log.DownAfter,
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
