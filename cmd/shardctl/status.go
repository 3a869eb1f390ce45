package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/verdict"
)

func newStatus(o *conn) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Sum the cluster up: nodes, shards, running jobs",
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			return o.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
				if err := o.refuseWaiting(ctx, a); err != nil {
					return err
				}
				st, err := a.ClusterStatus(ctx)
				if err != nil {
					return err
				}
				alive, members := nodesUp(st.GetNodes())
				// Who is no admin sees the nodes only.
				ill, err := illShards(ctx, a, st.GetNodes())
				if err != nil && !errors.Is(err, admin.ErrDenied) {
					return err
				}
				jobs, err := a.ListJobs(ctx, true, 0)
				if err != nil && !errors.Is(err, admin.ErrDenied) {
					return err
				}
				driver, err := askDriver(ctx, a)
				if err != nil {
					return err
				}
				tls, tlsNext := tlsState(st.GetNodes())
				if asJSON {
					out := map[string]any{"cluster_id": st.GetClusterId(), "shards": st.GetShards(),
						"shards_without_leader": st.GetShardsWithoutLeader(), "shards_creating": st.GetShardsCreating(),
						"shards_under_replicated": st.GetShardsUnderReplicated(), "meta_leader": nodeName(st.GetMetaLeader()),
						"nodes": listOf(st.GetNodes(), toNodeJSON), "joint": ill.names(ill.joint, 0),
						"replica_down": ill.names(ill.down, 0), "jobs": listOf(jobs, toJobJSON),
						"cluster_version": max(st.GetClusterVersion(), 1)}
					if driver != nil {
						out["driver"] = driverJSON(driver)
					}
					if tls != "" {
						out["tls"], out["tls_next"] = tls, tlsNext
					}
					if v := st.GetAccessVersion(); v != 0 {
						out["access_version"] = v
					}
					return cli.JSON(c.OutOrStdout(), out)
				}
				if err := cli.Fields(c.OutOrStdout(),
					"cluster", st.GetClusterId(),
					"version", versionLine(st),
					"nodes", fmt.Sprintf("%d of %d up", alive, members),
					"shards", shardLine(st),
					"replica down", strings.Join(ill.names(ill.down, mostNames), " "),
					"joint", strings.Join(ill.names(ill.joint, mostNames), " "),
					"driver", driverLine(driver),
					"tls", tls, "tls, next", tlsNext, "access", accessLine(st)); err != nil {
					return err
				}
				fmt.Fprintln(c.OutOrStdout())
				left := slices.DeleteFunc(slices.Clone(st.GetNodes()), removed)
				if err := nodeTable(c, left); err != nil || len(jobs) == 0 {
					return err
				}
				fmt.Fprintln(c.OutOrStdout())
				return jobTable(c, jobs)
			})
		},
	}
}

// accessLine says whether certificates are told apart. It is empty for a cluster without TLS.
func accessLine(st *sharddv1.ClusterStatusResponse) string {
	if v := st.GetAccessVersion(); v != 0 {
		return fmt.Sprintf("document of version %d", v)
	}
	for _, n := range st.GetNodes() {
		if m := n.GetTls().GetMode(); m == modeAccept || m == modeRequire {
			return "no document: every certificate may do everything; `shardctl access show` prints a first one"
		}
	}
	return ""
}

// askDriver returns the state of the placement driver, nil if the nodes have none or it does not answer at the moment.
func askDriver(ctx context.Context, a *admin.Client) (*sharddv1.BalanceStatusResponse, error) {
	b, err := a.BalanceStatus(ctx)
	if errors.Is(err, admin.ErrUnsupported) || errors.Is(err, admin.ErrUnreachable) || errors.Is(err, admin.ErrDenied) {
		return nil, nil
	}
	return b, err
}

// driverJSON is the driver in the status; "shardctl balance status" says more.
func driverJSON(b *sharddv1.BalanceStatusResponse) map[string]any {
	full := toBalanceJSON(b)
	return map[string]any{"state": full.State, "detail": full.Detail, "paused": full.Paused, "problems": full.Problems,
		"running": len(full.Running)}
}

// driverLine is "running, 2 operators; 1 short of voters".
func driverLine(b *sharddv1.BalanceStatusResponse) string {
	if b == nil {
		return ""
	}
	line := driverState(b)
	if n := len(b.GetRunning()); n == 1 {
		line += ", 1 operator"
	} else if n > 1 {
		line += fmt.Sprintf(", %d operators", n)
	}
	if p := b.GetPaused(); len(p) > 0 {
		line += "; paused: " + strings.Join(p, " ")
	}
	if p := problemLine(b); p != "" {
		line += "; " + p
	}
	return line
}

