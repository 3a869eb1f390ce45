// Command shardctl creates, inspects and uses a Shardd cluster from the command line. Each command makes a few calls to the
// public client and admin packages, and decides nothing that the cluster should decide.
//
// This package only builds the command tree. The commands are in the packages that the variable groups lists. They share
// internal/env (connections, errors, prompts), internal/input (parsing), internal/render (output) and internal/jobs.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/cmd/shardctl/internal/backup"
	"github.com/shardd/shardd/cmd/shardctl/internal/cluster"
	"github.com/shardd/shardd/cmd/shardctl/internal/diagnose"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/keyspace"
	"github.com/shardd/shardd/cmd/shardctl/internal/kv"
	"github.com/shardd/shardd/cmd/shardctl/internal/placement"
	"github.com/shardd/shardd/cmd/shardctl/internal/security"
	"github.com/shardd/shardd/cmd/shardctl/internal/transfer"
	"github.com/shardd/shardd/internal/cli"
)

func main() {
	cli.AbortOnCrash()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(200) // a command on a few keys then ends before the first GC cycle, which would take a fifth of its CPU time
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	code := cli.Execute(ctx, newRoot(os.Getenv, env.Network{}, os.Args[1:]...), os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// groups are the sections of the help text. Each id is the name of the package in internal/ that has the commands.
var groups = []struct {
	id, title string
	commands  func(*env.Conn) []*cobra.Command
}{
	{"kv", "Read and write keys:", kv.Commands},
	{"transfer", "Transfer rows to and from files or etcd:", transfer.Commands},
	{"keyspace", "Serve etcd's API:", keyspace.Commands},
	{"cluster", "Run the cluster:", cluster.Commands},
	{"placement", "Control the placement of shards:", placement.Commands},
	{"backup", "Back up and restore:", backup.Commands},
	{"security", "Manage security:", security.Commands},
	{"diagnose", "Diagnose and measure:", diagnose.Commands},
	{"env", "Set up shardctl:", env.Commands},
}

const firstSteps = `
Next, without a cluster:  shardd start --data-dir data/first 2>shardd.log &
                          shardctl init
Next, with one:           shardctl status --endpoints HOST:PORT
`

// newRoot returns the tree of commands. If the arguments begin with a command, it leaves out the groups after that command's, because
// building them would take a tenth of the time of a get.
func newRoot(getenv func(string) string, nw env.Network, args ...string) *cobra.Command {
	root := &cobra.Command{
		Use:   "shardctl",
		Short: "Create, inspect and use a Shardd cluster",
		Long: `Create, inspect and use a Shardd cluster. After you have started a node with "shardd start --data-dir n1":

  shardctl init          create a cluster from the node
  shardctl put a 1       write a key; "get a" reads it
  shardctl status        show the nodes and shards

shardctl can connect to any node. With several endpoints, it keeps working while a node is down. Nodes are named n1, n2
and so on, shards s1, s2, and jobs j1, j2. You may omit the letter, or use the name that a node was started with.

Exit codes:
   0  ok
   1  failed
   2  usage: bad flag, argument, key or value
   3  not found
   4  unhealthy
   5  timed out
   6  conflict: a condition did not hold, and nothing was written
   7  unreachable: no endpoint answered
   8  the job was cancelled
   9  denied: the access document does not allow the request, or the nodes reject your certificate
 130  interrupted by Ctrl-C; a job continues in the cluster`,
		Version: cli.ReadVersion().String(),
	}
	o := env.New(root, getenv, nw)
	found := false
	for _, g := range groups {
		root.AddGroup(&cobra.Group{ID: g.id, Title: g.title})
		if found {
			continue
		}
		for _, c := range g.commands(o) {
			c.GroupID = g.id
			root.AddCommand(c)
			found = found || len(args) > 0 && args[0] == c.Name()
		}
	}
	root.SetHelpCommandGroupID("env")
	root.SetCompletionCommandGroupID("env")
	root.AddCommand(cli.NewManual())
	env.AddCompletions(root, o)
	// Without a command the help would scroll its first lines, which a new user needs, off the screen.
	help := root.HelpFunc()
	root.SetHelpFunc(func(c *cobra.Command, args []string) {
		help(c, args)
		if c == root && c.CalledAs() != "" && !c.Flags().Changed("help") {
			fmt.Fprint(c.OutOrStdout(), firstSteps)
		}
	})
	root.InitDefaultCompletionCmd()
	return root
}
