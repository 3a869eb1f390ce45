package catalog

import (
	"context"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/keyspace/rows"
)

// CheckDisks asks the shards of an active keyspace whether they accept new data, and sets info.DiskFull.
func (s *Catalog) CheckDisks(ctx context.Context, info *Info) {
	info.DiskFull = info.State == rows.Active && rows.Tables{Router: s.cfg.Router, Prefix: base.UserKey(info.Prefix)}.DiskIsFull(ctx)
}

// AllDisksAreFull reports whether every shard that can hold a keyspace refuses new data. It usually asks only one shard.
func (s *Catalog) AllDisksAreFull(ctx context.Context) bool {
	if refusing, _ := rows.Refusals(ctx, s.cfg.Router, rows.PrefixSpan(base.KeyspaceCatalogKey(""))); refusing == 0 {
		return false
	}
	refusing, shards := rows.Refusals(ctx, s.cfg.Router, rows.PrefixSpan([]byte(base.KeyspaceRoot)))
	return refusing == shards
}

// NoSpace reports whether the keyspace rejects puts and new leases, because of its quota or of a full disk.
func (i *Info) NoSpace() bool { return i.Full() || i.DiskFull }
