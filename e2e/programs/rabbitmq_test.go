package programs

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// The keys of RabbitMQ's peer discovery, with its default prefix and cluster name.
const (
	rabbitLock    = "/rabbitmq/locks/rabbitmq/clusters/default/registration"
	rabbitMembers = "/rabbitmq/discovery/rabbitmq/clusters/default/nodes/"
)

// Each broker gets the etcd port of another node.
const rabbitConfig = `
listeners.tcp.default = %s
distribution.listener.interface = 127.0.0.1
log.console = true
log.file = false
cluster_formation.peer_discovery_backend = etcd
cluster_formation.etcd.endpoints.1 = %s
cluster_formation.etcd.node_ttl = 15
`

// A broker that cannot get the lock forms a cluster of its own, and reports no error to its clients.
func TestTwoRabbitMQBrokersFormOneCluster(t *testing.T) {
	need(t, "rabbitmq-server", "rabbitmqctl", "epmd", "etcdctl")
	c := startKeyspace(t, "rabbit")
	ctl := newEtcdctl(t, c.EtcdAddrs())
	startErlang(t, c)

	// etcdctl holds the lock first, so that the test can see a broker wait for it in the Lock service.
	holder := startDaemon(t, c, "lock", ctl.command("lock", rabbitLock))
	awaitKeys(ctl, "etcdctl has the lock", rabbitLock, 1)
	c.SplitKeyspace(c.DB(), "rabbit", 3)
	names := []string{"first@localhost", "second@localhost"}
	var brokers []*daemon
	for i, name := range names {
		brokers = append(brokers, startBroker(t, c, name, c.EtcdAddrs()[i]))
	}
	awaitKeys(ctl, "a broker waits for the lock", rabbitLock, 2)
	testutil.Result(holder.Stop(harness.WaitTimeout))(t)

	for i, name := range names {
		rabbitmqctl := tool{t, "rabbitmqctl", []string{"--node", name}, regexp.MustCompile(`unable to perform an operation on node`)}
		until(t, name+" runs in a cluster with the other broker", func() error {
			brokers[i].mustRun()
			out, err := rabbitmqctl.try("", "cluster_status", "--formatter", "json")
			if err != nil {
				return err
			}
			running := decode[struct {
				Nodes []string `json:"running_nodes"`
			}](t, out).Nodes
			slices.Sort(running)
			if !slices.Equal(running, names) {
				return fmt.Errorf("its cluster has %q", running)
			}
			return nil
		})
		t.Log("RabbitMQ", rabbitmqctl.run("version"))
	}
	awaitKeys(ctl, "the broker releases the lock", rabbitLock, 0)
	for _, member := range awaitKeys(ctl, "both brokers are registered", rabbitMembers, len(names)) {
		awaitRenewal(ctl, member)
	}
	c.MustCtl("keyspace", "check", "rabbit")
}

// startErlang starts a port mapper for this test alone, and keeps the distribution of all Erlang nodes on loopback. That includes
// rabbitmqctl and the helpers that a broker starts. Without -start_epmd, they would start a port mapper that outlives the test.
// A starting broker still binds its distribution port on all interfaces to see whether it is free, and closes it without accepting.
func startErlang(t *testing.T, c *harness.Cluster) {
	t.Helper()
	t.Setenv("HOME", c.Dir)
	testutil.WriteFile(t, filepath.Join(c.Dir, ".erlang.cookie"), rand.Text())
	t.Setenv("ERL_EPMD_ADDRESS", "127.0.0.1")
	t.Setenv("ERL_EPMD_PORT", port(harness.FreePorts(t, 1)[0]))
	t.Setenv("ERL_AFLAGS", "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}")
	t.Setenv("RABBITMQ_NODENAME", "rabbit@localhost") // rabbitmqctl takes its own host name from this
	t.Setenv("RABBITMQ_CONF_ENV_FILE", os.DevNull)
	startDaemon(t, c, "epmd", exec.Command("epmd"))
	until(t, "epmd listens", func() error { return exec.Command("epmd", "-names").Run() })
}

func startBroker(t *testing.T, c *harness.Cluster, name, endpoint string) *daemon {
	t.Helper()
	dir, addrs := filepath.Join(c.Dir, name), harness.FreePorts(t, 2)
	testutil.Must(t, os.Mkdir(dir, 0o755))
	cmd := exec.Command("rabbitmq-server", "-noinput")
	cmd.Env = append(harness.CleanEnv(),
		"RABBITMQ_ALLOW_INPUT=true", // the script then becomes the broker, so killing it leaves no child behind
		"RABBITMQ_NODENAME="+name, "RABBITMQ_DIST_PORT="+port(addrs[1]), "RABBITMQ_MNESIA_BASE="+dir, "RABBITMQ_LOG_BASE="+dir,
		"RABBITMQ_CONFIG_FILE="+writeFile(t, filepath.Join(dir, "rabbitmq.conf"), fmt.Sprintf(rabbitConfig, addrs[0], endpoint)),
		"RABBITMQ_ENABLED_PLUGINS_FILE="+writeFile(t, filepath.Join(dir, "plugins"), "[rabbitmq_peer_discovery_etcd].\n"))
	return startDaemon(t, c, name, cmd)
}

// awaitKeys waits until exactly n keys have the prefix, and returns them.
func awaitKeys(ctl tool, what, prefix string, n int) (kvs []keyValue) {
	ctl.t.Helper()
	until(ctl.t, what, func() error {
		kvs = ask(ctl, "get", prefix, "--prefix").Kvs
		if len(kvs) != n {
			return fmt.Errorf("the keys are %s, want %d", kvs, n)
		}
		return nil
	})
	return kvs
}

// awaitRenewal waits until the remaining time of a key's lease rises.
func awaitRenewal(ctl tool, kv keyValue) {
	ctl.t.Helper()
	remaining := func() int {
		return decode[struct{ TTL int }](ctl.t, ctl.run("lease", "timetolive", fmt.Sprintf("%x", kv.Lease), "-w", "json")).TTL
	}
	now := remaining()
	until(ctl.t, fmt.Sprintf("the lease of %s is renewed", kv.Key), func() error {
		before := now
		now = remaining()
		if now <= before {
			return fmt.Errorf("it has %d s left", now)
		}
		return nil
	})
}
