package browser

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/go-rod/rod/lib/input"
)

func TestRealNodesSplitMoveDieAndHeal(t *testing.T) {
	c := newCluster(t)
	p := openTab(t, c.start().console)
	p.shows("#verdict", "shardctl init")
	c.ctl("init", "--shards", "8")
	c.ctl("balance", "pause", "replicas", "hot", "merge") // only the test and repairs move replicas
	for n := 2; n <= 3; n++ {
		c.start()
		p.shows(".node", fmt.Sprintf("n%d db-%[1]d", n))
	}
	p.shows(".nodes", "(9 replicas[^]*){3}")
	p.shows("#verdict", "Healthy")
	trickle := &process{cmd: c.command("shardctl", "bench", "ycsb", "load", "--records", "5000", "--threads", "1", "--target", "10")}
	if err := trickle.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer trickle.kill()
	p.shoot("3 map")

	// The markup begins with 0x3c, which is in the second shard of eight.
	box := p.find("#replicas-1").MustShape().Box()
	p.Mouse.MustMoveTo(box.X+2.5*52, box.Y+10)
	p.shows("#tip", "s3")
	p.Mouse.MustClick("left")
	p.shows("#why", "s3")
	p.shoot("3 why")
	p.find("[data-action=split-at]").MustClick()
	p.find("#dialog input").MustInput(markup)
	p.find("#outcome .steps")
	p.run(regexp.QuoteMeta(`shardctl shards split s3 --at '<u>it'\''s</u>'`))
	p.shows("#activity", "Split s3 at "+markup)
	p.searchKey(markup + " and more")
	p.shows("#panel", markup+` and more[^]*belongs to shard s10, which n\d leads[^]*n3 db-3\s+(voter|leader)\s+up`)
	p.shoot("3 key")
	p.escape()
	p.searchKey(`"s3"`) // a key, not the shard
	p.shows("#holder", "shard s5")
	p.escape()
	p.shows("#requests", `writes [1-9][^]*median [\d.]+ (ms|µs)`)
	p.holds(`document.querySelector(".figures").innerText.match(/WRITES.S\s+(\S+)/)[1] + "/s" === document.querySelector("#requests").innerText.match(/writes (\S+)/)[1]`)

	c.start() // three nodes leave a replica nowhere to go
	p.shows(".node", "n4 db-4")
	p.search("s2")
	p.shows("#why", "s2")
	p.find("[data-action=move]").MustClick()
	p.find("#dialog [name=from]").MustSelect("n2")
	p.shows("#outcome", "n2")
	p.shoot("3 move")
	p.MustEval(`() => flights = 0`)
	p.run("shardctl shards move s2 --from n2 --to n4")
	p.shows("#activity", "Moved a replica of s2 from n2 to n4")
	p.holds("flights > 0")

	c.nodes[2].kill()
	p.shows("#verdict", "Degraded but safe[^]*n3 answers")
	p.shows(".node.down", "n3")
	p.shoot("3 dead")
	p.shows("#activity", `from n3 to n4 .*replaces a lost replica`)
	p.shows("#missing", `n3 \(down\)`)
	p.shoot("3 healing")
	p.search("db-3")
	p.shows("#why", "n3")
	p.shoot("3 node")
	p.escape()
	p.visit("events")
	p.MustReload()
	p.shows("#page", "n3 is down[^]*Moved a replica of s2[^]*n4 joined[^]*Split s3[^]*The event log begins")
	p.shoot("3 events")
	p.find(`#page a[href*="topic=nodes"]`).MustClick()
	p.holds(`document.querySelector('.events') && !document.querySelector('.events').innerText.includes('Moved')`)
	p.visit("jobs")
	p.shows(".job", "move s2 from n2 to n4[^]*learner")
	p.shoot("3 jobs")
	p.visit("heat")
	p.holds(`document.querySelector("#heat") && !document.body.innerText.includes("No load")`)
	p.shoot("3 heat")
	p.visit("health")
	p.shows("#checks-n3", "no response")
	p.shoot("3 checks")

	p.visit("map")
	p.shows(".node", "n1")
	c.nodes[1].kill()
	c.nodes[3].kill()
	p.shows("#verdict", "Unavailable[^]*the view of one node")
	p.shows(".stale .node", "unknown")
	p.shows("#missing", "the other nodes")
	p.shoot("3 no quorum")
	c.nodes[0].kill()
	p.shows("#verdict", "No connection")
}

