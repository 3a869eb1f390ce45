package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/verdict"
)

func newStatus(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:     "status",
		Short:   "Show a summary of the nodes, shards and running jobs",
		Example: `  shardctl status --endpoints db1:7400,db2:7400`,
		RunE: o.RunAdmin(func(ctx context.Context, a *admin.Client, c *cobra.Command) error {
			if err := o.RequireCluster(ctx, a); err != nil {
				return err
			}
			st, err := detailedStatus(ctx, a, nil)
			if err != nil {
				return err
			}
			alive, members := render.NodesUp(st.GetNodes())
			ill := st.GetDetails()
			running, err := a.ListJobs(ctx, true, 0)
			if err != nil && !errors.Is(err, admin.ErrDenied) { // only admins may list the jobs
				return err
			}
			driver, err := askDriver(ctx, a)
			if err != nil {
				return err
			}
			forPerson := !o.JSON() && env.IsTerminal(c.OutOrStdout())
			mostNames := 0
			if forPerson {
				mostNames = verdict.FewNodes
			}
			tls, tlsNext := tlsState(st.GetNodes(), st.GetAccessVersion() != 0, mostNames)
			if o.JSON() {
				out := map[string]any{"cluster_id": st.GetClusterId(), "shards": st.GetShards(),
					"shards_without_leader": st.GetShardsWithoutLeader(), "shards_creating": st.GetShardsCreating(),
					"shards_under_replicated": st.GetShardsUnderReplicated(), "meta_leader": render.NodeName(st.GetMetaLeader()),
					"nodes": render.ListOf(st.GetNodes(), render.ToNodeJSON), "joint": shardNames(ill.GetJoint(), 0),
					"replica_down": shardNames(ill.GetReplicaDown(), 0), "jobs": render.ListOf(running, jobs.ToJSON),
					"cluster_version": st.GetClusterVersion()}
				if driver != nil {
					out["driver"] = driverJSON(driver)
				}
				if tls != "" {
					out["tls"], out["tls_next"] = tls, tlsNext
				}
				if v := st.GetAccessVersion(); v != 0 {
					out["access_version"] = v
				}
				if retired := st.GetRetiredNodes(); len(retired) > 0 {
					out["retired_nodes"] = render.ListOf(retired, render.ToNodeJSON)
				}
				return cli.JSON(c.OutOrStdout(), out)
			}
			summary := cli.Fields(
				"cluster", st.GetClusterId(),
				"version", versionLine(st),
				"nodes", fmt.Sprintf("%d of %d up", alive, members),
				"shards", shardLine(st),
				"replica down", strings.Join(shardNames(ill.GetReplicaDown(), render.MaxNames), " "),
				"joint", strings.Join(shardNames(ill.GetJoint(), render.MaxNames), " "),
				"driver", driverLine(driver),
				"tls", tls, "tls, next", tlsNext, "access", accessLine(st))
			left := slices.DeleteFunc(slices.Clone(st.GetNodes()), render.Removed)
			large := len(left) > verdict.FewNodes
			retired := retiredNote(st.GetRetiredNodes(), forPerson)
			if large && forPerson {
				return render.Write(c.OutOrStdout(), statusVerdict(st)+"\n"+summary+nodeSummary(left)+retired+firstJobs(running))
			}
			text := summary + "\n" + nodeTable(left) + retired + jobs.Columns.Section(running)
			if large {
				text += "\n" + zoneTable(left) + "\n" + statusVerdict(st)
			}
			return render.Write(c.OutOrStdout(), text)
		}),
	}
}

// accessLine says whether an access document is in force. It is empty for a cluster without TLS.
func accessLine(st *sharddv1.ClusterStatusResponse) string {
	if v := st.GetAccessVersion(); v != 0 {
		return fmt.Sprintf("document of version %d", v)
	}
	for _, n := range st.GetNodes() {
		if m := n.GetTls().GetMode(); m == modeAccept || m == modeRequire {
			return "no document: nodes that require TLS deny all clients, and others deny none; `shardctl access show` prints an example document"
		}
	}
	return ""
}

// askDriver returns the state of the placement driver, or nil if it does not respond or the caller is no admin.
func askDriver(ctx context.Context, a *admin.Client) (*sharddv1.BalanceStatusResponse, error) {
	b, err := a.BalanceStatus(ctx)
	if errors.Is(err, admin.ErrUnreachable) || errors.Is(err, admin.ErrDenied) {
		return nil, nil
	}
	return b, err
}

// driverJSON is the driver in the status; "shardctl balance status" says more.
func driverJSON(b *sharddv1.BalanceStatusResponse) map[string]any {
	return map[string]any{"state": b.GetState(), "detail": b.GetDetail(), "paused": append([]string{}, b.GetPaused()...),
		"problems": render.ProblemCounts(b), "running": len(b.GetRunning())}
}

