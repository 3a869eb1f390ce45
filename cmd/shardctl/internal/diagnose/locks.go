package diagnose

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/input"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

const (
	mostLocks = 1000
	// stuckAfter is the age from which a lock gets advice. Recovery has ended an ordinary batch long before.
	stuckAfter = 5 * time.Second
)

func newLocks(o *env.Conn) *cobra.Command {
	var key string
	var limit uint32
	c := &cobra.Command{
		Use:   "locks [SHARD]",
		Short: "Show the locks of transactions, and the requests that wait for them",
		Long: `Show the locks of transactions, and the requests that wait for them, oldest first. A batch across several shards locks
its keys while it commits. It takes exclusive locks on the keys that it writes, and shared locks on the keys that it
only reads.

  held        BATCH holds the lock; the node COORDINATOR runs the batch for CLIENT
  preparing   the lock is being replicated through the shard's Raft log
  locked      CLIENT's open transaction BATCH has locked the key; only writers and other locks wait
  claimed     a batch has reserved the key after conflicts, for at most 5 s; only writers wait
  put waits   a request waits for BATCH; if no batch is shown, it waits for a claim or an earlier request

A transaction loses its locks 5 s after its client has died. If a coordinator dies, the shards resolve its batches
within seconds. A held lock that lasts longer belongs to a batch that involves a shard without a quorum. No command can
break such a lock, because the batch may have committed. Bring that shard back instead.

One reachable endpoint is enough. Keys that you may not read are hidden, and only admins see the clients.`,
		Example: "  shardctl locks\n  shardctl locks s12 -o json\n  shardctl locks --key account/ada",
		Args:    cobra.MaximumNArgs(1),
		RunE: func(c *cobra.Command, args []string) (err error) {
			if limit < 1 || limit > mostLocks {
				return cli.Usagef("--limit %d: want 1 to %d", limit, mostLocks)
			}
			req := &sharddv1.ListLocksRequest{Limit: limit}
			if len(args) > 0 {
				if req.ShardId, err = input.ID("shard", "s", args[0]); err != nil {
					return cli.Fail(cli.ExitUsage, "To ask about a key, pass --key.", "%w", err)
				}
			}
			if c.Flags().Changed("key") {
				if req.Key, err = lockKey(key); err != nil {
					return err
				}
			}
			return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
				r, err := a.ListLocks(ctx, req)
				if err != nil {
					return err
				}
				return render.Print(c, o.JSON(), toLocksJSON(r), nil, locksText(r, ""))
			})
		},
	}
	c.Flags().StringVar(&key, "key", "", "show only locks on this key, written as shardctl prints it")
	c.Flags().Uint32Var(&limit, "limit", 100, fmt.Sprintf("show at most this many, up to %d", mostLocks))
	return c
}

// lockKey reads the key whose locks are asked for.
func lockKey(arg string) ([]byte, error) {
	key, err := cli.Unquote(arg)
	if err != nil {
		return nil, cli.Usagef("%w", err)
	}
	if len(key) == 0 || len(key) > base.MaxKeySize {
		return nil, cli.Usagef("key of %d bytes, want 1 to %d", len(key), base.MaxKeySize)
	}
	return key, nil
}

// lockJSON is the keys that one request holds, or waits for, in one shard.
type lockJSON struct {
	Shard       string           `json:"shard"`
	SeenBy      string           `json:"seen_by"`
	Leader      bool             `json:"leader"` // false: that node knows of no leader, and may be behind
	State       string           `json:"state"`
	Operation   string           `json:"operation"`
	AgeMS       uint64           `json:"age_ms"`
	Keys        []lockedKeysJSON `json:"keys"`
	MoreKeys    uint32           `json:"more_keys"`
	Batch       string           `json:"batch,omitempty"`
	Transaction string           `json:"transaction,omitempty"` // that holds or wants the lock
	Coordinator string           `json:"coordinator,omitempty"`
	Client      string           `json:"client,omitempty"`
}

// lockedKeysJSON is a key, or else a range, whose open ends are left out.
type lockedKeysJSON struct {
	Mode  string           `json:"mode"`
	Key   string           `json:"key,omitempty"`
	Start string           `json:"start,omitempty"`
	End   string           `json:"end,omitempty"`
	Plain render.PlainJSON `json:"plain"`
}

func toLocksJSON(r *sharddv1.ListLocksResponse) map[string]any {
	return map[string]any{"locks": render.ListOf(r.GetLocks(), toLockJSON), "more_locks": r.GetTruncated(),
		"unreachable_nodes": render.ListOf(r.GetUnreachableNodes(), render.NodeName)}
}

