package placement

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/wire"
)

func newShards(o *env.Conn) *cobra.Command {
	c := &cobra.Command{Use: "shards", Short: "List, split, merge and move shards"}
	c.AddCommand(newShardsList(o), newShardsShow(o), newShardsLocate(o), newShardsTransfer(o), newShardsMove(o),
		newShardsAddReplica(o), newShardsRemoveReplica(o), newShardsPromote(o), newShardsSplit(o), newShardsMerge(o),
		newShardsThaw(o), newShardsScatter(o), newShardsLog(o))
	return c
}

func newShardsList(o *env.Conn) *cobra.Command {
	var limit int
	var prefix, node string
	var enc input.Encoding
	c := &cobra.Command{
		Use:     "list [KEY --prefix]",
		Short:   "List the shards in key order, starting with the meta shard",
		Example: "  shardctl shards list --limit 20\n  shardctl shards list orders/ --prefix --node n2",
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			var only shardFilter
			if only.prefix, err = enc.Read(prefix); err != nil {
				return err
			}
			if c.Flags().Changed("node") {
				if only.node, err = env.NodeID(c, o, node); err != nil {
					return err
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				var shards []shard
				for s, err := range a.ListShards(ctx) {
					if err != nil {
						return err
					}
					if limit > 0 && len(shards) == limit {
						break
					}
					if only.selects(s) {
						shards = append(shards, s)
					}
				}
				return render.PrintList(c, o.JSON(), shards, render.ToShardJSON, shardColumns)
			})
		},
	}
	c.Flags().IntVar(&limit, "limit", 0, "maximum number of shards to list; 0 lists all")
	c.Flags().StringVar(&node, "node", "", "only the shards with a replica on this node, such as n3")
	input.AddPrefix(c, &prefix, 0)
	enc.Add(c)
	return c
}

// shardFilter selects shards by their keys and replicas. Its zero value selects all.
type shardFilter struct {
	prefix []byte
	node   uint64
}

func (f shardFilter) selects(s shard) bool {
	_, hasKeys := wire.UserSpan(f.prefix, base.PrefixEnd(f.prefix)).Within(s.GetStart(), s.GetEnd())
	onNode := slices.ContainsFunc(s.GetReplicas(), func(r *sharddv1.ReplicaInfo) bool { return r.GetNodeId() == f.node })
	return (hasKeys || len(f.prefix) == 0) && (onNode || f.node == 0)
}

type shard = *sharddv1.ShardInfo

// shardColumns are the columns of "shards list". render.ToShardJSON has the JSON form.
var shardColumns = render.Columns[shard]{
	{Header: "SHARD", Value: shardTitle},
	{Header: "KEYS", Value: render.KeyRange},
	{Header: "LEADER", Value: func(s shard) string { return render.NodeName(s.GetLeader()) }},
	{Header: "EPOCH", Value: func(s shard) string { return fmt.Sprintf("%d.%d", s.GetConfVer(), s.GetVersion()) }},
	{Header: "REPLICAS", Value: replicaNodes},
	{Header: "SIZE", Value: func(s shard) string { return cli.Bytes(s.GetSizeBytes()) }},
	{Header: "REQ/S", Value: func(s shard) string { return render.Requests(s.GetLoad()) }},
	{Header: "RULE", Value: func(s shard) string { return cmp.Or(s.GetRule(), "-") }},
}

func shardTitle(s shard) string {
	return render.ShardName(s.GetShardId()) + render.Either(s.GetCreating(), " (being made)", "") +
		render.Either(s.GetMergingInto() != 0, " (merging into "+render.ShardName(s.GetMergingInto())+")", "")
}

func replicaNodes(s shard) string {
	return strings.Join(render.ListOf(s.GetReplicas(), func(r *sharddv1.ReplicaInfo) string {
		return render.NodeName(r.GetNodeId()) + render.Either(r.GetRole() == "voter", "", ":"+r.GetRole())
	}), " ")
}

