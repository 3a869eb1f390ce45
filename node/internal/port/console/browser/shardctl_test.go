package browser

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"
	"strings"
	"testing"
)

func (c *cluster) get(view string, into any) {
	resp, err := http.Get(c.nodes[0].console + "api/" + view)
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()
	if err := json.NewDecoder(resp.Body).Decode(into); err != nil {
		c.t.Fatal(err)
	}
}

// agree waits until the console and shardctl have the same checks with the same results, and the given verdict.
func (c *cluster) agree(ok bool) {
	c.t.Helper()
	eventually(c.t, func() error {
		var console, ctl struct {
			OK     bool
			Checks []struct {
				Where, Name string
				OK          bool
			}
		}
		c.get("health", &console)
		out, _ := c.command("shardctl", "health", "-o", "json").Output() // it fails when the cluster is unhealthy
		err := json.NewDecoder(bytes.NewReader(out)).Decode(&ctl)
		if err != nil || ctl.OK != ok || len(ctl.Checks) == 0 || !reflect.DeepEqual(console, ctl) {
			return fmt.Errorf("console  %v\nshardctl %v (%v)", console, ctl, err)
		}
		return nil
	})
}

// audited returns the call and the request that do adds to the audit log.
func (c *cluster) audited(do func()) string {
	const log = "db-1/audit.log"
	before := len(c.read(log))
	do()
	var line struct {
		Call, Host string
		Request    map[string]any
	}
	eventually(c.t, func() error { return json.Unmarshal([]byte(c.read(log)[before:]), &line) })
	return fmt.Sprint(line)
}

// This test needs no browser.
func TestTheConsoleAgreesWithShardctl(t *testing.T) {
	c := newCluster(t)
	first := c.start()
	c.ctl("init")
	c.agree(true)

	var session struct {
		Actions map[string]struct{ Command string }
	}
	if c.get("session", &session); len(session.Actions) == 0 {
		t.Fatal("no actions")
	}
	for name, action := range session.Actions {
		// None of these exists, so the calls are recorded and change nothing.
		line, args := action.Command, map[string]string{}
		for arg, value := range map[string]string{"shard": "s91", "node": "n92", "from": "n93", "to": "n94", "job": "j95", "key": `"a\x00"`} {
			if strings.Contains(line, "{"+arg+"}") {
				line, args[arg] = strings.Replace(line, "{"+arg+"}", value, 1), value
			}
		}
		t.Log(line)
		button := c.audited(func() {
			body, _ := json.Marshal(map[string]any{"action": name, "args": args})
			resp, err := http.Post(first.console+"api/action", "application/json", bytes.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
		})
		if typed := c.audited(func() { _ = c.command("shardctl", strings.Fields(line)[1:]...).Run() }); button != typed {
			t.Errorf("the button makes %s, and its line %s", button, typed)
		}
	}

	c.ctl("balance", "resume")
	c.start()
	last := c.start()
	eventually(t, func() error {
		var view struct{ Nodes []struct{ Replicas int } }
		if c.get("nodes", &view); fmt.Sprint(view.Nodes) != "[{2} {2} {2}]" {
			return fmt.Errorf("replicas by node: %v", view.Nodes)
		}
		return nil
	})
	c.agree(true)
	last.kill()
	c.agree(false)
}