func toLockJSON(l *sharddv1.Lock) lockJSON {
	j := lockJSON{Shard: render.ShardName(l.GetShardId()), SeenBy: render.NodeName(l.GetNodeId()), Leader: l.GetLeader(), State: l.GetState(),
		Operation: l.GetOperation(), AgeMS: l.GetAgeMs(), Keys: render.ListOf(l.GetKeys(), toLockedKeysJSON), MoreKeys: l.GetMoreKeys(),
		Client: l.GetClient()}
	if l.GetTransactionId() != 0 {
		j.Transaction = fmt.Sprintf("%016x", l.GetTransactionId())
	}
	if l.GetBatchId() != 0 {
		j.Batch = fmt.Sprintf("%016x", l.GetBatchId())
	}
	j.Coordinator = render.Optional(l.GetCoordinator(), render.NodeName)
	return j
}

func toLockedKeysJSON(k *sharddv1.LockedKeys) lockedKeysJSON {
	mode := render.Either(k.GetExclusive(), "exclusive", "shared")
	if len(k.GetEnd()) == 0 {
		return lockedKeysJSON{Mode: mode, Key: render.UserKey(k.GetStart()), Plain: render.PlainJSON{}.With("key", k.GetStart())}
	}
	return lockedKeysJSON{Mode: mode, Start: render.UserKey(k.GetStart()), End: render.UserKey(k.GetEnd()), Plain: render.PlainRange(k.GetStart(), k.GetEnd())}
}

// lockRow is a line of the list. Only the first line of a lock has its holder.
type lockRow struct{ shard, state, age, batch, coordinator, client, mode, keys string }

// rows has a line for each key or range.
func (l lockJSON) rows() (rows []lockRow) {
	row := lockRow{shard: l.Shard, state: render.Either(l.State == "waiting", l.Operation+" waits", l.State),
		age: render.Duration(render.Millis(l.AgeMS)), batch: cmp.Or(l.Batch, "-"), coordinator: cmp.Or(l.Coordinator, "-"),
		client: cmp.Or(cli.Truncate(l.Client, render.KeyWidth), "-")}
	for _, k := range l.Keys {
		row.mode, row.keys = k.Mode, cli.Truncate(k.Key, render.KeyWidth)
		if k.Key == "" {
			row.keys = cli.Truncate(cmp.Or(k.Start, "first"), render.KeyWidth) + " .. " + cli.Truncate(cmp.Or(k.End, "last"), render.KeyWidth)
		}
		rows, row = append(rows, row), lockRow{}
	}
	if l.MoreKeys > 0 {
		row.keys = fmt.Sprintf("and %d more", l.MoreKeys)
		rows = append(rows, row)
	}
	return rows
}

func locksText(r *sharddv1.ListLocksResponse, indent string) string {
	var rows []lockRow
	for _, l := range r.GetLocks() {
		rows = append(rows, toLockJSON(l).rows()...)
	}
	text := lockColumns.Indented(rows, indent)
	if len(rows) == 0 {
		text = indent + render.Either(len(r.GetUnreachableNodes()) > 0, "the nodes that responded have no locks\n",
			"no key is locked, and no request is waiting\n")
	}
	for _, note := range lockNotes(r) {
		text += "\n" + indent + strings.Join(cli.Wrap(note, cli.Width-len(indent)), "\n"+indent) + "\n"
	}
	return text
}

// lockNotes says what a list lacks, and what to do.
func lockNotes(r *sharddv1.ListLocksResponse) (notes []string) {
	var leaderless []string
	stuck := false
	for _, l := range r.GetLocks() {
		stuck = stuck || l.GetState() == "held" && render.Millis(l.GetAgeMs()) >= stuckAfter
		if name := render.ShardName(l.GetShardId()); !l.GetLeader() && !slices.Contains(leaderless, name) {
			leaderless = append(leaderless, name)
		}
	}
	if r.GetTruncated() {
		notes = append(notes, "There are more locks. Narrow the list with a shard or --key, or raise --limit.")
	}
	if nodes := r.GetUnreachableNodes(); len(nodes) > 0 {
		notes = append(notes, "No response from "+render.NodeNames(nodes)+": locks in the shards with a leader there are not listed.")
	}
	if len(leaderless) > 0 {
		notes = append(notes, "The locks of "+strings.Join(leaderless, " ")+" come from a replica without a known leader, and may have "+
			"been released.")
	}
	if stuck {
		notes = append(notes, "A lock that lasts for seconds usually belongs to a batch that involves a shard without a quorum. It is "+
			"released when that shard is back. `shardctl health` shows what is wrong.")
	}
	return notes
}

var lockColumns = render.Columns[lockRow]{
	{Header: "SHARD", Value: func(l lockRow) string { return l.shard }},
	{Header: "STATE", Value: func(l lockRow) string { return l.state }},
	{Header: "FOR", Value: func(l lockRow) string { return l.age }},
	{Header: "BATCH", Value: func(l lockRow) string { return l.batch }},
	{Header: "COORDINATOR", Value: func(l lockRow) string { return l.coordinator }},
	{Header: "CLIENT", Value: func(l lockRow) string { return l.client }},
	{Header: "MODE", Value: func(l lockRow) string { return l.mode }},
	{Header: "KEYS", Value: func(l lockRow) string { return l.keys }},
}
