package placement

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

// limitsOfBalance are the driver's limits in JSON output.
type limitsOfBalance struct {
	Operators     uint32  `json:"operators"`
	NodeSnapshots uint32  `json:"node_snapshots"`
	NodeTransfers uint32  `json:"node_transfers"`
	DownAfterMS   uint64  `json:"down_after_ms"`
	SplitBytes    uint64  `json:"split_bytes"`
	MergeBytes    uint64  `json:"merge_bytes"`
	MergeAgeMS    uint64  `json:"merge_age_ms"`
	SplitRequests float64 `json:"split_requests_per_second"`

	SplitBytesReason string `json:"split_bytes_reason,omitempty"`
}

func toLimitsJSON(l *sharddv1.BalanceLimits) limitsOfBalance {
	return limitsOfBalance{Operators: l.GetOperators(), NodeSnapshots: l.GetNodeSnapshots(),
		NodeTransfers: l.GetNodeTransfers(), DownAfterMS: l.GetDownAfterMs(), SplitBytes: l.GetSplitBytes(),
		MergeBytes: l.GetMergeBytes(), MergeAgeMS: l.GetMergeAgeMs(), SplitRequests: l.GetSplitRequests(),
		SplitBytesReason: l.GetSplitBytesReason()}
}

// balanceLimit describes one limit: its name for --set, its meaning, and how to print and parse it.
type balanceLimit struct {
	name, means string
	show        func(l *sharddv1.BalanceLimits) string
	set         func(l *sharddv1.BalanceLimits, value string) error
}

func balanceLimits() []balanceLimit {
	return []balanceLimit{
		countLimit("operators", "maximum number of operators that run at once",
			func(l *sharddv1.BalanceLimits) *uint32 { return &l.Operators }),
		countLimit("node-snapshots", "maximum number of Raft snapshots that one node sends or receives at once for the driver",
			func(l *sharddv1.BalanceLimits) *uint32 { return &l.NodeSnapshots }),
		countLimit("node-transfers", "maximum number of leader transfers at once per node",
			func(l *sharddv1.BalanceLimits) *uint32 { return &l.NodeTransfers }),
		timeLimit("down-after", "the driver replaces the replicas of a node that has been down for this long",
			func(l *sharddv1.BalanceLimits) *uint64 { return &l.DownAfterMs }),
		sizeLimit("split-bytes", "the driver splits shards that are larger than this",
			func(l *sharddv1.BalanceLimits) *uint64 { return &l.SplitBytes }),
		{"split-requests", "the driver splits shards that have more requests per second than this",
			func(l *sharddv1.BalanceLimits) string { return render.Rate(l.GetSplitRequests()) + "/s" },
			func(l *sharddv1.BalanceLimits, value string) error {
				n, err := strconv.ParseFloat(strings.TrimSuffix(value, "/s"), 64)
				if err != nil || !(n > 0) || n > 1e12 {
					return cli.Usagef("split-requests=%s: want a number above 0, such as 2500", value)
				}
				l.SplitRequests = n
				return nil
			}},
		sizeLimit("merge-bytes", "the driver merges idle neighbours that are smaller than this",
			func(l *sharddv1.BalanceLimits) *uint64 { return &l.MergeBytes }),
		timeLimit("merge-age", "the driver does not merge shards that are younger than this",
			func(l *sharddv1.BalanceLimits) *uint64 { return &l.MergeAgeMs }),
	}
}

func countLimit(name, means string, field func(*sharddv1.BalanceLimits) *uint32) balanceLimit {
	return balanceLimit{name, means,
		func(l *sharddv1.BalanceLimits) string { return fmt.Sprint(*field(l)) },
		func(l *sharddv1.BalanceLimits, value string) error {
			n, err := strconv.ParseUint(value, 10, 32)
			if err != nil || n == 0 {
				return cli.Usagef("%s=%s: want a whole number above 0; to stop the driver, use `shardctl balance pause`", name, value)
			}
			*field(l) = uint32(n)
			return nil
		}}
}

