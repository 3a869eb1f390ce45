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
The Helm chart does this by itself when you lower "replicas".

The command removes no node until all of them are empty. If one cannot be emptied, it undoes its decommissions and exits
with 6. It is safe to repeat, and continues an interrupted run. To give up such a run, use "shardctl nodes recommission".
Like "shardctl nodes decommission", it waits for open transactions and scans.`,
		Example: "  shardctl nodes shrink shardd 3",
		Args:    cobra.ExactArgs(2),
		RunE: func(c *cobra.Command, args []string) error {
			s, err := newShrink(o, c, args[0], args[1])
			if err != nil {
				return err
			}
			return s.run()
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
	set   string // the name of the StatefulSet
	count int    // the number of its pods that stay
	begun []node // the nodes whose decommission this run has started
}

func newShrink(o *env.Conn, c *cobra.Command, set, countText string) (*shrink, error) {
	count, err := strconv.Atoi(countText)
	if err != nil || count < 1 {
		return nil, cli.Usagef("COUNT is %q: give the number of nodes that stay, which is at least 1", countText)
	}
	return &shrink{o: o, c: c, set: set, count: count}, nil
}

func (s *shrink) run() error {
	emptied, err := s.emptyAll()
	if err != nil {
		return err
	}
	text := fmt.Sprintf("%s has no node from %[1]s-%d on\n", s.set, s.count)
	for _, n := range emptied {
		if err := s.remove(n); err != nil {
			return err
		}
		text += titleOf(n) + ": removed; delete its volume, because no node can start on it\n"
	}
	names := render.ListOf(emptied, func(n node) string { return render.NodeName(n.GetNodeId()) })
	return render.Print(s.c, s.o.JSON(), map[string][]string{"removed": names}, nil, text)
}

// list returns the members that run in the pods of the StatefulSet.
func (s *shrink) list() (nodes []node, err error) {
	err = s.o.WithAdmin(s.c, func(ctx context.Context, a *admin.Client) error {
		nodes, err = a.ListNodes(ctx)
		return err
	})
	return s.members(nodes), err
}

// emptyAll empties the nodes that leave, and returns them. It lists them again after each one, because a pod that was pending may
// join meanwhile, and is about to be stopped too.
func (s *shrink) emptyAll() ([]node, error) {
	for {
		nodes, err := s.list()
		if err != nil {
			return nil, err
		}
		leaving := s.surplus(nodes)
		next := slices.IndexFunc(leaving, func(n node) bool { return !isEmptied(n) })
		if next < 0 {
			return leaving, nil
		}
		if err := s.empty(leaving[next]); err != nil {
			return nil, err
		}
	}
}

// podOf returns the name of a node's pod. A node that has not reported yet has no name, but its address begins with it.
func podOf(n node) string {
	host, _, _ := strings.Cut(n.GetAddress(), ".")
	return cmp.Or(n.GetName(), host)
}

func titleOf(n node) string { return render.NodeTitle(render.NodeName(n.GetNodeId()), podOf(n)) }

// ordinalOf returns the ordinal of a node's pod, or -1 if that is not in the StatefulSet.
func ordinalOf(n node, set string) int {
	suffix, inSet := strings.CutPrefix(podOf(n), set+"-")
	ordinal, err := strconv.Atoi(suffix)
	if !inSet || err != nil {
		return -1
	}
	return ordinal
}

// members returns those nodes of the StatefulSet that have not been removed.
func (s *shrink) members(nodes []node) []node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n node) bool { return render.Removed(n) || ordinalOf(n, s.set) < 0 })
}

// surplus returns the members whose pods go.
func (s *shrink) surplus(nodes []node) []node {
	return slices.DeleteFunc(s.members(nodes), func(n node) bool { return ordinalOf(n, s.set) < s.count })
}

// empty decommissions a node and waits until that is done. If an earlier decommission is being cancelled, it only waits for the end
// of that one.
func (s *shrink) empty(n node) error {
	var job *sharddv1.Job
	err := s.o.WithAdmin(s.c, func(ctx context.Context, a *admin.Client) (err error) {
		job, err = s.begin(ctx, a, n)
		return err
	})
	if err != nil {
		return err
	}
	jobs.PrintWarning(s.c, job)
	s.c.PrintErrf("emptying %s in job %s\n", titleOf(n), render.JobName(job.GetJobId()))
	err = jobs.Await(s.o, s.c, job)
	if job.GetState() == placement.JobCancelling.String() {
		return s.c.Context().Err()
	}
	return err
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
			"%s cannot be emptied: %s", titleOf(n), strings.Join(obstacles, "; "))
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
