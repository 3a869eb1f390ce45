package figures

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
)

// cpuOf is the processor time that all nodes have used.
func cpuOf(t *testing.T, c *harness.Cluster) time.Duration {
	t.Helper()
	var sum float64
	for _, n := range c.Nodes {
		sum += harness.Scrape(t, n.HTTP)["process_cpu_seconds_total"]
	}
	return time.Duration(sum * float64(time.Second))
}

// liveHeap is the heap in use right after a collection.
func liveHeap(t *testing.T, addr string) uint64 {
	t.Helper()
	n, err := heapAlloc(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// heapAlloc asks a node for its heap profile, which makes it collect first, and returns what is in use.
func heapAlloc(ctx context.Context, addr string) (uint64, error) {
	body, err := harness.Fetch(ctx, "http://"+addr+"/debug/pprof/heap?gc=1&debug=1")
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(body) {
		if v, ok := strings.CutPrefix(strings.TrimSpace(line), "# HeapAlloc = "); ok {
			return strconv.ParseUint(v, 10, 64)
		}
	}
	return 0, fmt.Errorf("heap profile of %s names no HeapAlloc", addr)
}

// memory is a node's live heap after a collection and its resident memory, in bytes.
func memory(t *testing.T, n *harness.Node) (heap, rss float64) {
	t.Helper()
	heap = float64(liveHeap(t, n.HTTP))
	return heap, harness.Scrape(t, n.HTTP)["process_resident_memory_bytes"]
}

// peakHeap is the most live heap that a node had until ctx ended, in bytes.
func peakHeap(ctx context.Context, t *testing.T, n *harness.Node) (most float64) {
	tick := time.NewTicker(sized(200*time.Millisecond, 2*time.Second))
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return most
		case <-tick.C:
			heap, err := heapAlloc(ctx, n.HTTP)
			if err != nil && ctx.Err() == nil {
				t.Error(err)
				return most
			}
			most = max(most, float64(heap))
		}
	}
}
