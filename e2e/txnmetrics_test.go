package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/shardd/shardd/e2e/harness"
)

// txnMetrics collects what the nodes count of transactions.
type txnMetrics struct {
	t *testing.T
	c *harness.Cluster
	// last has the last reading of each process, because counters restart with the process.
	last map[*harness.Proc]map[string]float64
}

func newTxnMetrics(t *testing.T, c *harness.Cluster) *txnMetrics {
	return &txnMetrics{t: t, c: c, last: map[*harness.Proc]map[string]float64{}}
}

// read needs all nodes to run.
func (m *txnMetrics) read() {
	m.t.Helper()
	for _, n := range m.c.Nodes {
		m.last[n.Proc] = harness.Scrape(m.t, n.HTTP)
	}
}

// waitNoParticipants waits until no replica has a lock or a record of a batch.
func (m *txnMetrics) waitNoParticipants() {
	m.t.Helper()
	m.c.Until("all batches are forgotten", func(context.Context) error {
		m.read()
		for i, n := range m.c.Nodes {
			if bytes, ok := m.last[n.Proc]["shardd_shard_part_bytes"]; !ok || bytes != 0 {
				return fmt.Errorf("node %d has %.0f bytes of parts (it has the metric: %t)", i, bytes, ok)
			}
		}
		return nil
	})
}

// byOutcome sums a counter over all processes.
func (m *txnMetrics) byOutcome(counter string) map[string]int {
	sums := map[string]int{}
	for _, metrics := range m.last {
		for name, v := range metrics {
			if label, ok := strings.CutPrefix(name, counter+`{outcome="`); ok {
				sums[strings.TrimSuffix(label, `"}`)] += int(v)
			}
		}
	}
	return sums
}

// report logs what the nodes have counted. It misses what a node has counted just before its end.
func (m *txnMetrics) report() {
	m.t.Helper()
	attempts := m.byOutcome("shardd_txn_tries_total")
	m.t.Logf("attempts over several shards: %v; recoveries: %v", attempts, m.byOutcome("shardd_txn_recoveries_total"))
	if attempts["committed"] == 0 {
		m.t.Error("no transaction has reached over several shards")
	}
}
