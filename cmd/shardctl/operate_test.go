package main

import (
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/pkitest"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// operator runs commands at one endpoint of a site. Patterns see the output with each run of white space as one blank.
type operator struct {
	site
	endpoint string
	flags    []string
}

func (o operator) try(code int, pattern, command string) error {
	got, stdout, stderr := o.execute(o.endpoint, append(strings.Fields(command), o.flags...)...)
	if got != code || !regexp.MustCompile(pattern).MatchString(strings.Join(strings.Fields(stdout+stderr), " ")) {
		return fmt.Errorf("%s: exit code %d, want %d and %s in:\n%s%s", command, got, code, pattern, stdout, stderr)
	}
	return nil
}

// run wants an exit code and output at once.
func (o operator) run(code int, pattern, command string) {
	o.t.Helper()
	if err := o.try(code, pattern, command); err != nil {
		o.t.Fatal(err)
	}
}

// await repeats a command until it has an exit code and output.
func (o operator) await(code int, pattern, command string) {
	o.t.Helper()
	patiently(o.t, func() error { return o.try(code, pattern, command) })
}

// grow starts a cluster of one node, with all shards there, and joins more. The node with index i has the id i+1.
func grow(t *testing.T, nodes int, splits string) operator {
	s := newSite(t)
	o := operator{site: s, endpoint: s.startNodes(1)[0]}
	o.run(0, "made", "init "+splits)
	for id := 2; id <= nodes; id++ {
		s.startNodes(1, joining(o.endpoint))
		o.await(0, fmt.Sprintf(`n%d \S+ up`, id), "nodes list")
	}
	return o
}

func (o operator) stop(id int) {
	o.t.Helper()
	if err := o.Machines()[id-1].Stop(); err != nil {
		o.t.Fatal(err)
	}
	o.await(0, fmt.Sprintf(`n%d \S+ down`, id), "nodes list")
}

func TestHealthNamesTheCommandThatEndsANodesFinding(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		o := grow(t, 3, "")
		o.run(0, "done", "nodes decommission n2 --wait")
		o.stop(2)
		o.stop(3)
		for _, command := range []string{"health", "health -o json", "doctor node"} {
			o.run(cli.ExitUnhealthy, "`shardctl nodes remove n2`.*`shardctl nodes remove n3 --dead`", command)
		}
		o.run(cli.ExitConflict, "`shardctl nodes remove n3 --dead`", "nodes remove n3")
		o.run(0, "nodes remove NODE --dead", "unsafe recover-quorum --failed n2,n3 --dry-run")
		o.run(0, "removed", "nodes remove n2")
		o.run(0, "removed", "nodes remove n3 --dead --yes")
		o.await(0, "", "health")
	})
}

// The chart deletes the volumes of all pods beyond the count, so none of them may still be a member.
func TestShrinkAlsoRemovesANodeThatJoinsMeanwhile(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		o := grow(t, 1, "")
		addPod := func(name string) {
			o.startNodes(1, joining(o.endpoint), func(c *node.Config) { c.Name = name })
			o.await(0, name+` \S+ up`, "nodes list")
		}
		addPod("db-1")

		progress, stderr := io.Pipe()
		var stdout locked
		ended := make(chan int, 1)
		go func() {
			defer stderr.Close()
			vars := map[string]string{"SHARDCTL_ENDPOINTS": o.endpoint, "SHARDCTL_CONFIG": os.DevNull}
			root := newRoot(func(name string) string { return vars[name] }, networkOf(o.Dial))
			ended <- cli.Execute(t.Context(), root, strings.Fields("nodes shrink db 1"), strings.NewReader(""), &stdout, stderr)
		}()
		testutil.Result(progress.Read(make([]byte, 1)))(t) // the command has listed the nodes, and waits until its line is read
		addPod("db-2")
		rest := testutil.Result(io.ReadAll(progress))(t)
		if code := <-ended; code != 0 || strings.Count(stdout.b.String(), "): removed") != 2 {
			t.Errorf("exit code %d:\n%s%s", code, rest, &stdout.b)
		}
		for _, m := range o.Machines()[1:] {
			if err := m.Stop(); err != nil && engine.ExitCode(err) != engine.ExitOtherStore {
				t.Errorf("%s ended with %v", m, err)
			}
			m.SetDisk(engine.NewMemFS())
			o.start(m) // the site expects the last run of each machine to end without an error
		}
	})
}

