package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/verdict"
)

func newHealth(o *env.Conn) *cobra.Command {
	var wait, all bool
	c := &cobra.Command{
		Use:   "health",
		Short: "Check every node and shard, and report what is wrong",
		Long: `Check every node and shard. On a terminal, the command prints a verdict and then only the failures and warnings. With
--all, or if the output is not a terminal, it prints all checks. The verdict is one of:

  healthy            all checks pass
  degraded but safe  a check fails or a shard could be spread more safely, but every shard has a quorum and two running replicas
  at risk            a shard refuses puts or has only one voter that keeps up, or there is a fault such as a full disk
  unavailable        at least one shard cannot serve reads and writes

The exit code is 0 if all checks pass, 4 if one fails, and 7 if no endpoint responds. Shards that have yet to be spread over the
zones lower the verdict but fail no check, so that a rolling restart can go on. A cluster of one or two nodes cannot survive the
loss of a node, but can still be healthy. A node that is permanently lost fails the check until you run "shardctl nodes remove".`,
		Example: "  shardctl health\n  shardctl health --wait --timeout 30s",
		RunE: func(c *cobra.Command, _ []string) error {
			var limit time.Duration // of the wait
			round := *o
			if wait && c.Flags().Changed("timeout") {
				limit, round.Timeout = o.Timeout, min(o.Timeout, env.PollTimeout)
			} else if wait {
				limit = 100 * 365 * 24 * time.Hour
			}
			whole := round
			whole.Timeout += limit
			return whole.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				s, err := waitHealthy(ctx, a, &round, limit)
				checks := s.Checks
				if len(checks) == 0 {
					return err
				}
				piped, sumsUp := !o.JSON() && !env.IsTerminal(c.OutOrStdout()), s.Large() && !all
				pipeGetsVerdict := len(s.Nodes) > verdict.FewNodes && !all // removed nodes count too
				if piped && !pipeGetsVerdict {
					return cmp.Or(PrintHealth(c, checks, false), err)
				}
				level, why := verdict.Judge(checks, func(silent []uint64) (*sharddv1.ClusterStatusResponse, error) {
					ctx, cancel := context.WithTimeout(c.Context(), round.Timeout) // a node that hangs may have used up the first timeout
					defer cancel()
					if s.Via != "" {
						return detailedStatus(ctx, a.At(s.Via), silent)
					}
					return detailedStatus(ctx, a, silent)
				})
				if piped {
					return cmp.Or(render.Write(c.OutOrStdout(), checkColumns.Wrapped(checks)+"\n"+verdictLine(level, why, checks)), err)
				}
				if e, ok := errors.AsType[*cli.Error](err); ok && !o.JSON() {
					e.Err = fmt.Errorf("%d of %d checks failed", verdict.Failed(checks), len(checks)) // the verdict says the rest
				}
				out := map[string]any{"ok": err == nil, "verdict": level.String(), "checks": checks}
				if sumsUp {
					checks = mergeAlike(checks)
				}
				return render.Print(c, o.JSON(), out, err, verdictText(level, why, checks, all))
			})
		},
	}
	c.Flags().BoolVar(&all, "all", false, "print the checks that pass, too")
	c.Flags().BoolVar(&wait, "wait", false, "repeat the checks until all pass, or until --timeout if you pass it")
	return c
}

// verdictText is for a terminal. It gives the verdict and then the failures and warnings, or all checks.
func verdictText(level verdict.Level, why string, checks []verdict.Check, all bool) string {
	shown := slices.DeleteFunc(slices.Clone(checks), func(k verdict.Check) bool { return k.OK && !k.Warns() && !all })
	return verdictLine(level, why, checks) + render.Either(len(shown) == 0, "", "\n"+checkColumnsWith("warn").Wrapped(shown))
}

func verdictLine(level verdict.Level, why string, checks []verdict.Check) string {
	for _, k := range checks {
		// A small cluster is healthy although it cannot survive the loss of a node or a zone.
		aboutLoss := k.Name == verdict.NodeToSpare || (k.Name == verdict.ZoneToSpare && k.Detail != verdict.NoZones)
		if aboutLoss && level == verdict.Healthy && !k.Warns() {
			why += "; " + k.Detail
		}
	}
	return fmt.Sprintf("%s: %s\n", level, why)
}

// detailedStatus returns the status of the cluster with its details. silent names the nodes that have not responded to the caller.
func detailedStatus(ctx context.Context, a *admin.Client, silent []uint64) (*sharddv1.ClusterStatusResponse, error) {
	req := &sharddv1.ClusterStatusRequest{Details: true, SilentNodes: silent}
	return admin.Read(ctx, a, "cluster status", sharddv1.AdminServiceClient.ClusterStatus, req)
}

// askedNode does without the addresses of all members, which every node would repeat.
type askedNode struct{ *admin.Client }