func TestATokenSignsInAndLosesItsRights(t *testing.T) {
	c := newCluster(t)
	c.ctl("certs", "ca")
	c.ctl("certs", "node", "1")
	c.ctl("certs", "client", "ops")
	key := regexp.MustCompile(`[\w+/]{43}=`).FindString(c.ctl("certs", "token-key"))
	c.ctl("certs", "token", "ada", "--out", "ada.token")
	token := regexp.MustCompile(`\S+`).FindString(c.read("ada.token"))
	node := c.start("--tls-ca", "certs/ca.crt", "--tls-cert", "certs/node-1.crt", "--tls-key", "certs/node-1.key")
	c.flags = []string{"--tls-ca", "certs/ca.crt", "--tls-cert", "certs/client-ops.crt", "--tls-key", "certs/client-ops.key"}
	c.ctl("init")
	c.ctl("shards", "split", "s2", "--at", "secret", "--wait")
	apply := func(adaMay, revoked string) {
		text := fmt.Appendf(nil, "principals: [{name: ops, grants: [{admin: true}]}, {name: ada, grants: [%s]}]\n"+
			"revoked: [%s]\ntokenKeys: [{name: k, key: %q}]\n", adaMay, revoked, key)
		if err := os.WriteFile(filepath.Join(c.dir, "access.yaml"), text, 0o600); err != nil {
			t.Fatal(err)
		}
		c.ctl("access", "apply", "access.yaml", "--yes")
	}
	apply("{admin: true}", "")

	p := openTab(t, node.console)
	p.shows("#sign-in", "Token")
	p.shoot("sign in")
	p.find("#sign-in input").MustInput(token).MustType(input.Enter)
	p.shows("#who", "ada · admin")
	p.search("s2")
	p.shows("#panel", "secret")
	p.holds(`![location.href, document.cookie, performance.getEntries().map(e => e.name)].join().includes(args[0])`, token)

	const reader = "{on: {prefix: ada/}, may: read}"
	apply(reader, "")
	p.shows("#who", "read-only")
	p.shows("#panel", "hidden:")
	p.holds(`!document.body.textContent.includes('secret')`)
	p.find("[data-action=split]").MustClick()
	p.find("#dialog .primary:disabled")
	p.shoot("read only")
	p.escape()
	p.shows("#activity", "Split s2 at hidden:")
	p.searchKey("ada/1")
	p.shows("#holder", "shard s2")
	p.searchKey("bob/1")
	p.shows("#panel .warn", "ada may not")
	p.escape()
	p.visit("backups")
	p.shows("#page", "Only admins")
	p.visit("map")

	apply(reader, "{principal: ada}")
	p.shows("#refusal", "ada is revoked")
	p.holds(`!document.querySelector('.node') && !sessionStorage.token`)
}

func TestKeyspacesAreListedWithTheirProblems(t *testing.T) {
	c := newCluster(t)
	p := openTab(t, c.start().console)
	c.ctl("init")
	p.visit("keyspaces")
	p.shows("#page", "No keyspaces yet")
	c.ctl("keyspace", "create", "prod")
	c.ctl("keyspace", "create", "events", "--quota", "none", "--history-age", "90m")
	c.ctl("put", "--hex", fmt.Sprintf("%x", "_etcd/old/0000beef/ckey"), "04000002000200") // a row that a deletion has left
	p.shows("#page tr", `prod\s+active\s+1\s+0 B\s+8.0 GiB \(0 % used\)\s+1d\s+n1`)
	p.shows("#page tr", `events\s+active\s+1\s+0 B\s+none\s+90m`)
	p.shows("#page .bad", "shardctl keyspace delete old")
	p.shows("#verdict", "keyspace old")
	p.shoot("keyspaces")
}

func TestBackupsFromNoneToASchedule(t *testing.T) {
	c := newCluster(t)
	p := openTab(t, c.start().console)
	c.ctl("init")
	p.shows("#activity", "The event log begins")
	p.shows("#requests", "REQUEST RATE")
	p.shoot("1 map")
	p.visit("backups")
	p.shows("#page", "no backups[^]*shardctl backup schedule set")
	p.shoot("1 no backups")
	c.ctl("put", "k", "v")
	c.ctl("backup", "create", "once", markup, "--prefix")
	p.shows("#page", `no backup of all keys[^]*backed up only the keys `+markup+`[^]*No schedule`)
	c.ctl("backup", "schedule", "set", "nightly", "prod", "--cron", "0 3 * * *", "--keep", "14")
	p.shows("#page tr", `nightly\s+ok\s+0 3 \* \* \*\s+newest 14\s+\d+ s ago`)
	p.shows("#page h2", `newest backup of all keys is \d+ s old`)
	p.shows("#page tr", `done\s+full\s+nightly[^]*1 row`)
	p.shoot("1 backups")
	p.visit("events")
	p.shows("#page", "finished · prod, schedule nightly")

	if err := os.RemoveAll(filepath.Join(c.dir, "prod")); err != nil {
		t.Fatal(err)
	}
	p.visit("backups")
	p.shows("#verdict", `At risk[^]*schedule nightly, .* is missing or incomplete in the storage \(last checked \d+s ago\)`)
	p.shows("#page h2", "The storage has no backup of all keys")
	p.shows("#page tr", `nightly\s+backup missing[^]*none\s+\d+ s ago`)
	p.shoot("1 lost backup")
}