// A dry run fails where its job is refused or fails at once. It only lists what the job would wait for.
func TestDryRunsMeetTheObstaclesOfTheirJobs(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		o := grow(t, 3, "--split m")
		o.run(cli.ExitConflict, "fewer than two keys", "shards split s2 --dry-run")
		o.run(cli.ExitFailed, "fewer than two keys", "shards split s2 --wait")
		o.run(0, "", "put a 1")
		o.run(0, "", "put b 1")
		o.run(0, "not started", "shards split s2 --dry-run")
		o.run(0, "blocked .*too few requests", "shards split s2 --by load --dry-run")
		o.run(0, `s2 first \.\. m `, "shards list")
		o.run(0, "not started", "shards merge s2 --dry-run")
		o.run(0, "not started", "nodes drain n1 --replicas --dry-run")

		for _, shard := range []string{"s2", "s3"} {
			o.run(0, "done", "shards add-replica "+shard+" --to n2 --learner --wait")
		}
		o.run(cli.ExitConflict, `"blocked".*s2 has a learner on n2`, "shards merge s2 --dry-run -o json")
		o.run(cli.ExitFailed, "voters only", "shards merge s2 --wait")

		o.run(0, "job j", "nodes drain n1") // it waits, since n1 has the only voters
		o.run(cli.ExitConflict, "n1 is busy with job", "nodes drain n1 --replicas --dry-run")
		o.run(cli.ExitConflict, "n1 is busy with job", "nodes drain n1 --replicas")
		o.run(cli.ExitConflict, `"replicas": 3,.*"blocked": .*n1 is busy with job`, "nodes decommission n1 --dry-run -o json")
		o.run(0, "", "nodes undrain n1")
		o.await(0, "", "nodes drain n1 --replicas --dry-run")

		for _, shard := range []string{"s2", "s3"} {
			o.run(0, "done", "shards promote "+shard+" --on n2 --wait")
			o.run(0, "done", "shards add-replica "+shard+" --to n3 --wait")
		}
		o.await(0, ` s2 .* n1 n2 n3 .* s3 .* n1 n2 n3 `, "shards list") // dry runs read the index, which follows the nodes' reports
		o.await(0, "blocked .*no other node could take", "nodes drain n2 --replicas --dry-run")
		o.stop(3)
		o.await(0, "blocked .*on n3, which is down", "shards merge s2 --dry-run")
		o.stop(2)
		o.run(cli.ExitConflict, "no quorum: s2 s3", "nodes decommission n2 --dry-run")
		o.run(0, "blocked no quorum: s3;", "shards split --at x --dry-run")
		o.run(0, "blocked no quorum: s2 s3;", "verify --dry-run")
		o.run(0, "blocked no quorum: s3;", "shards scatter --start x --end y --dry-run")

		document := (&vault{t: t, dir: t.TempDir()}).file("access.yaml", "principals: [{name: ops, grants: [{admin: true}]}]\n")
		o.run(cli.ExitConflict, "requires a client certificate", "access apply --dry-run "+document)
		o.run(cli.ExitConflict, `"applied": false`, "access apply --dry-run -o json "+document)
		o.run(0, "warning: commands would fail", "context show --tls-ca "+document)
	})
}

// Hazard: connections outlive a change of certificates, so all looks well until the next restart cuts a node off.
func TestChecksFindANodeWithAnotherCA(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s, ca := newSite(t), pkitest.New(t, base.ClusterID{})
		read := func(name string) string {
			b, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			return string(b)
		}
		var dirs []*vault
		var addrs []string
		install := func(v *vault, f pki.Files) node.TLS {
			return node.TLS{CA: v.file("ca.crt", read(f.CA)), Cert: v.file("tls.crt", read(f.Cert)), Key: v.file("tls.key", read(f.Key))}
		}
		for id := range base.StoreID(2) {
			dirs = append(dirs, &vault{t: t, dir: t.TempDir()})
			addrs = append(addrs, s.startNodes(1, func(cfg *node.Config) { cfg.TLS = install(dirs[id], ca.Node(id+1)) })...)
		}
		me := ca.Client("ops")
		o := operator{s, addrs[0], []string{"--tls-ca", me.CA, "--tls-cert", me.Cert, "--tls-key", me.Key}}
		o.run(0, "made", "init "+strings.Join(addrs, " "))
		o.await(0, "", "health")
		o.run(0, "", "doctor node network")

		next := pkitest.New(t, ca.Cluster)
		rekeyed := next.Node(2)
		install(dirs[1], rekeyed)
		const evidence = "open connections still work, but a new one fails: TLS: .*unknown authority"
		o.run(cli.ExitUnhealthy, "node.answers n2 BAD .*unknown authority.*n1 BAD .*"+evidence+".*n2 BAD .*"+evidence+".*CA file", "doctor node network")
		o.run(cli.ExitUnhealthy, "n2 answers BAD .*unknown authority.*CA file", "health")

		// The remedy works only once both nodes have both CAs.
		both := read(ca.File) + read(next.File)
		o.flags[1] = dirs[1].file("ca.crt", both)
		o.run(cli.ExitUnhealthy, "n1 reaches n2 BAD .*"+evidence+".*n2 reaches n1 BAD .*refuses the certificate.*CA file", "health")
		dirs[0].file("ca.crt", both)
		o.run(0, "", "health")
		o.run(0, "", "doctor node network")
	})
}

func TestHealthTellsDegradedFromUnavailable(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		s := newSite(t)
		addrs := s.startNodes(3)
		o := operator{site: s, endpoint: addrs[0]}
		o.run(0, "made", "init "+strings.Join(addrs, " "))
		o.run(0, `"verdict": "healthy"`, "health --wait -o json")
		o.stop(3)
		o.await(cli.ExitUnhealthy, `"verdict": "degraded but safe"`, "health -o json")
		o.run(cli.ExitUnhealthy, "^WHERE CHECK STATE DETAIL n1 answers ok .*unhealthy: ", "health --wait --timeout 3s")
		if err := s.Machines()[1].Stop(); err != nil {
			t.Fatal(err)
		}
		o.await(cli.ExitUnhealthy, `"verdict": "unavailable"`, "health -o json")
	})
}
