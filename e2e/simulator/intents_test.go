package simulator

import (
	"testing"
	"time"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/memnet"
	"github.com/shardd/shardd/internal/seeds"
	"github.com/shardd/shardd/internal/testcluster"
	"github.com/shardd/shardd/internal/testutil"
)

// Follower reads, watches and elections keep intents out for seconds, so a storm has few of them. Here most commits try one.
func TestCommitsWithIntentsAreStrictlySerializable(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		seed := uint64(seeds.One(t))
		c, d := startPlainCluster(t, 3), newDice(seed)
		hosts := hostsOf(c.all())
		defer c.network.injectBetween(hosts[:1], hosts[1:], memnet.Link{Latency: 8 * time.Millisecond})()
		load := workload.NewTransactions(t, c.openClient("client1"), c.openClient("client2", client.WithoutSessions()), seed)
		finish := load.RunSkews("b", "c", "d", "e")
		time.Sleep(8 * time.Second)
		intents := 0.0
		for _, m := range c.all() {
			intents += testutil.Sum(t, m.node.Metrics(), "shardd_txn_intent_commits_total")
		}
		if intents < 20 {
			t.Errorf("only %.0f transactions have committed with an intent", intents)
		}
		victim := pick(d, c.all()...)
		c.crash(d, victim)
		c.restart(victim)
		time.Sleep(8 * time.Second)
		alone := []*memnet.Host{pick(d, hosts...)}
		heal := c.network.injectBetween(alone, without(hosts, alone), memnet.Link{Cut: true})
		time.Sleep(4 * time.Second)
		heal()
		time.Sleep(4 * time.Second)
		finish()
	})
}
