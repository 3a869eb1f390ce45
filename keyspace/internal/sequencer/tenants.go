package sequencer

import (
	"context"
	"time"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/shares"
	"github.com/shardd/shardd/keyspace/users"
)

// If a keyspace has several tenants, the last tenth of its quota is kept for the smaller ones. Keys have no owner, so a tenant is charged
// for the live keys that it may write. The history does not count, because the keyspace compacts that when it needs the room.
// The operator must ask for this with Node.UserShares, because it refuses puts that etcd would accept.
//
// Nothing of this is stored. A sequencer counts the keys once the keyspace is half full, one page in each group that a tenant adds to.

// tenants is what a sequencer knows about the tenants' use of the quota.
type tenants struct {
	version  uint64        // of the users
	sizes    *shares.Sizes // nil unless that version has several tenants
	nextWarn time.Duration // on the boot clock
}

// tenantGrowth is what tenants have added in one group.
type tenantGrowth struct {
	counted bool // the group has read its page
	total   int64
	added   map[*users.User]int64
	stored  map[*users.User]int64 // caches Sizes.Of
}

// checkShare refuses the request that has just been evaluated if it takes its user beyond its share of the quota.
func (g *group) checkShare(ctx context.Context, r *Request) error {
	quota, known, grown := g.head.Quota, &g.s.tenants, &g.grown
	if !g.s.host.UserShares || r.user.Unrestricted() || quota == 0 {
		return nil
	}
	growth := shares.Growth(g.changes[len(g.changes)-int(g.steps):]...)
	if growth <= 0 {
		return nil
	}
	if !grown.counted && g.head.Bytes >= quota/2 {
		if err := g.s.countTenants(ctx); err != nil { // one damaged row must not stop all writes
			g.s.host.Logger.Debug("cannot count the keys of tenants; will retry", "keyspace", g.s.host.Name, "err", err)
		}
		grown.counted = true
	}
	if grown.added == nil {
		grown.added, grown.stored = map[*users.User]int64{}, map[*users.User]int64{}
	}
	if grown.counted && known.sizes != nil {
		free := quota - known.sizes.Total() - grown.total - growth
		if free < quota/quotaMargin && grown.sizeOf(r.user, known.sizes)+growth > 3*free {
			g.s.warnOfShare(r.user)
			return etcdpb.ErrNoSpace
		}
	}
	grown.total += growth
	grown.added[r.user] += growth
	return nil
}

// sizeOf returns the size of a user's keys, with what the user has added in the group.
func (g *tenantGrowth) sizeOf(u *users.User, sizes *shares.Sizes) int64 {
	if _, ok := g.stored[u]; !ok {
		g.stored[u] = sizes.Of(u)
	}
	return g.stored[u] + g.added[u]
}

// countTenants counts one more page of keys. It begins again if the users have changed.
func (s *sequencer) countTenants(ctx context.Context) error {
	known := &s.tenants
	if known.version != s.head.Users.Version {
		known.sizes = nil
		t, err := s.host.UsersSince(ctx, s.head.Users.Version)
		if err != nil {
			return err
		}
		known.version = s.head.Users.Version
		if t.Tenants() > 1 {
			known.sizes = shares.NewSizes(t)
		}
	}
	if known.sizes == nil {
		return nil
	}
	return known.sizes.CountMore(ctx, s.keys.Rows)
}

// warnOfShare logs the cause of a refusal, because the client gets only etcd's fixed text.
func (s *sequencer) warnOfShare(u *users.User) {
	if s.now() < s.tenants.nextWarn {
		return
	}
	s.tenants.nextWarn = s.now() + time.Minute
	s.host.Logger.Warn("rejecting puts of a user that has used its share of the quota: delete some of its keys, or raise the "+
		"quota with `shardctl keyspace set`", "keyspace", s.host.Name, "user", u.Name())
}
