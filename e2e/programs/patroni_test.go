package programs

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

// Synchronous mode makes Patroni keep the name of the standby in the keyspace, and lets the test require every committed row.
const patroniConfig = `
scope: demo
name: %[1]s
restapi: {listen: "%[2]s", connect_address: "%[2]s"}
etcd3: {hosts: "%[3]s"}
watchdog: {mode: "off"}
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    synchronous_mode: true
    postgresql: {use_pg_rewind: true}
  initdb: [no-sync, data-checksums, {auth: trust}, {locale: C}]
postgresql:
  listen: "%[4]s"
  connect_address: "%[4]s"
  data_dir: %[5]s/data
  pgpass: %[5]s/pgpass
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator, password: test}
  parameters: {unix_socket_directories: "", shared_buffers: 16MB, fsync: "off"}
`

// patroniMember is a Patroni with its PostgreSQL server.
type patroniMember struct {
	*daemon
	c         *harness.Cluster
	name, dir string
	config    string
	rest      string
	owner     *syscall.Credential // nil for the user who runs the test
	psql      tool
}

func startPatroni(t *testing.T, c *harness.Cluster, name string) *patroniMember {
	t.Helper()
	// The directories of the test and of the cluster are closed to other users.
	dir, err := os.MkdirTemp("", "shardd-patroni-")
	testutil.Must(t, err)
	addrs := harness.FreePorts(t, 2)
	m := &patroniMember{c: c, name: name, dir: dir, rest: "http://" + addrs[0]}
	t.Cleanup(func() {
		m.stopPostgres(t)
		testutil.Must(t, os.RemoveAll(dir))
	})
	if os.Geteuid() == 0 { // PostgreSQL refuses to run as root
		m.owner = nobody(t)
		testutil.Must(t, os.Chown(dir, int(m.owner.Uid), int(m.owner.Gid)))
	}
	m.config = writeFile(t, filepath.Join(dir, "patroni.yaml"),
		fmt.Sprintf(patroniConfig, name, addrs[0], strings.Join(c.EtcdAddrs(), ","), addrs[1], dir))
	host, port, err := net.SplitHostPort(addrs[1])
	testutil.Must(t, err)
	m.psql = tool{t, "psql", []string{"-XAtq", "-h", host, "-p", port, "-U", "postgres", "-c"}, regexp.MustCompile(`is starting up`)}
	m.start(t)
	return m
}

func nobody(t *testing.T) *syscall.Credential {
	t.Helper()
	u, err := user.Lookup("nobody")
	testutil.Must(t, err)
	uid, err := strconv.ParseUint(u.Uid, 10, 32)
	testutil.Must(t, err)
	gid, err := strconv.ParseUint(u.Gid, 10, 32)
	testutil.Must(t, err)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
}

func (m *patroniMember) start(t *testing.T) {
	t.Helper()
	// Some systems put only a few of PostgreSQL's programs on PATH, as links. Patroni needs the others too.
	postgres, err := exec.LookPath("postgres")
	testutil.Must(t, err)
	postgres, err = filepath.EvalSymlinks(postgres)
	testutil.Must(t, err)
	cmd := exec.Command("env", "HOME="+m.dir, "PATRONI_POSTGRESQL_BIN_DIR="+filepath.Dir(postgres), "patroni", m.config)
	cmd.Dir, cmd.SysProcAttr = m.dir, &syscall.SysProcAttr{Credential: m.owner}
	m.daemon = startDaemon(t, m.c, m.name, cmd)
}

