package diagnose

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/verdict"
)

// completeWhy completes an id of any kind, or a kind and then its id.
func completeWhy(o *env.Conn) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, start string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 0 {
			kinds := slices.DeleteFunc([]string{"shard", "node", "operator", "key", "keyspace", "writes"},
				func(k string) bool { return !strings.HasPrefix(k, start) })
			ids, directive := env.CompleteLive(o, env.ListNodes, env.ListJobs, env.ListShards)(c, args, start)
			return append(kinds, ids...), directive
		}
		list := map[string]env.Lister{
			"shard": env.ListShards, "node": env.ListNodes, "operator": env.ListJobs, "job": env.ListJobs, "keyspace": env.ListKeyspaces,
		}[args[0]]
		if list == nil || len(args) > 1 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return env.CompleteLive(o, list)(c, args, start)
	}
}

// decisionJSON is one entry of the driver's journal.
type decisionJSON struct {
	Time       string                 `json:"time,omitempty"` // RFC 3339, the clock of the node that led the meta shard
	By         string                 `json:"by"`             // the checker or scheduler
	Subject    string                 `json:"subject,omitempty"`
	Outcome    string                 `json:"outcome"`
	Operator   string                 `json:"operator,omitempty"`
	Candidates []render.CandidateJSON `json:"candidates,omitempty"`
}

func toDecisionJSON(d *sharddv1.Decision) decisionJSON {
	return decisionJSON{Time: render.RFC3339(d.GetUnixMs()), By: d.GetBy(), Subject: d.GetSubject(), Outcome: d.GetOutcome(),
		Operator: render.Optional(d.GetOperatorId(), render.OperatorName), Candidates: render.ToCandidatesJSON(d.GetCandidates())}
}

func newWhy(o *env.Conn) *cobra.Command {
	var limit uint32
	var full bool
	c := &cobra.Command{
		Use:   "why shard|node|operator|key|keyspace ID | why writes",
		Short: "Explain the state of a shard, a node or a job, and what will happen next",
		Long: `Explain the state of a shard, a node, or an operator (a job of the placement driver). The output gives the current
state, and then what the driver would do now, with each node that it considers and its reason for rejecting the
others. It ends with the driver's earlier decisions, newest first. The first letter of an id gives its kind, so "why
s12" is enough. Jobs and operators have ids like j9, and leadership transfers have ids like t7.

For a shard, the output also lists the oldest locks, as "shardctl locks" does. "why key KEY" explains the shard that
holds a key, and the locks on that key. Write the key as shardctl prints it.

"why keyspace NAME" says whether a keyspace serves requests, why not, and which of its shards have a leader. The output
for a shard or a key names the keyspaces that it belongs to.

"why writes" explains slow writes. It shows which nodes throttle writes because their flushes or compactions are
behind, which reject writes under overload, and where background work yields. It also shows how full each write-ahead
log is, and any other disk problem.

The driver remembers only its latest decisions. With --full, the output includes the candidates of those decisions.`,
		Example: `  shardctl why s12
  shardctl why key account/ada
  shardctl why node 3
  shardctl why writes
  shardctl why operator j9 --full`,
		Args:              cobra.RangeArgs(1, 2),
		ValidArgsFunction: completeWhy(o),
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 1 && args[0] == "writes" {
				return whyWrites(c, o, o.JSON())
			}
			if len(args) == 2 && args[0] == "keyspace" {
				return whyKeyspace(c, o, args[1])
			}
			s, err := whySubject(c, o, args)
			if err != nil {
				return err
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := s.ask(a, ctx, s.id, limit)
				if err != nil {
					return err
				}
				var locks *sharddv1.ListLocksResponse
				if s.locks != nil {
					locks, err = a.ListLocks(ctx, s.locks)
				}
				out := map[string]any{"subject": s.name, "summary": r.GetSummary(),
					"now": render.ListOf(r.GetNow(), toDecisionJSON), "past": render.ListOf(r.GetPast(), toDecisionJSON)}
				if locks != nil {
					maps.Copy(out, toLocksJSON(locks))
				}
				var keyspaces []string
				if s.locks != nil { // it is a shard or a key
					if keyspaces = keyspacesOf(ctx, a, s.id, s.locks.Key); len(keyspaces) > 0 {
						out["keyspaces"] = keyspaces
					}
				}
				text := whyText(s.name, r, time.Now(), full)
				if locks != nil {
					if len(keyspaces) > 0 {
						text += render.Section("keyspaces", cli.Wrap(strings.Join(keyspaces, " "), cli.Width-2))
					}
					text += "\nlocks\n" + locksText(locks, "  ")
				}
				return render.Print(c, o.JSON(), out, err, text)
			})
		},
	}
	c.Flags().Uint32Var(&limit, "limit", 0, "maximum number of past decisions to show; 0 means 20")
	c.Flags().BoolVar(&full, "full", false, "show the candidates of past decisions too")
	return c
}

// subject is what why is asked about.
type subject struct {
	name  string
	id    uint64
	ask   func(a *admin.Client, ctx context.Context, id uint64, limit uint32) (*sharddv1.WhyResponse, error)
	locks *sharddv1.ListLocksRequest // nil: it cannot have any
}

// whyLocks bounds the locks that why shows.
const whyLocks = 20

func shardSubject(id uint64, key []byte) subject {
	return subject{render.ShardName(id), id, (*admin.Client).WhyShard, &sharddv1.ListLocksRequest{ShardId: id, Key: key, Limit: whyLocks}}
}

