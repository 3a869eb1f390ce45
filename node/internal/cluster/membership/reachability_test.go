package membership

import (
	"testing"
	"time"

	"github.com/shardd/shardd/shard/liveness"
)

// A node that is blamed gives its leaderships away and takes no replicas.
func TestFailedDialsBlameOnlyAPeerThatRanMeanwhile(t *testing.T) {
	const s = time.Second
	for name, c := range map[string]struct {
		second liveness.Peer // at the second try, 2 s after the first
		asks   uint64
		want   bool
	}{
		"behind a firewall":            {liveness.Peer{Incarnation: 1, Heard: s / 4}, 1, true},
		"killed and started again":     {liveness.Peer{Incarnation: 1, Heard: 3 * s}, 2, false},
		"stopped slowly, started":      {liveness.Peer{Incarnation: 1, Heard: s / 4}, 2, false},
		"started between the tries":    {liveness.Peer{Incarnation: 2, Heard: s / 4}, 2, false},
		"cut off, and connected again": {liveness.Peer{Incarnation: 1, Heard: 3 * s}, 1, false},
	} {
		m := missed{}.add(liveness.Peer{Incarnation: 1, Heard: s}, 10*s, 10*s).add(c.second, 12*s, 12*s)
		if got := m.blames(c.asks); got != c.want {
			t.Errorf("%s: blamed %t, want %t", name, got, c.want)
		}
	}
}