// stopPostgres ends the server at once, without a checkpoint. It runs in a session of its own, and so outlives a killed Patroni.
func (m *patroniMember) stopPostgres(t *testing.T) {
	t.Helper()
	path := filepath.Join(m.dir, "data", "postmaster.pid")
	text, err := os.ReadFile(path)
	if os.IsNotExist(err) {
		return
	}
	var pid int
	if _, err := fmt.Sscan(string(text), &pid); err != nil || pid <= 0 {
		t.Fatalf("%s holds %q", path, text)
	}
	testutil.Must(t, syscall.Kill(pid, syscall.SIGQUIT))
	for deadline := time.Now().Add(harness.WaitTimeout); time.Now().Before(deadline); time.Sleep(pace) {
		if _, err := os.Stat(path); os.IsNotExist(err) {
			return
		}
	}
	t.Fatalf("PostgreSQL with the pid %d has not stopped", pid)
}

// awaitRole waits until Patroni's health check for a role passes.
func (m *patroniMember) awaitRole(role string) {
	m.t.Helper()
	until(m.t, m.name+" has the role "+role, func() error {
		m.mustRun()
		_, err := harness.Fetch(m.t.Context(), m.rest+"/"+role)
		return err
	})
}

func TestPatroniFailsPostgreSQLOver(t *testing.T) {
	need(t, "patroni", "patronictl", "postgres", "psql")
	c := startKeyspace(t, "patroni")
	first := startPatroni(t, c, "pg1")
	patronictl := tool{t, "patronictl", []string{"-c", first.config}, etcdTransient}
	first.awaitRole("primary")
	t.Logf("%s, PostgreSQL %s", patronictl.run("version"), first.psql.run("SHOW server_version"))
	first.psql.run("CREATE TABLE numbers (n int PRIMARY KEY)")

	churn := c.StartChurn(c.DB(), "patroni", calm)
	second := startPatroni(t, c, "pg2")
	second.awaitRole("synchronous")
	n := 0
	insert := func(m *patroniMember) {
		n++
		m.psql.run(fmt.Sprintf("INSERT INTO numbers VALUES (%d)", n)) // fails if Patroni has demoted the server
		time.Sleep(pace)
	}
	churn.During(func() { insert(first) })
	second.psql.expect("t", "SELECT pg_is_in_recovery()")

	// A change of the configuration reaches the members through their watches.
	patronictl.run("edit-config", "--force", "--pg", "work_mem=5MB")
	until(t, "the standby applies the new configuration", func() error {
		if got := second.psql.run("SHOW work_mem"); got != "5MB" {
			return fmt.Errorf("work_mem is %s", got)
		}
		return nil
	})

	// The standby is promoted only when the lease of the killed primary has expired. As in etcd, a new sequencer restarts the
	// lease's 20 seconds, so the faults must be further apart than that.
	finish(t, c, churn, "patroni")
	first.Kill()
	first.stopPostgres(t)
	churn = c.StartChurn(c.DB(), "patroni", 5*calm)
	second.awaitRole("primary")
	until(t, "PostgreSQL ends its recovery", func() error {
		if second.psql.run("SELECT pg_is_in_recovery()") != "f" {
			return fmt.Errorf("%s is still a standby", second.name)
		}
		return nil
	})
	second.psql.expect(strconv.Itoa(n), "SELECT count(*) FROM numbers")

	first.start(t)
	first.awaitRole("synchronous")
	for insert(second); churn.Rounds() == 0; {
		insert(second)
	}
	until(t, "the former primary replicates all rows", func() error {
		if got := first.psql.run("SELECT count(*) FROM numbers"); got != strconv.Itoa(n) {
			return fmt.Errorf("it has %s of %d", got, n)
		}
		return nil
	})
	finish(t, c, churn, "patroni")

	// Timeline 2 shows that there was exactly one promotion.
	type row struct {
		Member, Role string
		TL           int
	}
	want := fmt.Sprint([]row{{"pg1", "Sync Standby", 2}, {"pg2", "Leader", 2}})
	until(t, "patronictl lists both members", func() error {
		if got := fmt.Sprint(decode[[]row](t, patronictl.run("list", "-f", "json"))); got != want {
			return fmt.Errorf("it lists %s, want %s", got, want)
		}
		return nil
	})
	t.Logf("%d rows", n)
}
