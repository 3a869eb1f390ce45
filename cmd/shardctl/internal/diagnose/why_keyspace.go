package diagnose

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/cmd/shardctl/internal/render"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/cli"
)

// keyspacesTimeout bounds the search for the keyspaces of a shard or a key. It reads shards, and those may be what is wrong.
const keyspacesTimeout = time.Second

// keyspacesOf returns the keyspaces whose rows may lie in a shard, or the keyspace of a key if key is not nil. It returns none if
// they cannot be read.
func keyspacesOf(ctx context.Context, a *admin.Client, shard uint64, key []byte) (names []string) {
	if key != nil && !bytes.HasPrefix(key, []byte(base.KeyspaceRoot)) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, keyspacesTimeout)
	defer cancel()
	all, _ := a.ListKeyspaces(ctx)
	start, end := base.UserKey(key), append(base.UserKey(key), 0)
	if key == nil && len(all) > 0 {
		resp, _ := a.DescribeShard(ctx, shard)
		start, end = resp.GetShard().GetStart(), resp.GetShard().GetEnd()
	}
	for _, k := range all {
		if prefix := base.UserKey([]byte(k.Prefix)); bytes.Compare(start, base.PrefixEnd(prefix)) < 0 && bytes.Compare(prefix, end) < 0 {
			names = append(names, k.Name)
		}
	}
	return names
}

// whyKeyspace explains the state of a keyspace and of its shards. If the keyspace cannot be read, it still explains the shards.
func whyKeyspace(c *cobra.Command, o *env.Conn, name string) error {
	if err := base.CheckKeyspaceName(name); err != nil {
		return cli.Usagef("%w", err)
	}
	return o.WithAdmin(c, func(ctx context.Context, a *admin.Client) error {
		half, cancel := context.WithTimeout(ctx, o.Timeout/2)
		resp, err := a.DescribeKeyspace(half, name)
		cancel()
		summary := "keyspace " + name + " cannot be read: it needs a leader for each of its shards, and for the shard of the catalog"
		if err == nil {
			summary = keyspaceSummary(resp.Keyspace)
		} else if !env.Retryable(err) {
			return err
		}
		var shards []*sharddv1.ShardInfo
		start := base.UserKey(base.KeyspacePrefix(name))
		end := base.PrefixEnd(start)
		for s, err := range a.ListShards(ctx) {
			if err != nil {
				return err
			}
			overlaps := func(start, end []byte) bool {
				return bytes.Compare(s.Start, end) < 0 && bytes.Compare(start, s.End) < 0
			}
			catalog := base.UserKey(base.KeyspaceCatalogKey(name))
			if overlaps(start, end) || resp == nil && overlaps(catalog, append(catalog, 0)) {
				shards = append(shards, s)
			}
		}
		out := map[string]any{"subject": name, "summary": summary, "shards": render.ListOf(shards, render.ToShardJSON)}
		return render.Printf(c, o.JSON(), out, "%s\n\nits shards; `shardctl why SHARD` explains each\n%s",
			strings.Join(cli.Wrap(render.Printable(summary), cli.Width), "\n"), keyspaceShardColumns.Indented(shards, "  "))
	})
}

var keyspaceShardColumns = render.Columns[*sharddv1.ShardInfo]{
	{Header: "SHARD", Value: func(s *sharddv1.ShardInfo) string { return render.ShardName(s.ShardId) }},
	{Header: "LEADER", Value: func(s *sharddv1.ShardInfo) string {
		return render.Either(s.Leader == 0, "none", render.NodeName(s.Leader))
	}},
	{Header: "KEYS", Value: render.KeyRange},
}

func keyspaceSummary(k *sharddv1.KeyspaceInfo) string {
	if k.Problem != "" {
		return k.Problem
	}
	size := cli.Bytes(uint64(k.Bytes)) + " and no quota"
	if k.QuotaBytes > 0 {
		size = render.PartOf(uint64(k.Bytes), uint64(k.QuotaBytes))
	}
	compaction := "Only its clients compact its history."
	if k.HistoryAgeMs > 0 {
		compaction = "It compacts revisions that are older than " + render.Duration(render.Millis(uint64(k.HistoryAgeMs))) + "."
	}
	return fmt.Sprintf("keyspace %s serves requests at revision %d, with %s. %s orders its writes. %s",
		k.Name, k.Revision, size, render.NodeName(k.SequencerNode), compaction)
}
