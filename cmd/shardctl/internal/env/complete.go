package env

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
)

const (
	// completeTimeout is how long the Tab key waits for a cluster. It leaves time to ask a second endpoint, and for the
	// cluster to find that a node is down.
	completeTimeout = 1500 * time.Millisecond
	// mostCompletions limits the number of shards that completion offers.
	mostCompletions = 1000
)

// A Lister returns completions, each as a word, a tab and a description. It may omit words that do not begin with start. It
// returns no error, because a shell cannot show one.
type Lister func(ctx context.Context, a *admin.Client, start string) []string

// AddCompletions makes c and its subcommands complete IDs from the cluster. It looks for the words NODE, SHARD, JOB and
// KEYSPACE in their usage lines, so a new command needs no code for this.
func AddCompletions(c *cobra.Command, o *Conn) {
	for _, sub := range c.Commands() {
		AddCompletions(sub, o)
	}
	listers := map[string]Lister{"NODE": ListNodes, "SHARD": ListShards, "JOB": ListJobs, "KEYSPACE": ListKeyspaces}
	flags := map[string]Lister{"node": ListNodes, "shard": ListShards, "right": ListShards}
	words := strings.FieldsFunc(c.Use, func(r rune) bool { return strings.ContainsRune(" [],", r) })
	for i := 1; i < len(words); i++ {
		list := listers[words[i]]
		if flag, ok := strings.CutPrefix(words[i-1], "--"); list != nil && ok {
			flags[flag] = list
		} else if list != nil && i == 1 {
			c.ValidArgsFunction = func(c *cobra.Command, args []string, start string) ([]string, cobra.ShellCompDirective) {
				if len(args) > 0 {
					return nil, cobra.ShellCompDirectiveNoFileComp
				}
				return CompleteLive(o, list)(c, args, start)
			}
		}
	}
	for flag, list := range flags {
		if c.Flags().Lookup(flag) != nil {
			_ = c.RegisterFlagCompletionFunc(flag, CompleteLive(o, list)) // it fails if the flag has a completion of its own
		}
	}
}

// CompleteLive completes from the cluster that the command line names.
func CompleteLive(o *Conn, listers ...Lister) cobra.CompletionFunc {
	return func(c *cobra.Command, _ []string, typed string) (out []string, _ cobra.ShellCompDirective) {
		const directive = cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveKeepOrder
		if o.check() != nil {
			return nil, directive
		}
		a, err := o.OpenAdmin()
		if err != nil {
			return nil, directive
		}
		defer a.Close()
		limit := completeTimeout
		if c.Flags().Changed("timeout") {
			limit = o.Timeout
		}
		ctx, cancel := context.WithTimeout(c.Context(), limit)
		defer cancel()
		last := strings.LastIndexByte(typed, ',') + 1 // some flags take lists
		for _, list := range listers {
			for _, candidate := range list(ctx, a, typed[last:]) {
				if strings.HasPrefix(candidate, typed[last:]) {
					out = append(out, typed[:last]+candidate)
				}
			}
		}
		return out, directive
	}
}

func ListNodes(ctx context.Context, a *admin.Client, _ string) (out []string) {
	nodes, _ := a.ListNodes(ctx)
	nodes = slices.DeleteFunc(nodes, render.Removed)
	for _, n := range nodes {
		id, about := render.NodeName(n.GetNodeId()), n.GetAddress()+", "+render.NodeState(n)
		out = append(out, id+"\t"+strings.TrimSpace(n.GetName()+" at "+about))
		if _, err := nodeNamed(nodes, n.GetName()); n.GetName() != "" && err == nil {
			out = append(out, n.GetName()+"\t"+id+" at "+about)
		}
	}
	return out
}

func ListShards(ctx context.Context, a *admin.Client, start string) (out []string) {
	for s, err := range a.ListShards(ctx) {
		if err != nil || len(out) == mostCompletions {
			break
		}
		if name := render.ShardName(s.GetShardId()); strings.HasPrefix(name, start) {
			out = append(out, name+"\t"+render.KeyRange(s))
		}
	}
	return out
}

func ListJobs(ctx context.Context, a *admin.Client, _ string) (out []string) {
	jobs, _ := a.ListJobs(ctx, false, 0)
	for _, j := range jobs {
		out = append(out, render.JobName(j.GetJobId())+"\t"+render.JobTitle(j.GetSpec())+", "+j.GetState())
	}
	return out
}

func ListKeyspaces(ctx context.Context, a *admin.Client, _ string) (out []string) {
	keyspaces, _ := a.ListKeyspaces(ctx)
	for _, k := range keyspaces {
		out = append(out, k.GetName()+"\t"+k.GetState())
	}
	return out
}
