package embed_test

import (
	"testing"
	"time"

	"github.com/shardd/shardd/embed"
	"github.com/shardd/shardd/engine"
)

func TestALoneNodeThatOthersHaveJoinedFormsNoSecondClusterAfterItLosesItsDisk(t *testing.T) {
	inWorld(t, 3, func(w *world) {
		lone := embed.Config{Listen: w.addrs[0]}
		first := w.start(0, lone)
		w.count(w.client(first), 1)
		joined := func(machine int) *embed.Node {
			return w.start(machine, embed.Config{Listen: w.addrs[machine], Join: w.addrs[:1]})
		}
		second, third := joined(1), joined(2)
		w.count(w.client(second), 2)
		w.count(w.client(third), 3)
		time.Sleep(time.Minute) // the shards get three replicas

		w.must(first.Close())
		w.Machines()[0].SetDisk(engine.NewMemFS())
		time.Sleep(20 * time.Second)
		empty := w.start(0, lone)
		w.notReady(empty, "set Join")
		w.count(w.client(second), 4)

		// The node does not take the silence of its cluster as permission.
		w.must(second.Close())
		w.must(third.Close())
		time.Sleep(time.Minute)
		w.notReady(empty, "set Join")

		w.must(empty.Close())
		joined(1)
		joined(2)
		lone.Join = w.addrs[1:]
		w.count(w.client(w.start(0, lone)), 5)
	})
}
