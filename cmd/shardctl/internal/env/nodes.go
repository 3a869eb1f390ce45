package env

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
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/ctxutil"
)

// ReachableNodes returns the status of each endpoint that responds within a second.
func (o *Conn) ReachableNodes() []*sharddv1.NodeStatusResponse {
	return slices.DeleteFunc(o.EndpointStatuses(), func(st *sharddv1.NodeStatusResponse) bool { return st == nil })
}

// EndpointStatuses returns the status of each endpoint in order, with nil for one that does not respond within a second.
func (o *Conn) EndpointStatuses() []*sharddv1.NodeStatusResponse {
	a, err := o.OpenAdmin()
	if err != nil {
		return make([]*sharddv1.NodeStatusResponse, len(o.Endpoints)) // the command fails with the same error
	}
	defer a.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return ctxutil.Gather(o.Endpoints, func(e string) *sharddv1.NodeStatusResponse {
		st, _ := a.At(e).NodeStatus(ctx) // nil after an error
		return st
	})
}

// EachNode calls ask for the node only or, if only is empty, for each node that is up. It continues after a failure, and then
// returns an error that counts the failures.
func (o *Conn) EachNode(c *cobra.Command, only string,
	ask func(ctx context.Context, n *sharddv1.NodeInfo, a *admin.Client) error) error {
	want := uint64(0)
	if only != "" {
		var err error
		if want, err = NodeID(c, o, only); err != nil {
			return err
		}
	}
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		nodes, err := a.ListNodes(ctx)
		if err != nil {
			return err
		}
		asked := 0
		var silent []error
		for _, n := range nodes {
			if want != 0 && n.GetNodeId() != want || want == 0 && !n.GetAlive() {
				continue
			}
			asked++
			if err := ask(ctx, n, a.At(n.GetAddress())); err != nil {
				silent = append(silent, fmt.Errorf("%s: %w", render.NodeName(n.GetNodeId()), err))
			}
		}
		switch {
		case want != 0 && asked == 0:
			return cli.Fail(cli.ExitNotFound, "`shardctl nodes list` shows the nodes.", "no node %s", render.NodeName(want))
		case len(silent) > 0:
			return cli.Fail(cli.ExitUnreachable, "The other nodes have answered.", "%d of %d nodes did not respond: %w",
				len(silent), asked, silent[0])
		}
		return nil
	})
}

// AskNodes is EachNode for a call with one response per node. It returns the responses that it got, even with an error.
func AskNodes[R any](o *Conn, c *cobra.Command, only string, ask func(*admin.Client, context.Context) (R, error)) ([]R, error) {
	var responses []R
	err := o.EachNode(c, only, func(ctx context.Context, _ *sharddv1.NodeInfo, a *admin.Client) error {
		r, err := ask(a, ctx)
		if err == nil {
			responses = append(responses, r)
		}
		return err
	})
	return responses, err
}

// NodeID parses a node argument: n3, 3, or a name. It contacts the cluster only to look up a name.
func NodeID(c *cobra.Command, o *Conn, arg string) (uint64, error) {
	if base.CheckNodeName(arg) != nil {
		return input.ID("node", "n", arg)
	}
	var nodes []*sharddv1.NodeInfo
	err := o.WithAdmin(c, func(ctx context.Context, a *admin.Client) (err error) {
		nodes, err = a.ListNodes(ctx)
		return err
	})
	if e := new(cli.Error); errors.As(err, &e) {
		return 0, cli.Fail(e.Code, strings.TrimSpace(e.Next+"\nLooking up a name needs the meta shard. An ID such as n3 works "+
			"without it."),
			"find the node named %s: %w", arg, e.Err)
	}
	return nodeNamed(nodes, arg)
}

// nodeNamed finds the node with a name, and prefers members to removed nodes. If two members have the name, it fails even if only
// one is up, because a command that removes a node usually means the dead one.
func nodeNamed(nodes []*sharddv1.NodeInfo, name string) (uint64, error) {
	var found []*sharddv1.NodeInfo
	var others []string
	for _, n := range nodes {
		if strings.EqualFold(n.GetName(), name) {
			found = append(found, n)
		} else if n.GetName() != "" {
			others = append(others, n.GetName())
		}
	}
	if members := slices.DeleteFunc(slices.Clone(found), render.Removed); len(members) > 0 {
		found = members
	}
	switch len(found) {
	case 0:
		next := "`shardctl nodes list` shows the nodes. A node gets its name from `shardd start --name`."
		if near := config.Similar(others, name); near != "" {
			next = fmt.Sprintf("Did you mean %s? %s", near, next)
		}
		return 0, cli.Fail(cli.ExitUsage, next, "no node is named %s", name)
	case 1:
		return found[0].GetNodeId(), nil
	}
	which := render.ListOf(found, func(n *sharddv1.NodeInfo) string {
		return fmt.Sprintf("%s at %s (%s)", render.NodeName(n.GetNodeId()), n.GetAddress(), render.NodeState(n))
	})
	return 0, cli.Fail(cli.ExitUsage, "Use the node's ID instead of its name.", "%d nodes are named %s: %s", len(found), name,
		strings.Join(which, ", "))
}
