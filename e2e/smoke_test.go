package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/e2e/workload"
	"github.com/shardd/shardd/internal/test/seeds"
)

// This smoke test is the only one that runs without SHARDD_E2E. It shows that the real binaries work together.
func TestThreeProcessesServeAndOutliveAKill(t *testing.T) {
	skipIfShort(t)
	const shards = 3
	c := harness.New(t, harness.Built(), 3)
	ctl := func(args ...string) string {
		t.Helper()
		out, stderr, code := c.Ctl(append(args, "--timeout", harness.WaitTimeout.String())...)
		if code != 0 {
			t.Fatalf("shardctl %s: exit code %d\n%s%s", strings.Join(args, " "), code, out, stderr)
		}
		return strings.TrimSpace(out)
	}
	c.StartAll()
	ctl(append([]string{"init", "--split", "01", "--split", "02"}, c.Addrs()...)...)
	c.WaitHealthy()
	l := workload.NewRegisters(t, c.DB(client.WithTimeout(harness.WaitTimeout)), shards, 3)
	l.Seed = uint64(seeds.One(t))
	l.Pause = pause(shards + 3)
	stop := l.Run(1)
	var keys []string
	write := func(when string) {
		t.Helper()
		l.WaitWrites(when)
		key := fmt.Sprintf("%02d/%s", len(keys)%shards, when)
		ctl("put", key, "value of "+key)
		keys = append(keys, key)
	}

	write("before the kill")
	victim, _ := c.Busiest()
	c.Kill(victim)
	write("while a node is down")
	c.Start(victim)
	c.WaitHealthy()
	write("after the restart")
	stop()

	l.Judge(1)
	for _, key := range keys {
		if got := ctl("get", key); got != "value of "+key {
			t.Errorf("%q is %q", key, got)
		}
	}
	c.Verify()
	ctl("health", "--wait", "--timeout", harness.WaitTimeout.String())
	c.StopAll()
}
