package browser

import (
	"context"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// warnsLikeShardctl checks that the open dialog has the warning of a dry run by the time that it can be run, and closes the dialog.
func warnsLikeShardctl(c *cluster, p tab, shot string, args ...string) {
	c.t.Helper()
	var warning string
	eventually(c.t, func() error {
		if warning = regexp.MustCompile(`(?m)^warning: .*`).FindString(c.ctl(append(args, "--dry-run")...)); warning == "" {
			return context.DeadlineExceeded
		}
		return nil
	})
	p.MustEval(`() => document.querySelector('#dialog form').oninput()`)
	if !p.MustEval(`() => document.querySelector('#dialog .primary').disabled`).Bool() {
		c.t.Fatal("the action can be run before its plan is shown")
	}
	p.find("#dialog .primary:enabled")
	want := strings.ReplaceAll(strings.TrimPrefix(warning, "warning: "), "`", "")
	if got := p.find("#warnings").MustText(); !strings.Contains(got, want) {
		c.t.Fatalf("the dialog warns %q, and shardctl %q", got, want)
	}
	p.shoot(shot)
}

func TestWhatAnOperatorLooksForInTrouble(t *testing.T) {
	c := newCluster(t)
	p := openTab(t, c.start().console)
	c.ctl("init", "--split", "m")
	c.start()
	c.start()
	p.shows(".nodes", "(3 replicas[^]*){3}")
	c.ctl("balance", "pause")
	c.start("--labels", "zone=a")
	p.shows(".node", "n4 db-4")

	p.search("s2")
	p.shows("#why", "s2")
	p.find("[data-action=move]").MustClick()
	p.find("#dialog [name=from]").MustSelect("n2")
	warnsLikeShardctl(c, p, "warning of a move", "shards", "move", "s2", "--from", "n2", "--to", "n4")
	p.escape()
	p.search("n3")
	p.find("[data-action=decommission]").MustClick()
	warnsLikeShardctl(c, p, "warning of a decommission", "nodes", "decommission", "n3")
	p.run("shardctl nodes decommission n3")
	p.visit("health")
	p.shows("#verdict .warn", "do not protect 3 shards")
	p.shows("#checks-cluster tr", `a zone to spare\s+exposed\s`)
	p.shoot("no zone to spare")

	conn, err := grpc.NewClient(c.nodes[0].address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	view, err := pb.NewViewServiceClient(conn).OpenView(t.Context(), &pb.OpenViewRequest{Ranges: []*pb.ViewRange{{Start: []byte(markup)}}})
	if err != nil {
		t.Fatal(err)
	}
	p.visit("transactions")
	p.shows("#page tr", view.ViewId+`\s+snapshot[^]*`+markup+` \.\. last`)
	p.shows("#page", "No key is locked")

	p.visit("heat")
	p.find(".keys > :last-child a").MustClick()
	p.shows("#panel h1", "Shard s3")
	box := p.find("#heat").MustShape().Box()
	p.Mouse.MustMoveTo(box.X+20, box.Y+20).MustClick("left")
	p.shows("#panel h1", "Shard s2")
	p.shoot("heat with a shard")
	p.escape()

	p.visit("map")
	c.ctl("shards", "transfer-leader", "s1", "--to", "n1")
	c.ctl("shards", "transfer-leader", "s2", "--to", "n1")
	c.nodes[3].kill()
	p.shows("#trouble tr", `s2\s+replica down\s+2 of 3`)
	if out, err := c.command("shardctl", "shards", "transfer-leader", "s2", "--to", "n4").CombinedOutput(); err == nil {
		t.Fatalf("a dead node has taken over: %s", out)
	}
	p.shows("#activity .bad", "Could not move the leadership of s2 to n4")
	p.search("n2")
	p.find("[data-action=drain]").MustClick()
	warnsLikeShardctl(c, p, "warning of a drain", "nodes", "drain", "n2")
	p.escape()
	p.escape()

	c.nodes[1].kill()
	p.shows("#trouble .outdated tr", `s2\s+no quorum\s+1 of 3`)
	p.shows("#trouble summary", "Out of date since")
	p.shows("#activity", "Out of date since .*: the meta shard has no leader[^]*Could not move")
	p.lacks("main", "deadline|rpc error")
	p.shoot("two of three voters lost")
	p.MustReload()
	p.shows("#activity", "Not available: the meta shard has no leader")
	p.visit("transactions")
	p.shows("#page", "No response from n2 n4")
}

func TestLocksFailedTransfersBadLinksAndSearches(t *testing.T) {
	p := openTab(t, serve(t, generated{self: 1, stage: new(atomic.Int32)}))
	p.visit("transactions")
	p.shows("#page tr", `5f0c2a9be1d47c36\s+transaction\s+ada\s+3 min\s+3.0 MiB\s+n1 n2`)
	p.shows("#page tr", `s9\s+held\s+7 s\s+fedcba9876543211\s+n2\s+10.0.0.7:5100\s+exclusive user/00009\s+shared user/00010 \.\. last`)
	p.shows("#page tr", `s9\s+put waits\s+400 ms\s+fedcba9876543211`)
	p.shows("#page tr", `s8\s+locked\s+300 ms\s+aaaa000000000001`)
	p.shows("#page tr", `s8\s+lock waits\s+in bbbb000000000002\s+200 ms\s+aaaa000000000001`)
	p.shoot("transactions")
	p.visit("jobs")
	p.shows("#page tr", `5 s ago\s+transfer s9[^]*n3 is behind`)

	for link, says := range map[string]string{"page=heat&back=1y": "1m to 168h", "page=map&after=x": "previous page", "page=heat&by=size": "bytes or cpu"} {
		p.MustEval(`link => location.hash = link + '&nodes=all'`, link)
		p.shows("#page", "This link has a bad parameter: .*"+says)
		p.shows("#verdict", "Healthy")
	}
	p.MustEval(`() => location.hash = 'page=heat&back=1y'`)
	p.shows("#page", "1m to 168h")
	p.shoot("bad link")
	p.find("#page .warn a").MustClick()
	p.find("#heat")

	// A frame is drawn between the change of the link and its event, while the details of the other panel are still loaded.
	p.visit("map")
	p.search("s9")
	p.shows("#panel", "WHY")
	p.MustEval(`() => {
		document.querySelector('#find input').value = 'a key';
		requestAnimationFrame(() => document.querySelector('#find').requestSubmit());
		dispatchEvent(new Event('resize'));
	}`)
	p.shows("#panel h1", "Key")
	p.shows(".figures", "TiB")
	p.shoot("large with a panel")
}
