package catalog

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/keyspace/rows"
)

// Limits are the settings of one keyspace.
type Limits struct {
	// QuotaBytes bounds the size of all versions. At the quota, the keyspace refuses puts and new leases. With 0, there is no quota.
	QuotaBytes int64
	// HistoryAge is the age at which revisions are compacted. With 0, nothing is compacted for its age.
	HistoryAge time.Duration
	Requests   rows.RequestLimits
}

// Info describes a keyspace.
type Info struct {
	Name   string
	Prefix []byte // of the user keys of its rows
	State  rows.State
	Limits
	Users rows.Users
	// ClusterID is what responses report as the id of the etcd cluster. It changes with each activation.
	ClusterID uint64
	Revision  int64
	Compacted int64 // -1 before the first compaction
	Bytes     int64
	// Sequencer is the node that last took over the keyspace, and Term counts such changes.
	Sequencer base.StoreID
	Term      uint64
	// DiskFull says that a shard of the keyspace refuses new data. Describe and CheckDisks set it.
	DiskFull bool

	inactive error // why State is not Active
	damaged  bool
}

// Full reports whether the keyspace has reached its quota.
func (i *Info) Full() bool {
	return i.State == rows.Active && i.QuotaBytes > 0 && i.Bytes >= i.QuotaBytes
}

// Problem says why the keyspace rejects some or all requests, and what to do about it. It returns "" if there is no problem.
func (i *Info) Problem() string {
	switch {
	case i.inactive != nil:
		return status.Convert(i.inactive).Message()
	case i.damaged:
		return fmt.Sprintf("keyspace %s has damaged rows, and requests that need them fail: see `shardctl keyspace check %[1]s`", i.Name)
	case i.DiskFull:
		return fmt.Sprintf("keyspace %s rejects puts, because disks that hold its shards are full: see `shardctl nodes list`, and free disk "+
			"space, add nodes, or delete keys and compact the history", i.Name)
	case i.Full():
		return fmt.Sprintf("keyspace %s has reached its quota and rejects puts: raise the quota with `shardctl keyspace set %[1]s --quota SIZE`, "+
			"or delete keys", i.Name)
	}
	return ""
}

// NewInfo describes a keyspace by its head.
func NewInfo(name string, r rows.Tables, h *rows.Head) Info {
	return Info{
		Name: name, Prefix: r.Prefix[1:], State: h.State, Limits: Limits{h.Quota, h.HistoryAge, h.Requests}, ClusterID: h.Birth,
		Revision: h.Revision, Compacted: h.Compacted, Bytes: h.Bytes, Sequencer: base.StoreID(h.Sequencer), Term: h.Term, Users: h.Users,
	}
}

// Describe describes a keyspace in any state.
func (s *Catalog) Describe(ctx context.Context, name string) (Info, error) {
	k, err := s.Locate(ctx, name)
	if err != nil {
		return Info{}, err
	}
	info := NewInfo(name, k.Rows, &k.Head)
	if info.damaged = k.Catalog.Damaged; info.State != rows.Active {
		info.inactive, info.Sequencer = k.ErrInactive(), 0
	}
	s.CheckDisks(ctx, &info)
	return info, nil
}

// Names returns the names in the catalog, in order.
func (s *Catalog) Names(ctx context.Context) (names []string, err error) {
	catalog, err := s.Read(ctx)
	for _, c := range catalog {
		names = append(names, c.Name)
	}
	return names, err
}
