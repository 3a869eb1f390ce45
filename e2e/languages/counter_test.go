package languages

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

const (
	// kills is also the number of rounds. Each starts a client that makes perRound additions.
	kills    = 10
	perRound = 1000
	// repeatsMetric counts the writes that had already taken effect when their request id arrived again.
	repeatsMetric = "shardd_request_repeats_total"
)

func TestEachAdditionCountsOnceWhileNodesAreKilled(t *testing.T) {
	inEachLanguage(t, func(t *testing.T, p project) {
		c := newCluster(t)
		addWhileNodesAreKilled(t, c, func(int) *program { return p.start(t, c, "add", strconv.Itoa(perRound)) })
	})
	t.Run("curl", func(t *testing.T) {
		// curl fails over between the addresses of one name, so the nodes need the same port on different addresses.
		c := newCluster(t)
		_, port, err := net.SplitHostPort(c.Nodes[0].HTTP)
		testutil.Must(t, err)
		var hosts []string
		for i, n := range c.Nodes {
			hosts = append(hosts, fmt.Sprintf("127.0.0.%d", i+1))
			n.HTTP = net.JoinHostPort(hosts[i], port)
		}
		addWhileNodesAreKilled(t, c, func(first int) *program {
			return start(t, curl(t, port, slices.Concat(hosts[first:], hosts[:first])))
		})
	})
}

// curl returns one process for the additions of a round. It uses the first of the hosts that accepts a connection.
func curl(t *testing.T, port string, hosts []string) *exec.Cmd {
	var transfers []string
	for range perRound {
		transfers = append(transfers, fmt.Sprintf(`
url = "http://localhost:%[1]s/v1/kv/counter?add=1"
resolve = "localhost:%[1]s:%[2]s"
header = "Idempotency-Key: %[3]s"
request = POST
fail
max-time = 10
retry = 60
retry-delay = 1
retry-all-errors
`, port, strings.Join(hosts, ","), rand.Text()))
	}
	return exec.Command("curl", "--disable", "--no-progress-meter", "--parallel", "--parallel-max", "16",
		"--config", writeFile(t, strings.Join(transfers, "next")))
}

// sumIn returns the result of an addition. The programs print the number, and curl prints the JSON response.
func sumIn(t *testing.T, line string) int {
	if n, err := strconv.Atoi(line); err == nil {
		return n
	}
	var response struct {
		Number int `json:"number,string"`
	}
	if err := json.Unmarshal([]byte(line), &response); err != nil {
		t.Fatalf("%v in %q", err, line)
	}
	return response.Number
}

// addWhileNodesAreKilled kills a node in the middle of each round: the counter's leader, or in every third round a follower.
// startRound starts a client that prints the result of each addition. Unless the client uses all nodes, it must begin with the
// node first.
func addWhileNodesAreKilled(t *testing.T, c *harness.Cluster, startRound func(first int) *program) {
	c.StartAll()
	c.Init(nil)
	var sums []int
	repeats := 0
	for round := range kills {
		victim := leaderOf(c, "counter")
		first := victim
		switch round % 3 {
		case 1: // the client's node loses its leader
			first = (victim + 1) % len(c.Nodes)
		case 2: // the client loses its node, while the leader goes on
			victim = (victim + 1) % len(c.Nodes)
			first = victim
		}
		before := repeatsBeside(t, c, victim)
		client := startRound(first)
		client.await(perRound / 10)
		c.Kill(victim)
		if len(lines(t, client.stdout)) >= perRound {
			t.Fatalf("round %d was over before the node was killed", round)
		}
		for _, line := range client.finish() {
			sums = append(sums, sumIn(t, line))
		}
		repeats += repeatsBeside(t, c, victim) - before
		c.Start(victim)
		c.WaitHealthy()
	}

	counter := c.MustCtl("get", "--raw", "counter")
	t.Logf("%d additions acknowledged, counter %s, %d kills, %d retries of additions that had taken effect", len(sums), counter, kills, repeats)
	if len(sums) != kills*perRound || counter != strconv.Itoa(len(sums)) {
		t.Errorf("the counter is %s after %d of %d additions were acknowledged", counter, len(sums), kills*perRound)
	}
	// A retry returns the result of the attempt that took effect, so each number is reported exactly once.
	slices.Sort(sums)
	for i, n := range sums {
		if n != i+1 {
			t.Errorf("in ascending order, result %d is %d", i+1, n)
			break
		}
	}
	if repeats == 0 {
		t.Error("no kill has lost the response to an addition, so the test shows nothing")
	}
	c.Verify()
}

// repeatsBeside sums repeatsMetric over all nodes but one.
func repeatsBeside(t *testing.T, c *harness.Cluster, except int) (total int) {
	for i, n := range c.Nodes {
		if i != except {
			total += int(harness.Scrape(t, n.HTTP)[repeatsMetric])
		}
	}
	return total
}
