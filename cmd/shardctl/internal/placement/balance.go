package placement

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
)

func newBalance(o *env.Conn) *cobra.Command {
	c := &cobra.Command{
		Use:   "balance",
		Short: "Inspect and control the placement driver",
		Long: `Inspect and control the placement driver. The driver splits and merges shards, moves replicas and leaders to spread the
load, and replaces lost replicas. It runs on the node that leads the meta shard (s1). Reads and writes never wait for
the driver.`,
	}
	c.AddCommand(newBalanceStatus(o), newBalanceWait(o), newBalancePause(o), newBalanceResume(o), newBalanceLimits(o), newBalanceSimulate(o))
	return c
}

// operatorJSON is an operator: one change that the driver carries out.
type operatorJSON struct {
	ID     string `json:"id"`
	Kind   string `json:"kind"`
	Shard  string `json:"shard,omitempty"`
	Reason string `json:"reason,omitempty"`
	Step   string `json:"step,omitempty"`
	AgeMS  uint64 `json:"age_ms"`
	Bytes  uint64 `json:"bytes,omitempty"`
	State  string `json:"state"`
	Error  string `json:"error,omitempty"`
}

func toOperatorJSON(p *sharddv1.Operator) operatorJSON {
	return operatorJSON{ID: render.OperatorName(p.GetOperatorId()), Kind: p.GetKind(),
		Shard: render.Optional(p.GetShardId(), render.ShardName), Reason: p.GetReason(), Step: p.GetStep(),
		AgeMS: p.GetAgeMs(), Bytes: p.GetBytes(), State: p.GetState(), Error: p.GetError()}
}

// balanceJSON is the driver's state in JSON output.
type balanceJSON struct {
	State       string            `json:"state"` // running, paused or waiting
	Detail      string            `json:"detail,omitempty"`
	Term        uint64            `json:"term"`
	Rounds      uint64            `json:"rounds"`
	RoundMicros uint64            `json:"last_round_micros"`
	QuietRounds uint64            `json:"quiet_rounds"` // rounds in a row in which nothing was proposed
	QuietMS     uint64            `json:"quiet_ms"`
	Paused      []string          `json:"paused"`
	Problems    map[string]uint64 `json:"problems"`
	Replicas    uint32            `json:"replica_spread"` // difference between the highest and the lowest count of a live node
	Leaders     uint32            `json:"leader_spread"`
	Copysets    uint32            `json:"copysets,omitempty"`
	Scattered   uint64            `json:"scattered_shards,omitempty"` // not on one copyset
	Running     []operatorJSON    `json:"running"`
	Recent      []operatorJSON    `json:"recent"`
	Limits      limitsOfBalance   `json:"limits"`
}

func toBalanceJSON(b *sharddv1.BalanceStatusResponse) balanceJSON {
	return balanceJSON{State: b.GetState(), Detail: b.GetDetail(), Term: b.GetTerm(), Rounds: b.GetRounds(),
		RoundMicros: b.GetLastRoundMicros(), QuietRounds: b.GetQuietRounds(), QuietMS: b.GetQuietMs(),
		Paused: append([]string{}, b.GetPaused()...), Problems: render.ProblemCounts(b), Replicas: b.GetReplicaSpread(),
		Leaders: b.GetLeaderSpread(), Copysets: b.GetCopysets(), Scattered: b.GetScatteredShards(),
		Running: render.ListOf(b.GetRunning(), toOperatorJSON),
		Recent:  render.ListOf(b.GetRecent(), toOperatorJSON), Limits: toLimitsJSON(b.GetLimits())}
}

func newBalanceStatus(o *env.Conn) *cobra.Command {
	var ended int
	c := &cobra.Command{
		Use:   "status",
		Short: "Show what the placement driver is doing, and which problems it sees",
		Long: `Show what the placement driver is doing, what it is waiting for, and which problems it sees.

An operator is one change that the driver carries out. An operator named like j9 is a job, which "shardctl jobs show j9"
shows. An operator named like t7 is a leader transfer. "shardctl why" explains both kinds.`,
		Example: `  shardctl balance status --ended 30`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			b, err := a.BalanceStatus(ctx)
			if err != nil {
				return err
			}
			return render.Print(c, o.JSON(), toBalanceJSON(b), nil, balanceText(b, ended))
		}),
	}
	c.Flags().IntVar(&ended, "ended", 10, "maximum number of finished operators to print; 0 prints all that the driver has kept")
	return c
}

func balanceText(b *sharddv1.BalanceStatusResponse, ended int) string {
	round := ""
	if b.GetRounds() > 0 {
		round = fmt.Sprintf("%d in term %d, the last took %s", b.GetRounds(), b.GetTerm(), render.Micros(b.GetLastRoundMicros()))
	}
	quiet := "no: the driver has proposed or is running an operator"
	if b.GetQuietRounds() > 0 || b.GetQuietMs() > 0 {
		quiet = fmt.Sprintf("for %s, %d rounds", render.Duration(render.Millis(b.GetQuietMs())), b.GetQuietRounds())
	}
	work, problems := render.DriverNeeds(b)
	text := cli.Fields("driver", render.DriverState(b), "paused", strings.Join(b.GetPaused(), " "), "rounds", round,
		"quiet", quiet, "to do", work, "problems", cmp.Or(problems, "none"),
		"copysets", copysetsText(b),
		"spread", fmt.Sprintf("Replica counts differ by %d between nodes, and leader counts by %d.", b.GetReplicaSpread(),
			b.GetLeaderSpread()))
	recent, more := b.GetRecent(), ""
	if ended > 0 && len(recent) > ended {
		recent, more = recent[:ended], fmt.Sprintf("and %d more\n", len(recent)-ended)
	}
	return text + operatorTable("running", b.GetRunning()) + operatorTable("recently ended", recent) + more
}

