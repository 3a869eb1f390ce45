package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/shardd/shardd/bench/ycsb"
	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/ctxutil"
)

// victim is the node that gets the fault. It leads etcd's Raft group, or Shardd's meta shard and a third of the others.
const victim = 0

// fault is a lasting fault of the victim.
type fault struct {
	name, title string
	syncTime    time.Duration // of the victim's disk, if it is slow
	besideDead  bool          // another node is killed, so the quorum needs the victim
	bursts      bool          // the victim catches up in bursts
	inject      func(*faultyCluster) error
}

func faults() []fault {
	onAllLinks := func(f func(n network, from, to int) error) func(*faultyCluster) error {
		return func(c *faultyCluster) error {
			link := func(from, to int) error { return f(c.net, from, to) }
			return errors.Join(bothWays(victim, 1, link), bothWays(victim, 2, link))
		}
	}
	dropping := func(match string) func(*faultyCluster) error {
		return onAllLinks(func(n network, from, to int) error { return n.drop(from, to, match) })
	}
	return []fault{
		{name: "dead", title: "died, for comparison", inject: func(c *faultyCluster) error {
			c.procs[victim].Kill()
			return nil
		}},
		{name: "disk", title: "syncs of 300 ms", syncTime: 300 * time.Millisecond},
		{name: "cpu", title: "a tenth of the CPU limit", inject: func(c *faultyCluster) error { return c.limit(victim, 10*c.cfg.Period) }},
		{name: "thin", title: "links of 2 Mbit/s", inject: onAllLinks(func(n network, from, to int) error { return n.throttle(from, to, 2) })},
		{name: "lossy", title: "10 % of packets lost", bursts: true, inject: dropping("numgen random mod 100 < 10")},
		{name: "mtu", title: "large packets lost", inject: dropping("meta length > 1400")},
		{name: "cut", title: "one link cut", inject: func(c *faultyCluster) error {
			return bothWays(victim, 1, func(from, to int) error { return c.net.drop(from, to, "") })
		}},
		{name: "one-way", title: "one link works one way", inject: func(c *faultyCluster) error { return c.net.drop(victim, 1, "") }},
		{name: "disk-and-dead", title: "syncs of 600 ms, and another node dead", syncTime: 600 * time.Millisecond, besideDead: true},
	}
}

// faultyCluster is a cluster whose nodes each have a host.
type faultyCluster struct {
	*system
	cfg     degradedConfig
	net     network
	syncs   *slowSyncs // nil unless the fault needs it
	groups  []*harness.Cgroup
	limited [clientHost]bool
}

// start starts and loads Shardd with so many shards, or etcd for 0. The caller must close c, also after an error.
func (c *faultyCluster) start(ctx context.Context, binary, dir string, shards int, f fault, load ycsb.Properties) (err error) {
	if c.net, err = newNetwork(); err != nil {
		return err
	}
	if f.syncTime > 0 {
		if c.syncs, err = interceptSyncs(c.net[victim]); err != nil {
			return err
		}
	}
	if shards == 0 {
		c.system, err = startEtcdOn(ctx, c.net, binary, dir, c.net.ports(), nil)
	} else {
		c.system, err = sharddCluster{binary: binary, dir: dir, hosts: c.net, ports: c.net.ports(), flags: c.cfg.Flags}.startOver(ctx, shards, load)
	}
	if err != nil {
		return err
	}
	if err := c.load(ctx, load); err != nil {
		return err
	}
	if shards == 0 {
		if err := c.wait(ctx, c.moveEtcdLeader); err != nil {
			return err
		}
	}
	if c.cfg.AlwaysLimit {
		return c.limitAll()
	}
	return nil
}

// limitAll gives a CPU limit to each node that has none. Otherwise a dead node would leave its CPU time to the others, which no
// machine does.
func (c *faultyCluster) limitAll() (err error) {
	for i, p := range c.procs {
		if p.Running() && !c.limited[i] {
			err = errors.Join(err, c.limit(i, c.cfg.Period))
		}
	}
	return err
}

// moveEtcdLeader makes the victim etcd's leader. Only the leader accepts that request, and the client tries the members in turn.
func (c *faultyCluster) moveEtcdLeader(ctx context.Context) error {
	st, err := c.etcd[0].Status(ctx, c.endpoints[victim])
	if err == nil {
		_, err = c.etcd[0].MoveLeader(ctx, st.Header.MemberId)
	}
	return err
}

// limit lets node i use its quota of CPU time once in each period.
func (c *faultyCluster) limit(i int, period time.Duration) error {
	g, err := harness.NewCPUCgroup(fmt.Sprintf("shardd-peers-%d-%d", os.Getpid(), len(c.groups)), c.cfg.Quota, period)
	if err != nil {
		return err
	}
	c.groups, c.limited[i] = append(c.groups, g), true
	return g.Add(c.procs[i])
}

func (c *faultyCluster) inject(f fault) error {
	if f.syncTime == 0 {
		return f.inject(c)
	}
	c.syncs.delay.Store(int64(f.syncTime))
	if f.besideDead {
		c.procs[1].Kill()
	}
	return nil
}

// deprioritizeFollower gives the victim the lowest CPU priority once it leads no shard. Its bursts would otherwise take the cores from
// the leaders, which a node on another machine cannot do. After limitAll, each node has its own cgroup, and the priority has no effect.
func (c *faultyCluster) deprioritizeFollower(ctx context.Context) error {
	for end := time.Now().Add(c.cfg.Lasts); ctxutil.Sleep(ctx, time.Second) && time.Now().Before(end); {
		text, err := harness.Fetch(ctx, "http://"+c.http[victim]+"/metrics")
		if err != nil {
			return err
		}
		if leaders, found := harness.ParseMetrics(text)["shardd_shard_leaders"]; found && leaders == 0 {
			note("the faulty node leads no shard, and gets the lowest CPU priority")
			return setLowestPriority(c.procs[victim].Pid())
		}
	}
	return ctx.Err()
}

// setLowestPriority changes all threads of a process, because Linux keeps a priority for each.
func setLowestPriority(pid int) error {
	threads, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
	if err != nil {
		return err
	}
	for _, thread := range threads {
		id, err := strconv.Atoi(thread.Name())
		if err != nil {
			return err
		}
		if err := syscall.Setpriority(syscall.PRIO_PROCESS, id, 19); err != nil && !errors.Is(err, syscall.ESRCH) {
			return err
		}
	}
	return nil
}

func (c *faultyCluster) close() (err error) {
	if c.system != nil {
		err = c.system.close()
	}
	if c.syncs != nil {
		err = errors.Join(err, c.syncs.close())
	}
	for _, g := range c.groups {
		err = errors.Join(err, g.Remove())
	}
	c.net.close()
	return err
}
