package node

import (
	"fmt"
	"sync"
	"testing"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// Each client sends its next put a moment after its response, when the next group would already have begun.
func TestBusyClientsShareOneGroupAndFewClientsNeverWait(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		const puts, commit, pause = 10, 10 * time.Millisecond, time.Millisecond
		sequencer, others := sequencerOf(startEtcd(t, 3, nil))
		sequencer.mustPut("first", "", 0)
		sequencer.slowCommits(others, commit)
		timeOf := func(clients int) time.Duration {
			var all sync.WaitGroup
			began := time.Now()
			for c := range clients {
				all.Go(func() {
					for range puts {
						if _, err := sequencer.Put(testContext(t), &etcdpb.PutRequest{Key: fmt.Append(nil, c)}); err != nil {
							t.Error(err)
						}
						time.Sleep(pause)
					}
				})
			}
			all.Wait()
			return time.Since(began)
		}
		alone := timeOf(1)
		if alone > puts*(commit+2*pause) {
			t.Errorf("one client took %s for %d puts", alone, puts)
		}
		if together := timeOf(128); together > alone*3/2 {
			t.Errorf("128 clients took %s, and one alone %s: they have taken turns", together, alone)
		}
	})
}
