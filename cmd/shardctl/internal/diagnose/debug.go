package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

func newDebug(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "debug",
		Short: "Inspect the internals of running nodes",
	}
	c.AddCommand(newDebugLatency(o), newDebugZip(o))
	return c
}

// stageJSON is one stage of one operation at one node; times are microseconds.
type stageJSON struct {
	Node      string  `json:"node"`
	Operation string  `json:"operation"`
	Stage     string  `json:"stage"`
	Samples   uint64  `json:"samples"`
	Mean      float64 `json:"mean_us"`
	P50       float64 `json:"p50_us"`
	P90       float64 `json:"p90_us"`
	P99       float64 `json:"p99_us"`
	// Yields are those of the whole node. Only the stage "total" has them.
	Yields []yieldJSON `json:"yields,omitempty"`
}

// yieldJSON is the time that one kind of background work has given up at one node.
type yieldJSON struct {
	node    string
	Work    string  `json:"work"`
	Cause   string  `json:"cause"`
	Seconds float64 `json:"seconds"`
}

func newDebugLatency(o *env.Conn) *cobra.Command {
	var node string
	var over time.Duration
	c := &cobra.Command{
		Use:   "latency",
		Short: "Show the latency of each stage of writes and reads",
		Long: `Show the latency of each stage of writes and reads, measured on the shards' leaders. The command samples the next few
seconds (--for). With --for 0, it shows all samples since each node started. A node samples a few hundred requests per
second.

  queue      waiting for a worker
  propose    appending the write to the Raft log, and handing it to the disk and the followers
  commit     waiting for a quorum; sync and replicate run in parallel within this stage
  sync       syncing the leader's own disk
  replicate  waiting for the first follower's acknowledgement
  apply      applying the write; for a read, waiting until all earlier writes are applied
  read       looking the key up
  answer     preparing the response
  total      from the request's arrival at the node until the response leaves

A read has the stages queue and replicate only if the leader has no lease and must confirm its leadership. Means are
exact. Quantiles are interpolated within buckets that double in size.

A second table shows how much time background work has given up, and what foreground requests were waiting for: the
cpu, the disk, the node's commits, those of other leaders, or compactions.`,
		Example: `  shardctl debug latency
  shardctl debug latency --for 30s --node n2 -o json`,
		RunE: func(c *cobra.Command, _ []string) error {
			if over < 0 || over >= time.Hour {
				return cli.Usagef("--for %s: want 0 to an hour", over)
			}
			before, err := env.AskNodes(o, c, node, (*admin.Client).Latency)
			if len(before) == 0 && err != nil {
				return err
			}
			after := before
			if over > 0 {
				if !ctxutil.Sleep(c.Context(), over) {
					return c.Context().Err()
				}
				if after, err = env.AskNodes(o, c, node, (*admin.Client).Latency); len(after) == 0 && err != nil {
					return err
				}
			}
			out := []stageJSON{}
			var yields []yieldJSON
			slices.SortFunc(after, func(a, b *sharddv1.LatencyResponse) int { return cmp.Compare(a.GetNodeId(), b.GetNodeId()) })
			for _, now := range after {
				var was *sharddv1.LatencyResponse
				i := slices.IndexFunc(before, func(r *sharddv1.LatencyResponse) bool { return r.GetNodeId() == now.GetNodeId() })
				if i >= 0 && over > 0 {
					was = before[i]
				}
				stages := stagesOf(now, was)
				slices.SortStableFunc(stages, func(a, b stageJSON) int { return cmp.Compare(b.Operation, a.Operation) }) // writes first
				out = append(out, stages...)
				yields = append(yields, yieldsOf(now, was)...)
			}
			if len(out)+len(yields) == 0 && err == nil {
				return render.Printf(c, o.JSON(), out, "No request was sampled in %s. Check that the cluster has any load.\n", over)
			}
			return render.Print(c, o.JSON(), out, err, stageColumns.Text(out)+yieldColumns.Section(yields))
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	c.Flags().DurationVar(&over, "for", 5*time.Second, "how long to sample; 0 shows all samples since each node started")
	return c
}

// stagesOf returns what a node has measured between two responses, was and now. A node that restarted in between has begun
// to count from zero, so all of now counts.
func stagesOf(now, was *sharddv1.LatencyResponse) (out []stageJSON) {
	type key struct{ op, stage string }
	old := map[key]*sharddv1.StageLatency{}
	if was != nil && was.GetIncarnation() == now.GetIncarnation() {
		for _, s := range was.GetStages() {
			old[key{s.GetOperation(), s.GetStage()}] = s
		}
	}
	for _, s := range now.GetStages() {
		o := old[key{s.GetOperation(), s.GetStage()}] // its getters take nil for zero
		n := s.GetCount() - o.GetCount()
		if n == 0 {
			continue
		}
		buckets := append([]uint64(nil), s.GetBuckets()...)
		for i, b := range o.GetBuckets() {
			if i < len(buckets) {
				buckets[i] -= b
			}
		}
		q := func(p float64) float64 { return quantile(now.GetBounds(), buckets, p) * 1e6 }
		out = append(out, stageJSON{Node: render.NodeName(now.GetNodeId()), Operation: s.GetOperation(), Stage: s.GetStage(), Samples: n,
			Mean: (s.GetSeconds() - o.GetSeconds()) / float64(n) * 1e6, P50: q(0.5), P90: q(0.9), P99: q(0.99)})
		if s.GetStage() == "total" {
			out[len(out)-1].Yields = yieldsOf(now, was)
		}
	}
	return out
}

// yieldsOf is stagesOf for background work.
func yieldsOf(now, was *sharddv1.LatencyResponse) (out []yieldJSON) {
	for _, y := range now.GetYields() {
		seconds := y.GetSeconds()
		for _, old := range was.GetYields() {
			if was.GetIncarnation() == now.GetIncarnation() && old.GetWork() == y.GetWork() && old.GetCause() == y.GetCause() {
				seconds -= old.GetSeconds()
			}
		}
		if seconds > 0 {
			out = append(out, yieldJSON{node: render.NodeName(now.GetNodeId()), Work: y.GetWork(), Cause: y.GetCause(), Seconds: seconds})
		}
	}
	return out
}

var yieldColumns = render.Columns[yieldJSON]{
	{Header: "NODE", Value: func(y yieldJSON) string { return y.node }},
	{Header: "BACKGROUND WORK", Value: func(y yieldJSON) string { return y.Work }},
	{Header: "YIELDED", Value: func(y yieldJSON) string { return render.Micros(uint64(y.Seconds * 1e6)) }},
	{Header: "CAUSE", Value: func(y yieldJSON) string { return y.Cause }},
}

// quantile interpolates within the bucket that holds the p-quantile. A value above the last bound counts as that bound.
func quantile(bounds []float64, buckets []uint64, p float64) float64 {
	total := uint64(0)
	for _, b := range buckets {
		total += b
	}
	rank, below := p*float64(total), 0.0
	for i, b := range buckets {
		if below+float64(b) < rank || b == 0 {
			below += float64(b)
			continue
		}
		if i >= len(bounds) {
			break
		}
		from := 0.0
		if i > 0 {
			from = bounds[i-1]
		}
		return from + (bounds[i]-from)*(rank-below)/float64(b)
	}
	if len(bounds) == 0 {
		return 0
	}
	return bounds[len(bounds)-1]
}

var stageColumns = render.Columns[stageJSON]{
	{Header: "NODE", Value: func(s stageJSON) string { return s.Node }},
	{Header: "OPERATION", Value: func(s stageJSON) string { return s.Operation }},
	{Header: "STAGE", Value: func(s stageJSON) string { return s.Stage }},
	{Header: "SAMPLES", Value: func(s stageJSON) string { return fmt.Sprint(s.Samples) }},
	{Header: "MEAN", Value: func(s stageJSON) string { return render.Micros(uint64(s.Mean)) }},
	{Header: "P50", Value: func(s stageJSON) string { return render.Micros(uint64(s.P50)) }},
	{Header: "P90", Value: func(s stageJSON) string { return render.Micros(uint64(s.P90)) }},
	{Header: "P99", Value: func(s stageJSON) string { return render.Micros(uint64(s.P99)) }},
}
