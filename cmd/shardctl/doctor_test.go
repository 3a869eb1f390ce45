package main

import (
	"archive/zip"
	"context"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/cmd/shardctl/internal/doctor"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/internal/test/testcluster"
	"github.com/shardd/shardd/internal/test/testutil"
	"github.com/shardd/shardd/node"
)

// planted is in every key, value and password of the test.
const planted = "zqmarkedwx"

// namedCluster is db-1 to db-3. The clock of db-3 is wrong, and one of its settings differs.
type namedCluster struct {
	site
	addrs, ids []string
	token      string
	log        locked
}

func startNamed(t *testing.T) *namedCluster {
	token, err := newTestSigner(t).Token(pki.Identity{Cluster: base.ClusterID{1}, Principal: "shop"}, time.Now(), time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	c := &namedCluster{site: newSite(t), token: token}
	for i := range 3 {
		c.addrs = append(c.addrs, c.startNodes(1, func(cfg *node.Config) {
			cfg.Name, cfg.Labels, cfg.Settings.NoBalance = fmt.Sprint("db-", i+1), map[string]string{"mistake": token}, false
			cfg.Logger = slog.New(slog.NewTextHandler(&c.log, nil))
			cfg.SettingsText = map[string]string{"merge-age": "10m0s", "audit-log": token, "url": "https://me:" + planted + "@collector/?t=" + planted}
			if i == 2 {
				c.Machines()[i].Clock.SetOffset(time.Hour)
				cfg.SettingsText["merge-age"] = "1h0m0s"
			}
		})...)
	}
	if code, _, stderr := c.execute(c.addrs[0], append([]string{"init", "--timeout=2m", "--split", "a" + planted}, c.addrs...)...); code != 0 {
		t.Fatal(stderr)
	}
	for i := range 3 {
		c.ids = append(c.ids, c.await(t, 0, fmt.Sprintf(`(n\d) +db-%d +%s`, i+1, c.addrs[i]), "nodes", "list")[1])
	}
	return c
}

// stop stops the node with the given index.
func (c *namedCluster) stop(i int) {
	if err := c.Machines()[i].Stop(); err != nil {
		c.t.Error(err)
	}
}

// patiently repeats try until it succeeds.
var patiently = testutil.Poll{Limit: 2 * time.Minute, Every: pollInterval}.Succeeds

// await runs a command at db-1 until it has an exit code and its output matches.
func (c *namedCluster) await(t *testing.T, want int, pattern string, args ...string) (match []string) {
	t.Helper()
	patiently(t, func() error {
		code, stdout, stderr := c.execute(c.addrs[0], args...)
		if match = regexp.MustCompile(pattern).FindStringSubmatch(stdout + stderr); match == nil || code != want {
			return fmt.Errorf("%v: exit code %d, want %d and %s in:\n%s%s", args, code, want, pattern, stdout, stderr)
		}
		return nil
	})
	return match
}

// awaitZip makes zip files until the entries of one match their patterns. It searches all of them for what was planted.
func (c *namedCluster) awaitZip(t *testing.T, want map[string]string) {
	t.Helper()
	v := &vault{t: t, needles: map[string]string{}}
	for _, secret := range []string{planted, c.token[len(c.token)-30:]} {
		b := []byte(secret)
		forms := []string{secret, hex.EncodeToString(b), fmt.Sprintf("%X", b), fmt.Sprintf("% x", b), strings.Trim(fmt.Sprint(b), "[]"),
			strings.ReplaceAll(fmt.Sprintf("% x", b), " ", `\x`), strings.ReplaceAll(fmt.Sprintf("% x", b), " ", `\\x`)}
		for shift := range 3 { // base64 depends on where the bytes stand
			forms = append(forms, base64.StdEncoding.EncodeToString(b[shift:shift+6]), base64.URLEncoding.EncodeToString(b[shift:shift+6]))
		}
		for _, form := range forms {
			v.needles[form] = secret
		}
	}
	patiently(t, func() (err error) {
		file := filepath.Join(t.TempDir(), "debug.zip")
		if code, _, stderr := c.execute(c.addrs[0], "debug", "zip", file); code != 0 {
			return errors.New(stderr)
		}
		c.await(t, cli.ExitUsage, "exists", "debug", "zip", file)
		z, err := zip.OpenReader(file)
		if err != nil {
			t.Fatal(err)
		}
		defer z.Close()
		for _, f := range z.File {
			b, err := fs.ReadFile(z, f.Name)
			if err != nil || strings.HasSuffix(f.Name, ".json") && !json.Valid(b) {
				t.Fatalf("%s: %v, %s", f.Name, err, b)
			}
			v.search(f.Name, append(b, f.Name...))
		}
		for name, pattern := range want {
			if b, _ := fs.ReadFile(z, name); !regexp.MustCompile(pattern).Match(b) {
				err = errors.Join(err, fmt.Errorf("%s lacks %s: %.3000s", name, pattern, b))
			}
		}
		return err
	})
}

func TestDiagnosingANamedCluster(t *testing.T) {
	testcluster.Run(t, func(t *testing.T) {
		c := startNamed(t)
		first, second, third := c.ids[0], c.ids[1], c.ids[2]
		rules := (&vault{t: t, dir: t.TempDir()}).file("rules.yaml", fmt.Sprintf("# %s\nrules:\n"+
			"  - {name: one, prefix: r%[1]s/, split: {delimiter: %[1]s, count: 1}}\n  - {name: two, prefix: '0xff%[1]x00'}\n", planted))
		c.await(t, 0, "version", "put", "k"+planted, planted)
		c.await(t, 0, "", "zones", "apply", "--yes", rules)
		c.await(t, 0, planted, "jobs", "list") // the driver splits where the rules begin

		// Names are shown and accepted.
		c.await(t, 0, second+" +db-2", "status")
		c.await(t, 0, `"name": "db-2"`, "nodes", "list", "-o", "json")
		c.await(t, 0, second+` \(db-2\) +answers`, "health")
		c.await(t, 0, second+` \(db-2\)`, "top", "--once")
		c.await(t, 0, "led by "+second, "shards", "transfer-leader", "s2", "--to", "db-2")
		c.await(t, 0, "^"+second, "nodes", "undrain", "DB-2")
		c.await(t, 0, `"subject": "`+second, "why", "db-2", "-o", "json")
		c.await(t, 0, `^\[\s+\{\s+"node": "`+second, "nodes", "liveness", "--node", "db-2", "-o", "json")
		c.await(t, cli.ExitUsage, "are both "+second, "shards", "move", "s2", "--from", second, "--to", "db-2")
		c.await(t, cli.ExitUsage, "Did you mean db-2", "nodes", "drain", "db2")

		// Completion is live.
		for line, want := range map[string]string{
			"nodes drain d": `^(db-\d\t.*\n){3}:36`, "nodes drain n1 d": `^:4`, "shards move s2 --to n": `^(n\d\tdb-.*\n){3}:36`,
			"shards split s": "^s1\tsystem\ns2\t", "verify --shard s2": "^s2\t", "jobs watch j": `^j\d+\t`, "why db-1": "^db-1\t" + first,
			"why shard s": "^s1\t", "unsafe recover-quorum --failed n1,db-3": "^n1,db-3\t", "debug latency --node db-2": "^db-2\t",
			"nodes drain --endpoints " + c.refusing() + " d": "^:36",
		} {
			c.await(t, 0, want, strings.Fields("__complete "+line)...)
		}

		// Doctor finds the clock and the setting.
		c.await(t, cli.ExitUnhealthy, third+` \(db-3\) +BAD +1h0m0s ahead(?s:.*)timedatectl(?s:.*)1 bad, 2 ok`, "doctor", "clock")
		c.await(t, 0, "restart "+third+" with `shardd start --merge-age=10m0s`", "doctor", "settings")
		c.await(t, cli.ExitUnhealthy, `"ok": false(?s:.*"round_trip_us"){6}`, "doctor", "settings", "--strict", "-o", "json")
		c.await(t, 0, `(?s:.*of 9 syncs){3}`, "doctor", "disk.sync", "--all")

		// One port leads to all nodes.
		onePort := networkOf(func(ctx context.Context, addr string) (net.Conn, error) {
			if addr != c.addrs[0] {
				return nil, io.ErrClosedPipe
			}
			return c.Dial(ctx, addr)
		})
		patiently(t, func() error {
			_, stdout, stderr := executeOn(t, onePort, c.addrs[0], "doctor", "-o", "json")
			var report struct{ Checks []doctor.Result }
			if err := json.Unmarshal([]byte(stdout), &report); err != nil {
				return fmt.Errorf("%w: %s", err, stderr)
			}
			results := slices.DeleteFunc(report.Checks, func(r doctor.Result) bool { return r.Where != third || r.NodeName != "db-3" })
			relayed := slices.ContainsFunc(results, func(r doctor.Result) bool { return strings.Contains(r.Evidence, "through "+c.addrs[0]) })
			measured := slices.ContainsFunc(results, func(r doctor.Result) bool { return r.Name == "clock.offset" && r.State != doctor.Skipped })
			if !relayed || !measured {
				return fmt.Errorf("db-3 was not asked through db-1: %v", results)
			}
			return nil
		})

		// The zip has everything but keys and secrets.
		patiently(t, func() error {
			c.log.mu.Lock()
			defer c.log.mu.Unlock()
			if !regexp.MustCompile(fmt.Sprintf("%s|%[1]x", planted)).Match(c.log.b.Bytes()) {
				return errors.New("the log has no key, so that searching the zip shows little")
			}
			return nil
		})
		want := map[string]string{
			"manifest.json": `"missing": \[\]`, "doctor.txt": "ahead of", "doctor.json": "clock.offset", "health.json": "a node to spare",
			"cluster/status.json": "db-3", "cluster/shards.json": `"end": "key-\d`, "cluster/jobs.json": `"key-\d`, "cluster/balance.json": "limits",
			"cluster/rules.json": `"prefix": "\(redacted\)"`, "cluster/replicas/s1.json": "raft_state",
		}
		for _, id := range c.ids {
			for name, pattern := range map[string]string{"node.json": `"https://collector"`, "metrics.txt": "shardd_engine_",
				"goroutines.txt": `node\.\(\*Node\)\.Run`, "log.jsonl": `"node":"` + id} {
				want["nodes/"+id+"/"+name] = pattern
			}
		}
		c.awaitZip(t, want)

		// A node is down.
		c.await(t, 0, "", "shards", "transfer-leader", "s1", "--to", "db-3") // the next leader knows the name from the record alone
		c.stop(2)
		c.await(t, 0, third+` +db-3 +\S+ +down`, "nodes", "list")
		c.await(t, cli.ExitUnhealthy, `node.answers +`+third+` \(db-3\) +BAD(?s:.*)1 bad, 2 ok`, "doctor", "network.reach")

		// The meta shard is down.
		c.stop(1)
		c.await(t, cli.ExitUnhealthy, `node.answers +`+second+` +BAD(?s:.*)cluster.meta +cluster +BAD(?s:.*)disk.sync +`+first, "doctor")
		c.awaitZip(t, map[string]string{"manifest.json": "nodes/" + second + "(?s:.*)cluster/", "nodes/" + first + "/metrics.txt": "shardd_"})
	})
}
