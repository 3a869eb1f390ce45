package security

import (
	"context"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
)

// limitJSON is what a caller takes of something.
type limitJSON struct {
	Used    uint64 `json:"used"`
	Most    uint64 `json:"most,omitempty"` // 0: there is no limit
	Refused uint64 `json:"refused"`
}

type callerJSON struct {
	Node      string `json:"node"`
	Principal string `json:"principal,omitempty"`
	Host      string `json:"host,omitempty"`

	Connections       limitJSON `json:"connections"`
	Streams           limitJSON `json:"streams"`
	Bytes             limitJSON `json:"bytes"`
	RequestsPerSecond limitJSON `json:"requestsPerSecond"`
}

func newAccessUsage(o *env.Conn) *cobra.Command {
	var node string
	var over time.Duration
	c := &cobra.Command{
		Use:   "usage",
		Short: "Show each principal's resource usage and limits",
		Long: `Show each principal's resource usage and limits on each node: connections, streams and unary calls, bytes of requests
in flight, and requests per second. Requests are counted over the next second (--for). Anonymous callers are counted
by their host. REFUSED is the number of requests that a limit has rejected. To change the limits, edit the field
"limits" of the access document. No restart is needed.`,
		Example: `  shardctl access usage
  shardctl access usage --node n2 -o json`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if over <= 0 || over >= time.Hour {
				return cli.Usagef("--for %s: want more than 0, and less than an hour", over)
			}
			before, err := usages(o, c, node)
			if len(before) == 0 && err != nil {
				return err
			}
			if !ctxutil.Sleep(c.Context(), over) {
				return c.Context().Err()
			}
			after, err := usages(o, c, node)
			if len(after) == 0 && err != nil {
				return err
			}
			out := []callerJSON{}
			for _, now := range after {
				i := slices.IndexFunc(before, func(r *sharddv1.AccessUsageResponse) bool {
					return r.GetNodeId() == now.GetNodeId() && r.GetIncarnation() == now.GetIncarnation()
				})
				if i >= 0 { // else it was started in between, and is asked the next time
					out = append(out, usageOf(now, before[i])...)
				}
			}
			return render.Print(c, o.JSON(), out, err, func(w io.Writer) error { return usageTable(w, out) })
		},
	}
	c.Flags().StringVar(&node, "node", "", "only this node, such as n3 (default: all)")
	c.Flags().DurationVar(&over, "for", time.Second, "how long to count requests")
	return c
}

// usages asks the nodes. If only some of them answer, it returns their answers and the error of the others.
func usages(o *env.Conn, c *cobra.Command, node string) (out []*sharddv1.AccessUsageResponse, err error) {
	err = o.EachNode(c, node, func(ctx context.Context, _ *sharddv1.NodeInfo, a *admin.Client) error {
		r, err := a.AccessUsage(ctx)
		if err == nil {
			out = append(out, r)
		}
		return err
	})
	return out, err
}

// usageOf returns what the callers of a node take now, with the rate of requests since was.
func usageOf(now, was *sharddv1.AccessUsageResponse) (out []callerJSON) {
	for _, u := range now.GetCallers() {
		c := callerJSON{Node: render.NodeName(now.GetNodeId()), Principal: u.GetPrincipal(), Host: u.GetHost()}
		for _, l := range u.GetLimits() {
			v := limitJSON{l.GetUsed(), l.GetMost(), l.GetRefused()}
			switch l.GetLimit() {
			case "connections":
				c.Connections = v
			case "streams":
				c.Streams = v
			case "bytes":
				c.Bytes = v
			case "requests":
				old := requestsOf(was, u)
				if old > v.Used { // it was away so long that it was forgotten
					old = 0
				}
				v.Used = (v.Used - old) * 1e6 / max(now.GetTimeUs()-was.GetTimeUs(), 1)
				c.RequestsPerSecond = v
			}
		}
		out = append(out, c)
	}
	return out
}

// requestsOf returns how many requests of a caller an answer has counted.
func requestsOf(r *sharddv1.AccessUsageResponse, of *sharddv1.CallerUsage) uint64 {
	for _, u := range r.GetCallers() {
		if u.GetPrincipal() == of.GetPrincipal() && u.GetHost() == of.GetHost() {
			for _, l := range u.GetLimits() {
				if l.GetLimit() == "requests" {
					return l.GetUsed()
				}
			}
		}
	}
	return 0
}

func usageTable(w io.Writer, callers []callerJSON) error {
	if len(callers) == 0 {
		return render.Writef(w, "Nobody is connected.\n")
	}
	return callerColumns.Print(w, callers)
}

var callerColumns = render.Columns[callerJSON]{
	{Header: "NODE", Value: func(c callerJSON) string { return c.Node }},
	{Header: "WHO", Value: func(c callerJSON) string {
		return render.Either(c.Principal == "", "host "+c.Host, cli.Quote([]byte(c.Principal)))
	}},
	{Header: "CONNECTIONS", Value: func(c callerJSON) string { return c.Connections.text(decimal) }},
	{Header: "STREAMS", Value: func(c callerJSON) string { return c.Streams.text(decimal) }},
	{Header: "BYTES", Value: func(c callerJSON) string { return c.Bytes.text(cli.Bytes) }},
	{Header: "REQUESTS/S", Value: func(c callerJSON) string { return c.RequestsPerSecond.text(decimal) }},
	{Header: "REFUSED", Value: func(c callerJSON) string {
		return decimal(c.Connections.Refused + c.Streams.Refused + c.Bytes.Refused + c.RequestsPerSecond.Refused)
	}},
}

func decimal(n uint64) string { return strconv.FormatUint(n, 10) }

// text returns "3 of 10", or "3" if there is no limit.
func (l limitJSON) text(format func(uint64) string) string {
	return format(l.Used) + render.Either(l.Most == 0, "", " of "+format(l.Most))
}