// driverLine is "running, 2 operators; 1 short of voters".
func driverLine(b *sharddv1.BalanceStatusResponse) string {
	if b == nil {
		return ""
	}
	line := render.DriverState(b)
	if n := len(b.GetRunning()); n > 0 {
		line += ", " + base.Count(n, "operator")
	}
	if p := b.GetPaused(); len(p) > 0 {
		line += "; paused: " + strings.Join(p, " ")
	}
	work, problems := render.DriverNeeds(b)
	if work != "" {
		line += "; to do: " + work
	}
	if problems != "" {
		line += "; " + problems
	}
	return line
}

// shardLine is "64 and the meta shard", and what is wrong with some.
func shardLine(st *sharddv1.ClusterStatusResponse) string {
	s := fmt.Sprintf("%d and the meta shard", max(st.GetShards(), 1)-1)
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

// versionLine returns the cluster version, and says so if all nodes support a later version.
func versionLine(st *sharddv1.ClusterStatusResponse) string {
	at, next := st.GetClusterVersion(), uint32(0)
	for _, n := range st.GetNodes() {
		greatest := n.GetVersions().GetGreatest()
		if !render.Removed(n) && render.Reported(n) && (next == 0 || greatest < next) {
			next = greatest
		}
	}
	if next > at {
		return fmt.Sprintf("%d; all nodes support %d, see `shardctl upgrade status`", at, next)
	}
	return fmt.Sprint(at)
}

// shardNames returns the names of the first most shards, or of all shards if most is 0, and then the number of omitted shards.
func shardNames(ids []uint64, most int) []string {
	return render.Abridge(render.ListOf(ids, render.ShardName), most)
}

const (
	modeOff     = "off"
	modeAccept  = "accept"
	modeRequire = "require"
)

// quietFor is how long a node must see no plaintext connection before status advises to require TLS.
const quietFor = time.Hour

// tlsState returns the TLS modes of the nodes and the next step towards requiring TLS. Both are empty for a cluster without TLS
// that listens only on loopback addresses. A list names at most so many nodes, or all if most is 0.
func tlsState(nodes []*sharddv1.NodeInfo, hasAccess bool, most int) (modes, next string) {
	in := map[string][]string{}
	var plain []string // nodes that still have clients without TLS
	private, all := true, 0
	for _, n := range nodes {
		if render.Removed(n) || !render.Reported(n) {
			continue
		}
		all++
		mode := cmp.Or(n.GetTls().GetMode(), modeOff)
		in[mode] = append(in[mode], render.NodeName(n.GetNodeId()))
		if ms := n.GetTls().GetPlainAgoMs(); ms > 0 && ms < uint64(quietFor.Milliseconds()) {
			plain = append(plain, render.NodeName(n.GetNodeId()))
		}
		host, _, _ := net.SplitHostPort(n.GetAddress())
		ip := net.ParseIP(host)
		private = private && (host == "localhost" || ip != nil && ip.IsLoopback())
	}
	off, accept, require := in[modeOff], in[modeAccept], in[modeRequire]
	if all == 0 || len(off) == all && private {
		return "", ""
	}
	var parts []string
	for _, m := range []string{modeOff, modeAccept, modeRequire} {
		switch len(in[m]) {
		case 0:
		case all:
			parts = append(parts, m+" on all nodes")
		default:
			parts = append(parts, m+" on "+someNames(in[m], most))
		}
	}
	modes = strings.Join(parts, ", ")
	up, members := render.NodesUp(nodes)
	switch {
	case len(off) == all:
		modes += ": anyone who can connect to a node can read and change all data"
		next = "create certificates with `shardctl certs`, then restart the nodes one at a time with them and with tls-mode accept"
	case len(off) > 0 && len(require) > 0:
		modes += ": these nodes cannot connect to each other"
		next = "start " + someNames(require, most) + " with tls-mode accept"
	case up < members && len(off)+len(accept) > 0:
		// A restart could cost the quorum, and the mode of a node that does not report is unknown.
		next = "bring back or remove the nodes that are down before you restart another node"
	case len(off) > 0:
		next = "start " + off[0] + " with its certificate and tls-mode accept"
	case len(accept) > 0 && len(plain) > 0:
		next = "configure TLS in all clients (--tls-ca, client.WithTLS): in the last hour, clients connected to " +
			someNames(plain, most) + " without TLS"
	case len(accept) > 0 && !hasAccess:
		next = "grant the clients their rights with `shardctl access apply`, because a node that requires TLS denies all others"
	case len(accept) > 0:
		next = "start " + accept[0] + " without tls-mode, so that it requires TLS"
	}
	return modes, next
}
