package harness

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/testutil"
)

// eachRunning checks what each node that runs says of itself.
func (c *Cluster) eachRunning(ctx context.Context, check func(*Node, *sharddv1.NodeStatusResponse) error) error {
	for i, n := range c.Nodes {
		if !n.running() {
			continue
		}
		st, err := c.Admin.At(n.Addr).NodeStatus(ctx)
		if err == nil {
			err = check(n, st)
		}
		if err != nil {
			return fmt.Errorf("node %d: %w", i, err)
		}
	}
	return nil
}

// reported fails until the meta leader has a report from the present process of a node, and with healthy, one without a
// failed check. After a quick restart it still has the last report of the process before, and judges jobs by that.
func reported(nodes []*sharddv1.NodeInfo, st *sharddv1.NodeStatusResponse, healthy bool) error {
	at := slices.IndexFunc(nodes, func(n *sharddv1.NodeInfo) bool { return n.GetNodeId() == st.GetNodeId() })
	if at < 0 || st.GetWaiting() != "" {
		return fmt.Errorf("it does not serve in the cluster yet: %q", st.GetWaiting())
	}
	// A node also counts as alive if it only answers a probe. The level of its disk comes with a report.
	switch n := nodes[at]; {
	case !n.GetAlive() || n.GetDiskLevel() == "" || n.GetIncarnation() != st.GetIncarnation():
		return fmt.Errorf("its incarnation %d has not reported; the cluster knows: %v", st.GetIncarnation(), n)
	case healthy && n.GetUnhealthy() != "":
		return fmt.Errorf("it is unhealthy: %s", n.GetUnhealthy())
	}
	return nil
}

// mayGetReplicas fails while the node with an id runs and is not known to be healthy.
func (c *Cluster) mayGetReplicas(ctx context.Context, id uint64) error {
	nodes, err := c.Admin.ListNodes(ctx)
	if err != nil {
		return err
	}
	return c.eachRunning(ctx, func(_ *Node, st *sharddv1.NodeStatusResponse) error {
		if st.GetNodeId() != id && st.GetNodeId() != 0 {
			return nil
		}
		return reported(nodes, st, true)
	})
}

// WaitVersion waits until every node that runs uses a cluster version. Each learns of a finalized upgrade with its next report.
func (c *Cluster) WaitVersion(version uint32) {
	c.t.Helper()
	c.Until("all nodes know the cluster's version", func(ctx context.Context) error {
		return c.eachRunning(ctx, func(_ *Node, st *sharddv1.NodeStatusResponse) error {
			if v := st.GetVersions().GetCluster(); v < version {
				return fmt.Errorf("it is at version %d, want %d", v, version)
			}
			return nil
		})
	})
}

// WaitSettled waits until no job runs and each node, but for the damaged ones, holds as many replicas as the index lists
// for it. CheckStores needs that: a replica learns of its removal after the job has ended.
func (c *Cluster) WaitSettled(damaged ...int) {
	c.t.Helper()
	c.Until("jobs have ended and removed replicas are gone", func(ctx context.Context) error {
		switch jobs, err := c.Admin.ListJobs(ctx, true, 0); {
		case err != nil:
			return err
		case len(jobs) > 0:
			return fmt.Errorf("%d jobs run, among them: %s", len(jobs), Steps(jobs[0]))
		}
		listed := map[uint64]uint32{}
		for _, s := range c.Shards() {
			for _, r := range s.GetReplicas() {
				listed[r.GetNodeId()]++
			}
		}
		return c.eachRunning(ctx, func(n *Node, st *sharddv1.NodeStatusResponse) error {
			if want := listed[st.GetNodeId()]; st.GetReplicas() != want && !slices.Contains(damaged, n.Index) {
				return fmt.Errorf("it holds %d replicas, the index lists %d", st.GetReplicas(), want)
			}
			return nil
		})
	})
}

// Scrape reads the metrics of one node. A name includes its labels.
func Scrape(t testing.TB, addr string) map[string]float64 {
	t.Helper()
	return ParseMetrics(Get(t, "http://"+addr+"/metrics"))
}

// ParseMetrics returns the values in a response of /metrics, by their names with labels.
func ParseMetrics(text string) map[string]float64 {
	out := map[string]float64{}
	for line := range strings.Lines(text) {
		name, value, ok := strings.Cut(strings.TrimSpace(line), " ")
		if v, err := strconv.ParseFloat(value, 64); ok && err == nil {
			out[name] = v
		}
	}
	return out
}

// Get is Fetch, except that an error fails the test.
func Get(t testing.TB, url string) string {
	t.Helper()
	body, err := Fetch(t.Context(), url)
	testutil.Must(t, err)
	return body
}

// Fetch returns the body of an HTTP response, and an error unless its status is 200.
func Fetch(ctx context.Context, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("get %s: %s", url, resp.Status)
	}
	return string(body), err
}