// shardLine is "64 and the system's own", and what is wrong with some.
func shardLine(st *sharddv1.ClusterStatusResponse) string {
	s := fmt.Sprintf("%d and the system's own", max(st.GetShards(), 1)-1)
	for _, p := range []struct {
		n    uint32
		what string
	}{{st.GetShardsWithoutLeader(), "without leader"}, {st.GetShardsUnderReplicated(), "with a replica down"},
		{st.GetShardsCreating(), "being made"}} {
		if p.n > 0 {
			s += fmt.Sprintf("; %d %s", p.n, p.what)
		}
	}
	return s
}

// versionLine is the cluster's version, and whether all nodes speak a later one.
func versionLine(st *sharddv1.ClusterStatusResponse) string {
	at, next := max(st.GetClusterVersion(), 1), uint32(0)
	for _, n := range st.GetNodes() {
		if g := max(n.GetVersions().GetGreatest(), 1); !removed(n) && reported(n) && (next == 0 || g < next) {
			next = g
		}
	}
	if next > at {
		return fmt.Sprintf("%d; all nodes speak %d, see `shardctl upgrade status`", at, next)
	}
	return fmt.Sprint(at)
}

// refuseWaiting fails with advice if the node that answers belongs to no cluster yet.
func (o *conn) refuseWaiting(ctx context.Context, a *admin.Client) error {
	st, err := a.NodeStatus(ctx)
	if err != nil {
		return err
	}
	if st.GetClusterId() == "" {
		return noCluster(cli.ExitUnhealthy, st)
	}
	return nil
}

// ill are the shards that status names, in key order.
type ill struct {
	joint []uint64 // between two configurations
	down  []uint64 // a replica is on a node that is down
}

// mostNames is how many shards text names; JSON names all.
const mostNames = 10

// illShards looks at every shard of the cluster.
func illShards(ctx context.Context, a *admin.Client, nodes []*sharddv1.NodeInfo) (ill, error) {
	up := map[uint64]bool{}
	for _, n := range nodes {
		up[n.GetNodeId()] = n.GetAlive()
	}
	var out ill
	for s, err := range a.ListShards(ctx) {
		if err != nil {
			return out, err
		}
		joint, down := false, false
		for _, r := range s.GetReplicas() {
			joint = joint || r.GetRole() == "incoming" || r.GetRole() == "outgoing"
			down = down || !up[r.GetNodeId()]
		}
		if joint {
			out.joint = append(out.joint, s.GetShardId())
		}
		if down {
			out.down = append(out.down, s.GetShardId())
		}
	}
	return out, nil
}

// names returns the names of at most most shards (0: all), and then how many are left out.
func (ill) names(ids []uint64, most int) []string {
	out := []string{}
	for i, id := range ids {
		if most > 0 && i == most {
			return append(out, fmt.Sprintf("and %d more", len(ids)-most))
		}
		out = append(out, shardName(id))
	}
	return out
}

func newHealth(o *conn) *cobra.Command {
	var wait time.Duration
	c := &cobra.Command{
		Use:   "health",
		Short: "Check every node and shard; exit 4 if something is wrong",
		Long: `Check every node of the cluster and every shard. Exits with 0 only if all is well and one more node may be lost: each
node answers, reaches the others and passes its own checks; each shard has a leader and the replicas that its rule wants,
all of them up. A cluster of one or two nodes has no node to spare: that is said, but is no fault. Exits with 4 if something
is wrong, 7 if no endpoint answers. A node that is gone for good counts as wrong until "shardctl nodes remove" takes it out.

With --wait it asks again until all is well or the time is over.`,
		Example: "  shardctl health --wait 30s",
		RunE: func(c *cobra.Command, _ []string) error {
			asJSON, err := o.json()
			if err != nil {
				return err
			}
			asked := *o
			asked.timeout = max(o.timeout, wait+o.timeout)
			return asked.withAdmin(c, func(ctx context.Context, a *admin.Client) error {
				checks, err := waitHealthy(ctx, a, o, wait)
				if len(checks) > 0 {
					if perr := printHealth(c, checks, asJSON); perr != nil {
						return perr
					}
				}
				return err
			})
		},
	}
	c.Flags().DurationVar(&wait, "wait", 0, "ask again for up to this long, until all is well")
	return c
}

