package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/jobs"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/placement"
)

func newNodesShrink(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "shrink NAME COUNT",
		Short: "Decommission and remove the last nodes of a StatefulSet",
		Long: `Decommission and remove the nodes named NAME-COUNT and higher, so that a StatefulSet can be scaled down to COUNT pods.
The Helm chart runs this command when you lower "replicas".

The command removes no node until all of them are empty. If one cannot be emptied, it undoes its decommissions and exits
with 6. It is safe to repeat, and continues an interrupted run. To give up such a run, use "shardctl nodes recommission".`,
		Example: "  shardctl nodes shrink shardd 3",
		Args:    cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			count, err := strconv.Atoi(args[1])
			if err != nil || count < 1 {
				return cli.Usagef("COUNT is %q: give the number of nodes that stay, which is at least 1", args[1])
			}
			return (&shrink{o: o, c: c}).run(args[0], count)
		},
	}
}

// shrink takes several nodes out of the cluster.
//
// The cluster can tell only for one node whether the others can take its replicas. Of four nodes with three replicas per shard, each
// may leave, but no two. So the nodes are emptied in turn, each after a dry run. A removal cannot be undone, so the removals come last.
type shrink struct {
	o     *env.Conn
	c     *cobra.Command
	begun []node // the nodes whose decommission this run has started
}

func (s *shrink) run(set string, count int) error {
	var removed []node
	for { // a pod that was pending may join while the others are emptied, and its volume is about to be deleted too
		leaving, err := s.list(set, count)
		if err != nil {
			return err
		}
		if len(leaving) == 0 {
			break
		}
		if err := s.takeOut(leaving); err != nil {
			return err
		}
		removed = append(removed, leaving...)
	}
	text := fmt.Sprintf("%s has no node from %[1]s-%d on\n", set, count)
	for _, n := range removed {
		text += fmt.Sprintf("%s (%s): removed; delete its volume, because no node can start on it\n", render.NodeName(n.GetNodeId()), podOf(n))
	}
	names := render.ListOf(removed, func(n node) string { return render.NodeName(n.GetNodeId()) })
	return render.Print(s.c, s.o.JSON(), map[string][]string{"removed": names}, nil, text)
}

// list returns the members that have to leave.
func (s *shrink) list(set string, count int) (leaving []node, err error) {
	err = s.o.WithAdmin(s.c, func(ctx context.Context, a *admin.Client) error {
		nodes, err := a.ListNodes(ctx)
		leaving = surplus(nodes, set, count)
		return err
	})
	return leaving, err
}

// takeOut empties all nodes, and then removes them.
func (s *shrink) takeOut(leaving []node) error {
	for _, n := range leaving {
		if err := s.empty(n); err != nil {
			return err
		}
	}
	s.begun = nil // they can no longer be recommissioned
	for _, n := range leaving {
		if err := s.remove(n); err != nil {
			return err
		}
	}
	return nil
}

// podOf returns the name of a node's pod. A node that has not reported yet has no name, but its address begins with it.
func podOf(n node) string {
	host, _, _ := strings.Cut(n.GetAddress(), ".")
	return cmp.Or(n.GetName(), host)
}

// surplus returns the members that run in the pods of a StatefulSet whose ordinal is count or higher.
func surplus(nodes []node, set string, count int) []node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n node) bool {
		suffix, inSet := strings.CutPrefix(podOf(n), set+"-")
		ordinal, err := strconv.Atoi(suffix)
		return render.Removed(n) || !inSet || err != nil || ordinal < count
	})
}

// empty decommissions a node and waits until that is done.
func (s *shrink) empty(n node) error {
	if n.GetCommission() == placement.Decommissioned.String() {
		return nil
	}
	var job *sharddv1.Job
	err := s.o.WithAdmin(s.c, func(ctx context.Context, a *admin.Client) (err error) {
		job, err = s.begin(ctx, a, n)
		return err
	})
	if err != nil {
		return err
	}
	jobs.PrintWarning(s.c, job)
	s.c.PrintErrf("emptying %s (%s) in job %s\n", render.NodeName(n.GetNodeId()), podOf(n), render.JobName(job.GetJobId()))
	return jobs.Await(s.o, s.c, job)
}

// begin returns the job that decommissions a node, and starts it unless it runs.
func (s *shrink) begin(ctx context.Context, a *admin.Client, n node) (*sharddv1.Job, error) {
	running, err := a.ListJobs(ctx, true, 0)
	if err != nil {
		return nil, err
	}
	for _, j := range running {
		if j.GetSpec().GetKind() == admin.KindDecommission && j.GetSpec().GetFromNode() == n.GetNodeId() {
			return j, nil
		}
	}
	plan, err := a.Decommission(ctx, n.GetNodeId(), true)
	if err != nil {
		return nil, err
	}
	if obstacles := plan.GetBlocked(); len(obstacles) > 0 {
		for _, undo := range s.begun {
			if err := a.Recommission(ctx, undo.GetNodeId()); err != nil {
				return nil, err
			}
		}
		return nil, cli.Fail(cli.ExitConflict, "Keep more nodes, or resolve the obstacle. `shardctl nodes list` shows whether an earlier "+
			"run has left nodes out of commission.",
			"%s (%s) cannot be emptied: %s", render.NodeName(n.GetNodeId()), podOf(n), strings.Join(obstacles, "; "))
	}
	started, err := a.Decommission(ctx, n.GetNodeId(), false)
	s.begun = append(s.begun, n)
	return started.GetJob(), err
}

// remove retries conflicts, because a decommissioned node needs a moment to delete its replicas.
func (s *shrink) remove(n node) error {
	return s.o.WithAdmin(s.c, func(ctx context.Context, a *admin.Client) error {
		pauses := ctxutil.Backoff{First: 100 * time.Millisecond, Most: time.Second}
		for {
			_, err := a.RemoveNode(ctx, n.GetNodeId(), false)
			if !errors.Is(err, admin.ErrConflict) || !ctxutil.Sleep(ctx, pauses.Next()) {
				return err
			}
		}
	})
}
