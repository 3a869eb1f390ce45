package env

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/config"
)

// ReachableNodes asks all endpoints at once what they are, after a command has failed.
func (o *Conn) ReachableNodes() (up []*sharddv1.NodeStatusResponse) {
	a, err := o.OpenAdmin()
	if err != nil {
		return nil // the command has failed with the same error
	}
	defer a.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	all := make([]*sharddv1.NodeStatusResponse, len(o.Endpoints))
	var wg sync.WaitGroup
	for i, e := range o.Endpoints {
		wg.Go(func() {
			if st, err := a.At(e).NodeStatus(ctx); err == nil {
				all[i] = st
			}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(all, func(st *sharddv1.NodeStatusResponse) bool { return st == nil })
}

// EachNode asks every node that is up, or only the named one, one after the other. It asks them all even if some do not
// answer; the error counts those.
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
			return cli.Fail(cli.ExitUnreachable, "The other nodes have answered.", "%d of %d nodes could not be asked: %w",
				len(silent), asked, silent[0])
		}
		return nil
	})
}

// NodeID reads a node as people give it: n3, 3, or its name. It asks the cluster only for a name.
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
		return 0, cli.Fail(e.Code, strings.TrimSpace(e.Next+"\nNames are kept in the meta shard; an id such as n3 needs no look-up."),
			"find the node named %s: %w", arg, e.Err)
	}
	return nodeNamed(nodes, arg)
}

// nodeNamed finds the node with a name. A removed node gives its name up to a member. It never chooses between two members,
// not even the live one: a command that removes a node means the dead one.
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
		next := "`shardctl nodes list` shows the nodes; `shardd start --name` names one."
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
	return 0, cli.Fail(cli.ExitUsage, "Give the id of the one that you mean.", "%d nodes are named %s: %s", len(found), name,
		strings.Join(which, ", "))
}
