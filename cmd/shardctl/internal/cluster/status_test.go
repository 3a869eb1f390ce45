package cluster

import (
	"strings"
	"testing"
	"time"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/verdict"
)

func TestHealthAsksALargeClusterLessOften(t *testing.T) {
	for _, c := range []struct {
		checks     int
		left, want time.Duration
	}{{50, time.Minute, 200 * time.Millisecond}, {3000, time.Minute, 3 * time.Second}, {3000, time.Second, time.Second}} {
		if got := healthPause(c.checks, c.left); got != c.want {
			t.Errorf("%d checks, %s left: a pause of %s, want %s", c.checks, c.left, got, c.want)
		}
	}
}

func TestStatusNamesTheNextStepToTLS(t *testing.T) {
	for _, c := range []struct {
		modes, next string
		nodes       []string // address, mode if it is known, and perhaps "plain"
	}{
		{"", "", []string{"127.0.0.1:1 off", "localhost:2", "[::1]:3 off"}},
		{"off on all nodes: anyone", "create certificates", []string{"10.0.0.1:1", "10.0.0.2:1 off"}},
		{"off on n2 n3, accept on n1", "start n2 with its certificate and tls-mode accept", []string{"127.0.0.1:1 accept", "127.0.0.1:2 off", "127.0.0.1:3"}},
		{"accept on all nodes", "clients connected to n2 without TLS", []string{"a:1 accept", "b:1 accept plain"}},
		{"accept on all nodes", "shardctl access apply", []string{"a:1 accept", "b:1 accept"}},
		{"accept on all nodes", "start n1 without tls-mode", []string{"a:1 accept", "b:1 accept"}},
		{"accept on n2, require on n1", "start n2 without tls-mode", []string{"a:1 require", "b:1 accept"}},
		{"accept on all nodes", "before you restart", []string{"a:1 accept", "b:1 accept", "down:1 accept"}},
		{"require on all nodes", "", []string{"a:1 require", "b:1 require"}},
		{"off on n1, require on n2: these nodes cannot connect", "start n2 with tls-mode accept", []string{"a:1 off", "b:1 require"}},
	} {
		var nodes []*sharddv1.NodeInfo
		for i, n := range c.nodes {
			f := strings.Fields(n)
			info := &sharddv1.NodeInfo{NodeId: uint64(i + 1), Address: f[0], LastSeenMs: 1, Alive: f[0] != "down:1"}
			if len(f) > 1 {
				info.Tls = &sharddv1.TLS{Mode: f[1]}
			}
			if len(f) > 2 {
				info.Tls.PlainAgoMs = 5000
			}
			nodes = append(nodes, info)
		}
		modes, next := tlsState(nodes, !strings.Contains(c.next, "access apply"), 0)
		if !strings.HasPrefix(modes, c.modes) || (modes == "") != (c.modes == "") || !strings.Contains(next, c.next) || (next == "") != (c.next == "") {
			t.Errorf("%q: %q, %q\nwant %q, %q", c.nodes, modes, next, c.modes, c.next)
		}
	}
}

func TestATableOfNodesSaysOnlyWhatIsKnown(t *testing.T) {
	why := "reachable: n1 and n2 cannot reach this node at 127.0.0.1:7409, the address that it gives out"
	got := nodeTable([]*sharddv1.NodeInfo{
		{NodeId: 1, Address: "a:1", Alive: true, DiskBytes: 1, Unhealthy: why, Versions: &sharddv1.Versions{Greatest: 2}},
		{NodeId: 2, Address: "a:2"},
	})
	want := `NODE  ADDRESS  STATE                     REPLICAS  LEADERS  DISK  FREE  REQ/S  CPU  LABELS
n1    a:1      up, UNHEALTHY: reachable  0         0        1 B   -     -      -    -
n2    a:2      down                      -         -        -     -     -      -    -

n1 is unhealthy: reachable: n1 and n2 cannot reach this node at 127.0.0.1:7409, the address that it
gives out
`
	if got != want {
		t.Errorf("got\n%s", got)
	}
}

func TestHealthPrintsTheVerdictAndThenOnlyFailedChecks(t *testing.T) {
	engine, down := verdict.Check{Where: "n1", Name: "engine", OK: true}, verdict.Check{Where: "n3", Name: "answers", Detail: "refused"}
	for _, tc := range []struct {
		level  verdict.Level
		checks []verdict.Check
		all    bool
		want   string
	}{
		{verdict.Healthy, []verdict.Check{engine}, false, "healthy: why\n"},
		{verdict.Healthy, []verdict.Check{engine}, true, "healthy: why\n\nWHERE  CHECK   STATE  DETAIL\nn1     engine  ok\n"},
		{verdict.Healthy, []verdict.Check{engine, {Where: "n1", Name: "space", OK: true, Detail: "warning: low"}}, false,
			"healthy: why\n\nWHERE  CHECK  STATE  DETAIL\nn1     space  warn   warning: low\n"},
		{verdict.Degraded, []verdict.Check{engine, down}, false,
			"degraded but safe: why\n\nWHERE  CHECK    STATE  DETAIL\nn3     answers  BAD    refused\n"},
	} {
		if got := verdictText(tc.level, "why", tc.checks, tc.all); got != tc.want {
			t.Errorf("got %q; want %q", got, tc.want)
		}
	}
}