func newShardsLocate(o *env.Conn) *cobra.Command {
	var enc input.Encoding
	c := &cobra.Command{
		Use:     "locate KEY",
		Short:   "Show which shard contains a key, and which node leads that shard",
		Example: `  shardctl shards locate user/ada`,
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			key, err := enc.Read(args[0])
			if err != nil {
				return err
			}
			return o.WithDB(c, func(ctx context.Context, db *client.DB) error {
				r, err := db.Range(key, append(key[:len(key):len(key)], 0)) // the range of this key alone
				if err != nil {
					return err
				}
				shards, err := r.Shards(ctx)
				if err != nil {
					return err
				}
				if len(shards) == 0 {
					return cli.Fail(cli.ExitNotFound, "", "no shard holds %s", cli.Quote(key))
				}
				s := shards[0]
				nodes := render.ListOf(s.Nodes, render.NodeName)
				start, end := boundName(s.Start), boundName(s.End)
				out := map[string]any{"key": cli.Quote(key), "shard": render.ShardName(s.ID), "start": start,
					"end": end, "leader": render.NodeName(s.Leader), "nodes": nodes, "conf_ver": s.ConfVer, "version": s.Version,
					"plain": render.WithKey(render.PlainRange(base.UserKey(s.Start), base.UserKey(s.End)), key)}
				return render.Print(c, o.JSON(), out, nil, cli.Fields("key", cli.Quote(key), "shard", render.ShardName(s.ID),
					"keys", cmp.Or(start, "first")+" .. "+cmp.Or(end, "last"), "leader", render.NodeName(s.Leader),
					"nodes", strings.Join(nodes, " ")))
			})
		},
	}
	enc.Add(c)
	return c
}

func boundName(k []byte) string { return render.Either(len(k) == 0, "", cli.Quote(k)) }

func newShardsShow(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "show SHARD",
		Short: "Show a shard and the state of each of its replicas",
		Long: `Show a shard and the state of each of its replicas. A replica's role is voter or learner, or incoming or outgoing during
a membership change. The command shows whether the replica leads, holds a lease or sleeps. It also shows the applied
index, the bounds and size of the Raft log, and the size of the data. A second list shows how far each replica lags
behind the leader, and any Raft snapshot in flight.`,
		Example: `  shardctl shards show s12`,
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("shard", "s", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			d, err := a.DescribeShard(ctx, id)
			if err != nil {
				return err
			}
			out := map[string]any{"shard": render.ToShardJSON(d.GetShard()), "replicas": d.GetReplicas()}
			return render.Print(c, asJSON, out, nil, describe(d))
		}),
	}
}

func describe(d *sharddv1.DescribeShardResponse) string {
	s := d.GetShard()
	joint := render.Either(render.Joint(s), "yes: a membership change is in progress", "")
	merging, hot, changed := "", "", ""
	if s.GetMergingInto() != 0 {
		merging = "into " + render.ShardName(s.GetMergingInto()) + ", refuses reads and writes until the merge commits or aborts"
	}
	if k := render.UserKey(s.GetHotKey()); k != "" {
		hot = k + ", has most of the load, so a split would not help"
	}
	if s.GetChangedMsAgo() > 0 {
		changed = render.Duration(render.Millis(s.GetChangedMsAgo())) + " ago"
	}
	text := cli.Fields(
		"shard", render.ShardName(s.GetShardId()),
		"keys", render.KeyRange(s),
		"leader", fmt.Sprintf("%s in term %d", render.NodeName(s.GetLeader()), s.GetTerm()),
		"epoch", fmt.Sprintf("%d.%d", s.GetConfVer(), s.GetVersion()),
		"rule", s.GetRule(),
		"joint", joint,
		"merging", merging,
		"size", cli.Bytes(s.GetSizeBytes()),
		"put", cli.Bytes(s.GetPutBytes()),
		"load", render.LoadLine(s.GetLoad()),
		"hot key", hot,
		"split or merged", changed)
	text += "\n" + replicaColumns(s).Text(d.GetReplicas())
	for _, r := range d.GetReplicas() {
		if len(r.GetProgress()) > 0 {
			text += fmt.Sprintf("\nas the leader on %s sees them\n", render.NodeName(r.GetNodeId())) + followerColumns(s, r).Text(r.GetProgress())
		}
	}
	return text
}