func waitHealthy(ctx context.Context, a *admin.Client, o *conn, wait time.Duration) ([]verdict.Check, error) {
	deadline := time.Now().Add(wait)
	for {
		one, cancel := context.WithTimeout(ctx, o.timeout)
		checks, err := health(one, a, o)
		cancel()
		if err == nil {
			return checks, nil
		}
		if time.Now().After(deadline) || ctx.Err() != nil || errors.Is(err, admin.ErrDenied) {
			return checks, err
		}
		timer := time.NewTimer(healthPause(len(checks), time.Until(deadline)))
		select {
		case <-ctx.Done():
		case <-timer.C:
		}
		timer.Stop()
	}
}

// healthPause is the time between two rounds of `health --wait`. In a round each node opens a connection to every other one, and
// each pair is a check. A millisecond per check therefore keeps the whole cluster at about 1,000 handshakes a second at most.
func healthPause(checks int, left time.Duration) time.Duration {
	return max(200*time.Millisecond, min(time.Duration(checks)*time.Millisecond, left))
}

// health asks every node and the cluster. The error, if any, sums up what is wrong.
func health(ctx context.Context, a *admin.Client, o *conn) ([]verdict.Check, error) {
	if err := o.refuseWaiting(ctx, a); err != nil {
		return nil, err
	}
	// The cluster gets half of the time, so that the nodes can still be asked if it does not answer.
	ask, cancel := context.WithTimeout(ctx, o.timeout/2)
	st, err := a.ClusterStatus(ask)
	cancel()
	asker := verdict.Asker{
		At:       func(n *sharddv1.NodeInfo) (verdict.Node, error) { return a.At(n.GetAddress()), nil },
		NoAnswer: func(address string, err error) string { return "at " + address + ": " + dialReason(err.Error()) },
	}
	if err != nil {
		var checks []verdict.Check
		for _, e := range o.endpoints { // only the cluster knows its other nodes
			checks = append(checks, asker.OfNode(ctx, "", &sharddv1.NodeInfo{Address: e})...)
		}
		checks = append(checks, verdict.Check{Where: "cluster", Name: "answers", Detail: verdict.NoMetaLeader})
		return checks, cli.Fail(cli.ExitUnhealthy, verdict.NoMetaRemedy, "the cluster does not answer: most nodes must run")
	}
	checks := slices.Concat(asker.OfNodes(ctx, st), o.strangers(st), verdict.OfCluster(st))
	if bad := verdict.Failed(checks); bad > 0 {
		var next []string // the table wraps its lines, and these commands are to be copied
		for _, n := range st.GetNodes() {
			if out := verdict.WayOut(n); out != "" {
				next = append(next, out+".")
			}
		}
		return checks, cli.Fail(cli.ExitUnhealthy, strings.Join(next, "\n"), "unhealthy: %d of %d checks are bad", bad, len(checks))
	}
	return checks, nil
}

func printHealth(c *cobra.Command, checks []verdict.Check, asJSON bool) error {
	if asJSON {
		return cli.JSON(c.OutOrStdout(), map[string]any{"ok": verdict.Failed(checks) == 0, "checks": checks})
	}
	var rows [][]string
	for _, k := range checks {
		state := "ok"
		if !k.OK {
			state = "BAD"
		}
		rows = append(rows, []string{nodeTitle(k.Where, k.NodeName), k.Name, state, strings.ReplaceAll(k.Detail, "\n", " ")})
	}
	return cli.Wrapped(c.OutOrStdout(), []string{"WHERE", "CHECK", "STATE", "DETAIL"}, rows)
}

// strangers returns a check for each endpoint that belongs to another cluster than the one that has answered. With such
// endpoints, chance decides on which cluster a command works.
func (o *conn) strangers(of *sharddv1.ClusterStatusResponse) (out []verdict.Check) {
	known := map[string]bool{}
	for _, n := range of.GetNodes() {
		known[n.GetAddress()] = true
	}
	if !slices.ContainsFunc(o.endpoints, func(e string) bool { return !known[e] }) {
		return nil
	}
	for _, st := range o.whoIsUp() {
		if id := st.GetClusterId(); id != of.GetClusterId() && id != "" {
			out = append(out, verdict.Check{Where: st.GetAddress(), Name: "endpoint", Detail: fmt.Sprintf(
				"belongs to cluster %s, not to %s, which is shown here: name endpoints of one cluster only", id, of.GetClusterId()),
				Answers: &verdict.Answerer{Address: st.GetAddress(), Cluster: id, Node: st.GetNodeId()}})
		}
	}
	return out
}