// keySubject finds the shard of a key.
func keySubject(c *cobra.Command, o *env.Conn, arg string) (s subject, err error) {
	key, err := lockKey(arg)
	if err != nil {
		return s, err
	}
	err = o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		r, err := a.Locate(ctx, key, 1)
		if err != nil {
			return err
		}
		if len(r.GetRoutes()) == 0 {
			return cli.Fail(cli.ExitNotFound, env.SeeHealth, "no shard is known for %s", cli.Quote(key))
		}
		d, _, err := base.DecodeDescriptor(r.GetRoutes()[0].GetDescriptor_())
		if err == nil {
			s = shardSubject(uint64(d.Shard), key)
		}
		return err
	})
	return s, err
}

// whySubject reads what is asked about: "shard 12", "node n3", "operator j9", "key a", or an id or a node's name alone.
func whySubject(c *cobra.Command, o *env.Conn, args []string) (_ subject, err error) {
	id := args[len(args)-1]
	kind := ""
	if len(args) == 2 {
		kind = args[0]
	} else if base.CheckNodeName(id) == nil && !slices.Contains([]string{"shard", "node", "operator", "job"}, id) {
		kind = "node"
	} else if id != "" {
		kind = map[string]string{"s": "shard", "n": "node", "j": "operator", "t": "operator"}[strings.ToLower(id[:1])]
	}
	var n uint64
	switch kind {
	case "shard":
		n, err = input.ID("shard", "s", id)
		return shardSubject(n, nil), err
	case "key":
		return keySubject(c, o, id)
	case "node":
		n, err = env.NodeID(c, o, id)
		return subject{name: render.NodeName(n), id: n, ask: (*admin.Client).WhyNode}, err
	case "operator", "job":
		if strings.HasPrefix(strings.ToLower(id), "t") {
			n, err = input.ID("transfer", "t", id)
			n += admin.FirstTransfer
		} else {
			n, err = input.ID("operator", "j", id)
		}
		return subject{name: render.OperatorName(n), id: n, ask: (*admin.Client).WhyOperator}, err
	}
	return subject{}, cli.Usagef("cannot explain %q: want a shard (s12), a node (n3), an operator (j9), or \"key KEY\"",
		strings.Join(args, " "))
}

func whyText(name string, r *sharddv1.WhyResponse, now time.Time, full bool) string {
	summary := cmp.Or(r.GetSummary(), "nothing is known")
	if !strings.HasPrefix(summary, name) {
		summary = name + ": " + summary
	}
	text := render.Printable(summary) + "\n"
	var decisions []*sharddv1.Decision
	for _, d := range r.GetNow() {
		if !found(d) {
			decisions = append(decisions, d)
		} else {
			text += findingColumns.Indented(d.GetCandidates(), "  ")
		}
	}
	text += "\nwhat the driver would do now\n"
	if len(decisions) == 0 {
		text += "  nothing\n"
	}
	for _, d := range decisions {
		text += "  " + decisionLine(d) + "\n"
		text += render.CandidateTable(d.GetCandidates(), "    ")
	}
	text += "\nwhat it decided before\n"
	if len(r.GetPast()) == 0 {
		return text + "  no recent decisions\n"
	}
	width := 0
	for _, d := range r.GetPast() {
		width = max(width, len(render.Age(d.GetUnixMs(), now)))
	}
	for _, d := range r.GetPast() {
		text += fmt.Sprintf("  %-*s  %s\n", width, render.Age(d.GetUnixMs(), now), decisionLine(d))
		if full {
			text += render.CandidateTable(d.GetCandidates(), strings.Repeat(" ", width+6))
		}
	}
	return text
}

// found reports whether an entry holds findings of the checks and no decision: its lines have no verdict.
func found(d *sharddv1.Decision) bool {
	return len(d.GetCandidates()) > 0 && !slices.ContainsFunc(d.GetCandidates(), func(k *sharddv1.Candidate) bool { return k.GetVerdict() != "" })
}

func decisionLine(d *sharddv1.Decision) string {
	line := d.GetBy() + ": " + d.GetOutcome()
	if d.GetOperatorId() != 0 {
		line += " (" + render.OperatorName(d.GetOperatorId()) + ")"
	}
	return render.Printable(line)
}

var findingColumns = render.Columns[*sharddv1.Candidate]{
	{Header: "", Value: func(k *sharddv1.Candidate) string { return render.Printable(k.GetWhat()) }},
	{Header: "", Value: func(k *sharddv1.Candidate) string { return render.Printable(k.GetDetail()) }},
}

// slowsWrites are the checks of health that make writes slow when they fail.
var slowsWrites = []string{"answers", "engine", "space", "speed", "store", "files", "merges", "quorums", "leaders"}

// whyWrites shows what each node says of admission and of its log, and the failed checks that bear on writes. Unlike health it succeeds
// whatever it finds.
func whyWrites(c *cobra.Command, o *env.Conn, asJSON bool) error {
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		checks, err := cluster.Health(ctx, a, o)
		if len(checks) == 0 {
			return err
		}
		return cluster.PrintHealth(c, checksOfWrites(checks), asJSON)
	})
}

func checksOfWrites(checks []verdict.Check) []verdict.Check {
	var out []verdict.Check
	for _, k := range checks {
		ofNode := func(o verdict.Check) bool { return o.Where == k.Where && o.Name == "admission" }
		switch {
		case k.Name == "admission", k.Name == "log", !k.OK && slices.Contains(slowsWrites, k.Name):
			out = append(out, k)
		case k.Name == "answers" && !slices.ContainsFunc(checks, ofNode):
			out = append(out, verdict.Check{Where: k.Where, NodeName: k.NodeName, Name: "admission", OK: true,
				Detail: "no information: the node is starting"})
		}
	}
	return out
}