// stateOf returns the Raft state of a replica with its lease and sleep state, or the reason why it has none.
func stateOf(r *sharddv1.ReplicaStatus) string {
	switch {
	case r.GetError() != "":
		return "no answer: " + r.GetError()
	case r.GetFaulted() != "":
		return "FAULTED: " + r.GetFaulted()
	case r.GetUninitialised():
		return "empty, waits for a snapshot"
	}
	state := r.GetRaftState()
	if r.GetLease() {
		state += ", leased"
	}
	if r.GetAsleep() {
		state += ", asleep"
	}
	return state
}

func replicaName(s *sharddv1.ShardInfo, id uint64) string {
	return fmt.Sprintf("%s/%d", render.ShardName(s.GetShardId()), id)
}

// logBounds is the first and last index of a log, or that it holds nothing.
func logBounds(r *sharddv1.ReplicaStatus) string {
	if r.GetFirstIndex() > r.GetLastIndex() {
		return fmt.Sprintf("empty at %d", r.GetLastIndex())
	}
	return fmt.Sprintf("%d-%d", r.GetFirstIndex(), r.GetLastIndex())
}

type replica = *sharddv1.ReplicaStatus

func replicaColumns(s shard) render.Columns[replica] {
	return render.Columns[replica]{
		{Header: "REPLICA", Value: func(r replica) string { return replicaName(s, r.GetReplicaId()) }},
		{Header: "NODE", Value: func(r replica) string { return render.NodeName(r.GetNodeId()) }},
		{Header: "ROLE", Value: replica.GetRole},
		{Header: "STATE", Value: stateOf, LastIf: func(r replica) bool { return r.GetError()+r.GetFaulted() != "" }},
		{Header: "TERM", Value: func(r replica) string { return fmt.Sprint(r.GetTerm()) }, LastIf: replica.GetUninitialised},
		{Header: "COMMIT", Value: func(r replica) string { return fmt.Sprint(r.GetCommit()) }},
		{Header: "APPLIED", Value: func(r replica) string { return fmt.Sprint(r.GetApplied()) }},
		{Header: "LOG", Value: logBounds},
		{Header: "LOG SIZE", Value: func(r replica) string { return cli.Bytes(r.GetLogBytes()) }},
		{Header: "DATA", Value: func(r replica) string { return cli.Bytes(r.GetDataBytes()) }},
	}
}

type follower = *sharddv1.FollowerProgress

// followerColumns show the replicas as the leader sees them. LAG counts Raft log entries.
func followerColumns(s shard, leader replica) render.Columns[follower] {
	return render.Columns[follower]{
		{Header: "REPLICA", Value: func(p follower) string { return replicaName(s, p.GetReplicaId()) }},
		{Header: "STATE", Value: follower.GetState},
		{Header: "MATCH", Value: func(p follower) string { return fmt.Sprint(p.GetMatch()) }},
		{Header: "NEXT", Value: func(p follower) string { return fmt.Sprint(p.GetNext()) }},
		{Header: "LAG", Value: func(p follower) string { return fmt.Sprint(leader.LastIndex - min(p.Match, leader.LastIndex)) }},
		{Header: "SNAPSHOT", Value: func(p follower) string { return fmt.Sprint("at ", p.GetPendingSnapshot()) },
			OnlyIf: func(p follower) bool { return p.GetPendingSnapshot() > 0 }},
		{Header: "ACTIVE", Value: func(p follower) string { return render.Either(p.GetRecentActive(), "yes", "no") }},
	}
}

// eventJSON is one event in the history of a shard.
type eventJSON struct {
	Time   string `json:"time"` // RFC 3339, the clock of the node that led the meta shard
	Kind   string `json:"kind"`
	Detail string `json:"detail,omitempty"`
	Other  string `json:"other_shard,omitempty"`
}

func newShardsLog(o *env.Conn) *cobra.Command {
	var limit uint32
	c := &cobra.Command{
		Use:   "log SHARD",
		Short: "Show the event history of a shard: splits, merges, moves and leaders",
		Long: `Show the event history of a shard, oldest first: its splits, merges, replicas and leaders. The cluster keeps only a
limited history. The command also works for a shard that was merged into another. It does not show the Raft log.`,
		Example: "  shardctl shards log s12",
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("shard", "s", func(ctx context.Context, a *admin.Client, c *cobra.Command, id uint64, asJSON bool) error {
			events, err := a.ShardLog(ctx, id, limit)
			if err != nil {
				return err
			}
			return render.PrintList(c, asJSON, events, toEventJSON, eventColumns)
		}),
	}
	c.Flags().Uint32Var(&limit, "limit", 0, "maximum number of events to show; 0 means 100")
	return c
}