// copysetsText is empty for a cluster that is too small for copysets.
func copysetsText(b *sharddv1.BalanceStatusResponse) string {
	if b.GetCopysets() == 0 {
		return ""
	}
	return fmt.Sprintf("The nodes form %d complete copysets. Shards that are not on one copyset: %d.", b.GetCopysets(),
		b.GetScatteredShards())
}

// operatorTable is a titled table of operators, nothing if there are none.
func operatorTable(title string, ops []*sharddv1.Operator) string {
	return render.Either(len(ops) == 0, "", "\n"+title+operatorColumns.Section(ops))
}

// operatorTitle returns what an operator does, and why. A node may put a fuller description at the start of the reason.
func operatorTitle(p *sharddv1.Operator) (what, reason string) {
	what, reason = p.GetKind(), render.Printable(p.GetReason())
	if p.GetShardId() != 0 {
		what += " " + render.ShardName(p.GetShardId())
	}
	if full, rest, ok := strings.Cut(reason, "; "); ok && strings.HasPrefix(full, what) {
		return full, rest
	}
	return what, reason
}

const partsHelp = `The parts are:
  all       everything
  split     splitting shards by size and by load
  merge     merging small, idle neighbours
  replicas  moving replicas to balance the nodes, to restore the spread over zones, and to gather shards on copysets
  leaders   transferring leaders to balance the nodes
  hot       moving the replicas and leaders of busy shards
  repair    replacing lost replicas, and moving replicas to satisfy the placement rules`

func newBalancePause(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "pause [PART ...]",
		Short: "Pause the placement driver, or parts of it",
		Long: `Pause the placement driver, or parts of it. A paused part starts no new work. Running jobs finish, unless you stop them
with "shardctl jobs cancel". The pause persists across restarts.

` + partsHelp,
		Example: `  shardctl balance pause
  shardctl balance pause merge replicas`,
		Args:      cobra.ArbitraryArgs,
		ValidArgs: admin.Parts(),
		RunE:      changeParts(o, true),
	}
}

func newBalanceResume(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "resume [PART ...]",
		Short: "Resume the placement driver, or parts of it",
		Long: `Resume parts of the placement driver. Without PART, resume all parts.

` + partsHelp,
		Example: `  shardctl balance resume
  shardctl balance resume merge`,
		Args:      cobra.ArbitraryArgs,
		ValidArgs: admin.Parts(),
		RunE:      changeParts(o, false),
	}
}

// changeParts returns the RunE function that pauses or resumes the parts of the driver in its arguments, or else all parts.
func changeParts(o *env.Conn, pause bool) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		parts := []string{admin.PartAll}
		if len(args) > 0 {
			parts = strings.Split(strings.Join(args, ","), ",")
		}
		for _, p := range parts {
			if !slices.Contains(admin.Parts(), p) {
				return cli.Usagef("%q is not a part of the driver: want %s", p, strings.Join(admin.Parts(), ", "))
			}
		}
		if pause {
			return setBalance(o, c, &sharddv1.SetBalanceRequest{Pause: parts}, pausedText)
		}
		return setBalance(o, c, &sharddv1.SetBalanceRequest{Resume: parts}, pausedText)
	}
}

// setBalance makes the call and shows the settings that the driver then has.
func setBalance(o *env.Conn, c *cobra.Command, req *sharddv1.SetBalanceRequest, text func(*sharddv1.SetBalanceResponse) string) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		r, err := a.SetBalance(ctx, req)
		if err != nil {
			return err
		}
		out := map[string]any{"paused": append([]string{}, r.GetPaused()...), "limits": toLimitsJSON(r.GetLimits())}
		return render.Print(c, o.JSON(), out, nil, text(r))
	})
}

func pausedText(r *sharddv1.SetBalanceResponse) string {
	return "driver: " + render.Either(len(r.GetPaused()) == 0, "nothing is paused", "paused: "+strings.Join(r.GetPaused(), " ")) + "\n"
}

type operator = *sharddv1.Operator

var operatorColumns = render.Columns[operator]{
	{Header: "OPERATOR", Value: func(p operator) string { return render.OperatorName(p.GetOperatorId()) }},
	{Header: "WHAT", Value: func(p operator) string { what, _ := operatorTitle(p); return what }},
	{Header: "AGE", Value: func(p operator) string { return render.Duration(render.Millis(p.GetAgeMs())) }},
	{Header: "BYTES", Value: func(p operator) string { return bytesIfAny(p.GetBytes()) }},
	{Header: "REASON", Value: func(p operator) string { _, reason := operatorTitle(p); return reason }},
	{Header: "STATE", Value: operatorState},
}

func bytesIfAny(n uint64) string { return render.Either(n > 0, cli.Bytes(n), "-") }

func operatorState(p operator) string {
	state := cmp.Or(p.GetState(), "-")
	if p.GetStep() != "" && state == "running" {
		state = p.GetStep()
	}
	if p.GetError() != "" {
		state += ": " + p.GetError()
	}
	return render.Printable(state)
}