func timeLimit(name, means string, field func(*sharddv1.BalanceLimits) *uint64) balanceLimit {
	return balanceLimit{name, means,
		func(l *sharddv1.BalanceLimits) string { return render.Duration(render.Millis(*field(l))) },
		func(l *sharddv1.BalanceLimits, value string) error {
			d, err := time.ParseDuration(value)
			if err != nil || d < time.Millisecond {
				return cli.Usagef("%s=%s: want a time, such as 90s or 5m", name, value)
			}
			*field(l) = uint64(d.Milliseconds())
			return nil
		}}
}

func sizeLimit(name, means string, field func(*sharddv1.BalanceLimits) *uint64) balanceLimit {
	return balanceLimit{name, means,
		func(l *sharddv1.BalanceLimits) string { return cli.Bytes(*field(l)) },
		func(l *sharddv1.BalanceLimits, value string) error {
			n, err := input.BytesFlag("set", value)
			if err != nil || n == 0 {
				return cli.Usagef("%s=%s: want a number of bytes above 0, such as 256MiB", name, value)
			}
			*field(l) = n
			return nil
		}}
}

func newBalanceLimits(o *env.Conn) *cobra.Command {
	var sets []string
	var help strings.Builder
	for _, l := range balanceLimits() {
		fmt.Fprintf(&help, "  %-15s %s\n", l.name, l.means)
	}
	c := &cobra.Command{
		Use:   "limits [--set NAME=VALUE ...]",
		Short: "Show or set the limits of the placement driver",
		Long: `Show or set the limits of the placement driver. The cluster stores the limits, and the driver applies them from its next
round. To limit the transfer rate of replica moves, use "shardctl snapshots limits".

Unless it is set here or by the node setting split-size, split-bytes grows with the largest store. The value "auto" removes
a split-bytes that was set here. The limits are:

` + strings.TrimRight(help.String(), "\n"),
		Example: `  shardctl balance limits
  shardctl balance limits --set split-bytes=512MiB --set down-after=10m`,
		RunE: func(c *cobra.Command, _ []string) error {
			others := slices.DeleteFunc(slices.Clone(sets), func(s string) bool { return strings.ReplaceAll(s, "_", "-") == "split-bytes=auto" })
			limits, err := readLimits(others)
			if err != nil {
				return err
			}
			return setBalance(o, c, &sharddv1.SetBalanceRequest{Limits: limits, ResetSplitBytes: len(others) < len(sets)}, limitTable)
		},
	}
	c.Flags().StringArrayVar(&sets, "set", nil, "set a limit, such as split-bytes=512MiB; may be repeated")
	return c
}

// readLimits parses the values of --set. A limit that is not named stays 0.
func readLimits(sets []string) (*sharddv1.BalanceLimits, error) {
	limits := &sharddv1.BalanceLimits{}
	for _, s := range sets {
		name, value, ok := strings.Cut(s, "=")
		if !ok {
			return nil, cli.Usagef("--set %s: want NAME=VALUE", s)
		}
		name = strings.ReplaceAll(name, "_", "-")
		all := balanceLimits()
		i := slices.IndexFunc(all, func(l balanceLimit) bool { return l.name == name })
		if i < 0 {
			names := render.ListOf(all, func(l balanceLimit) string { return l.name })
			return nil, cli.Usagef("--set %s: no limit has this name: want %s", s, strings.Join(names, ", "))
		}
		if err := all[i].set(limits, value); err != nil {
			return nil, err
		}
	}
	return limits, nil
}

func limitTable(r *sharddv1.SetBalanceResponse) string {
	table := render.Columns[balanceLimit]{
		{Header: "LIMIT", Value: func(l balanceLimit) string { return l.name }},
		{Header: "VALUE", Value: func(l balanceLimit) string { return l.show(r.GetLimits()) }},
		{Header: "", Value: func(l balanceLimit) string { return l.means }},
	}.Text(balanceLimits())
	return table + "\nsplit-bytes: " + render.Printable(r.GetLimits().GetSplitBytesReason()) + "\n"
}