func toEventJSON(e *sharddv1.ShardEvent) eventJSON {
	j := eventJSON{Time: render.RFC3339(e.GetUnixMs()), Kind: e.GetKind(), Detail: e.GetDetail()}
	j.Other = render.Optional(e.GetOtherShardId(), render.ShardName)
	return j
}

func newShardsTransfer(o *env.Conn) *cobra.Command {
	var to string
	c := &cobra.Command{
		Use:     "transfer-leader SHARD --to NODE",
		Short:   "Transfer the leadership of a shard to another node",
		Example: "  shardctl shards transfer-leader s7 --to n2",
		Args:    cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			shard, err := input.ID("shard", "s", args[0])
			if err != nil {
				return err
			}
			if to == "" {
				return cli.Usagef("--to is not set: name a node that holds a replica (`shardctl shards show %s`)", args[0])
			}
			node, err := env.NodeID(c, o, to)
			if err != nil {
				return err
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.TransferLeader(ctx, shard, node)
				if err != nil {
					return err
				}
				name, before, now := render.ShardName(shard), render.NodeName(r.GetFromNode()), render.NodeName(r.GetToNode())
				out := map[string]any{"shard": name, "from": before, "to": now, "term": r.GetTerm()}
				if r.GetFromNode() == r.GetToNode() {
					return render.Printf(c, o.JSON(), out, "%s: already led by %s\n", name, now)
				}
				return render.Printf(c, o.JSON(), out, "%s: led by %s, before by %s\n", name, now, before)
			})
		},
	}
	c.Flags().StringVar(&to, "to", "", "node that becomes the leader, such as n2")
	return c
}

func newShardsThaw(o *env.Conn) *cobra.Command {
	return &cobra.Command{
		Use:   "thaw SHARD",
		Short: "Unfreeze a shard after a failed merge",
		Long: `Unfreeze a shard after a failed merge. During a merge into its left neighbour, a shard is frozen and serves no reads or
writes. Its leader unfreezes it automatically if the merge fails. This command does that at once, and aborts a merge
that is in progress.

The command is always safe, because it first confirms that the merge has not committed and never will. It asks the left
neighbour, which aborts the merge if it is still undecided. If that neighbour no longer exists, the command asks the
current left neighbour, and then every node with a replica of SHARD. If none of them knows the outcome, nothing changes,
and the error names the node that is needed.`,
		Example: "  shardctl shards thaw s13",
		Args:    cobra.ExactArgs(1),
		RunE: o.RunOnID("shard", "s", func(ctx context.Context, a *admin.Client, c *cobra.Command, shard uint64, asJSON bool) error {
			r, err := a.ThawShard(ctx, shard)
			if err != nil {
				return err
			}
			out := map[string]any{"shard": render.ShardName(shard), "thawed": r.GetThawed()}
			text := "was not frozen"
			if r.GetThawed() {
				out["merging_into"] = render.ShardName(r.GetIntoShardId())
				text = "takes reads and writes again; its merge into " + render.ShardName(r.GetIntoShardId()) + " was aborted"
			}
			return render.Printf(c, asJSON, out, "%s: %s\n", render.ShardName(shard), text)
		}),
	}
}

var eventColumns = render.Columns[*sharddv1.ShardEvent]{
	{Header: "TIME", Value: func(e *sharddv1.ShardEvent) string { return render.LocalTime(e.GetUnixMs()) }},
	{Header: "AGE", Value: func(e *sharddv1.ShardEvent) string { return render.Age(e.GetUnixMs(), time.Now()) }},
	{Header: "EVENT", Value: func(e *sharddv1.ShardEvent) string { return strings.ReplaceAll(e.GetKind(), "-", " ") }},
	{Header: "OTHER", Value: func(e *sharddv1.ShardEvent) string { return cmp.Or(toEventJSON(e).Other, "-") }},
	{Header: "DETAIL", Value: func(e *sharddv1.ShardEvent) string { return render.Printable(e.GetDetail()) }},
}
