// Package keyspace has the commands that manage keyspaces, which serve etcd's API. The nodes do the work: the commands never read
// or write the rows of a keyspace.
package keyspace

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// Commands returns the top-level commands of this package.
func Commands(o *env.Conn) []*cobra.Command {
	c := &cobra.Command{
		Use:   "keyspace",
		Short: "Manage keyspaces, which look like etcd clusters to their clients",
		Long: `Manage keyspaces. A keyspace looks to its clients like an etcd cluster of their own, with revisions, watches and leases.
Many keyspaces can share one cluster. Nodes serve them on the port that "shardd start --etcd-listen" opens.`,
	}
	c.AddCommand(newCreate(o), newList(o), newShow(o), newSet(o), newCheck(o), newActivate(o), newDelete(o))
	return []*cobra.Command{c}
}

// oneName accepts one argument, which must be a valid name for a keyspace.
func oneName(c *cobra.Command, args []string) error {
	if err := cobra.ExactArgs(1)(c, args); err != nil {
		return err
	}
	if err := base.CheckKeyspaceName(args[0]); err != nil {
		return cli.Usagef("%w", err)
	}
	return nil
}

// withoutTimeout is like Conn.WithAdmin, for work whose length depends on the size of a keyspace. The default timeout applies only
// to reaching the cluster.
func withoutTimeout(o *env.Conn, c *cobra.Command, work func(context.Context, *admin.Client) error) error {
	long, cancel := o.LongContext(c)
	defer cancel()
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		if _, err := a.NodeStatus(ctx); err != nil {
			return err
		}
		return o.Explain(long, work(long, a))
	})
}