func (n askedNode) Findings(ctx context.Context) (*sharddv1.HealthResponse, error) {
	return admin.Read(ctx, n.Client, "health", sharddv1.AdminServiceClient.Health, &sharddv1.HealthRequest{Findings: true, WithoutPeers: true})
}

func waitHealthy(ctx context.Context, a *admin.Client, o *env.Conn, wait time.Duration) (*verdict.Survey, error) {
	deadline := time.Now().Add(wait)
	for {
		one, cancel := context.WithTimeout(ctx, o.Timeout)
		s, err := survey(one, a, o)
		cancel()
		if err == nil || time.Now().After(deadline) || ctx.Err() != nil || errors.Is(err, admin.ErrDenied) {
			return s, err
		}
		ctxutil.Sleep(ctx, healthPause(len(s.Checks), time.Until(deadline)))
	}
}

// healthPause is the time between two rounds of `health --wait`. In a round each node opens a connection to its neighbours, and
// each pair is a check. A millisecond per check therefore keeps the whole cluster at about 1,000 handshakes a second at most.
func healthPause(checks int, left time.Duration) time.Duration {
	return max(200*time.Millisecond, min(time.Duration(checks)*time.Millisecond, left))
}

// Health runs the checks of every node and of the cluster. If a check fails, it also returns an error with the exit code.
func Health(ctx context.Context, a *admin.Client, o *env.Conn) ([]verdict.Check, error) {
	s, err := survey(ctx, a, o)
	return s.Checks, err
}

// Asker returns the way to ask each node at its own address.
func Asker(a *admin.Client) verdict.Asker {
	return verdict.Asker{
		At:         func(n *sharddv1.NodeInfo) (verdict.Node, error) { return askedNode{a.At(n.GetAddress())}, nil },
		NoResponse: func(address string, err error) string { return "at " + address + ": " + env.DialReason(err.Error()) },
	}
}

func survey(ctx context.Context, a *admin.Client, o *env.Conn) (*verdict.Survey, error) {
	self, err := o.Member(ctx, a)
	if err != nil {
		return &verdict.Survey{}, err
	}
	s := Asker(a).Survey(ctx, a, self, o.Timeout/2)
	advice := strings.Join(s.Advice(), "\n") // the table wraps its lines, and these commands are to be copied
	switch {
	case errors.Is(s.Err, admin.ErrDenied):
		return &verdict.Survey{}, s.Err
	case s.Status == nil:
		return s, cli.Fail(cli.ExitUnhealthy, advice, "the cluster does not answer: a majority of its nodes must be running")
	}
	s.Checks = append(strangers(o, s.Status), s.Checks...)
	if bad := verdict.Failed(s.Checks); bad > 0 {
		return s, cli.Fail(cli.ExitUnhealthy, advice, "unhealthy: %d of %d checks failed", bad, len(s.Checks))
	}
	return s, nil
}

// PrintHealth prints checks as a list or as JSON.
func PrintHealth(c *cobra.Command, checks []verdict.Check, asJSON bool) error {
	return render.Print(c, asJSON, map[string]any{"ok": verdict.Failed(checks) == 0, "checks": checks}, nil, checkColumns.Wrapped(checks))
}

// strangers returns a failed check for each endpoint that belongs to a different cluster than the one that responded. With such
// endpoints, a command would reach either cluster at random.
func strangers(o *env.Conn, of *sharddv1.ClusterStatusResponse) (out []verdict.Check) {
	known := map[string]bool{}
	for _, n := range of.GetNodes() {
		known[n.GetAddress()] = true
	}
	if !slices.ContainsFunc(o.Endpoints, func(e string) bool { return !known[e] }) {
		return nil
	}
	for _, st := range o.ReachableNodes() {
		if id := st.GetClusterId(); id != of.GetClusterId() && id != "" {
			out = append(out, verdict.Check{Where: st.GetAddress(), Name: "endpoint", Detail: fmt.Sprintf(
				"belongs to cluster %s, but this report is for cluster %s: use endpoints of one cluster only", id, of.GetClusterId()),
				Answers: &verdict.Answerer{Address: st.GetAddress(), Cluster: id, Node: st.GetNodeId()}})
		}
	}
	return out
}

// checkColumns may be read by scripts, which know only the states ok and BAD.
var checkColumns = checkColumnsWith("ok")

// checkColumnsWith returns the table of checks, in which a check that passes with a warning has the given state.
func checkColumnsWith(warns string) render.Columns[verdict.Check] {
	return render.Columns[verdict.Check]{
		{Header: "WHERE", Value: func(k verdict.Check) string { return render.NodeTitle(k.Where, k.NodeName) }},
		{Header: "CHECK", Value: func(k verdict.Check) string { return k.Name }},
		{Header: "STATE", Value: func(k verdict.Check) string { return render.Either(k.OK, render.Either(k.Warns(), warns, "ok"), "BAD") }},
		{Header: "DETAIL", Value: func(k verdict.Check) string { return strings.ReplaceAll(k.Detail, "\n", " ") }},
	}
}
