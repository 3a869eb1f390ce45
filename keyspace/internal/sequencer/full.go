package sequencer

import (
	"context"
	"errors"
	"sync/atomic"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/internal/tail"
	"github.com/shardd/shardd/keyspace/rows"
	"github.com/shardd/shardd/router"
)

// At its quota and on a full disk, a keyspace rejects puts and new leases, and serves everything else.
//
// The shards decide whether a disk is full. They still accept the batch of a group that adds no data (see rows.Upkeep), but one put
// makes them refuse the whole group. The sequencer then evaluates the other requests of that group again. From then on it rejects
// requests that add data before they join a group, until the shards say that they have room.

// shortage is what a sequencer knows about a lack of space.
type shortage struct {
	disk      bool        // a shard has refused a batch, and has not had room since
	oversized atomic.Bool // likewise, for the size of the shard

	// tombstones is the size of the deletions at the revision tombstonesAt.
	tombstones, tombstonesAt int64
}

// evaluated is what a group remembers about a request, in case it has to be evaluated again.
type evaluated struct {
	reserved int64 // the request's memory before it was evaluated
	addsData bool
}

// atQuota reports whether the quota forbids puts and new leases.
//
// The deletions of the compacted revision stay until a later revision is compacted. If they alone fill the quota, no later revision
// could ever come. So they do not count while theirs is the only revision.
func (g *group) atQuota(ctx context.Context) bool {
	h, known := &g.head, &g.s.shortage
	if !h.Full() {
		return false
	}
	if _, purging := h.Cursor(); purging || h.Revision != h.Compacted {
		return true
	}
	if known.tombstonesAt != h.Revision {
		size := int64(0)
		for c, err := range g.s.keys.Rows.ScanChanges(ctx, rows.Position{Rev: h.Revision}, h.Revision, 0) {
			if err != nil {
				return true
			}
			if !c.Live() {
				size += rows.StoredSize(c.Key, 0)
			}
		}
		known.tombstones, known.tombstonesAt = size, h.Revision
	}
	return h.Bytes-known.tombstones >= h.Quota
}

// checkDisk refuses a request that adds data while a disk is full. It asks the shards about that at most once for each group.
//
// A change that needs several batches begins only if all of it fits. Once it is decided, nothing else can be written before it.
func (g *group) checkDisk(ctx context.Context, r *Request) error {
	known, large := &g.s.shortage, g.bytes > batchBytes
	if !known.disk && !large {
		return nil
	}
	if large {
		if err := g.s.checkLogCanClose(ctx); err != nil {
			return err
		}
	}
	if r.effect == tail.Relief {
		if large && g.steps > 0 && !g.s.keys.Rows.HasRoomToDelete(ctx, g.changes[len(g.changes)-int(g.steps):]) {
			return etcdpb.ErrNoSpace
		}
		return nil
	}
	if !g.probed {
		known.disk, g.probed = g.s.keys.Rows.DiskIsFull(ctx), true
	}
	if known.disk {
		return etcdpb.ErrNoSpace
	}
	return nil
}

// noteRefusal takes the reason for which a shard has refused new data, or nil.
func (s *sequencer) noteRefusal(err error) {
	switch {
	case errors.Is(err, router.ErrDiskFull):
		s.shortage.disk = true
	case errors.Is(err, router.ErrOverloaded):
		s.noteOversized()
	}
}

// retryRelief handles a group whose batch a shard has refused for its disk or size. It returns the requests that have to fail, and
// puts the others back into the queue. After any other outcome it returns all requests.
func (g *group) retryRelief(err error, served []*Request) (finished []*Request) {
	s := g.s
	if !rows.RefusesGrowth(err) || g.decided {
		return served
	}
	s.noteRefusal(err)
	var again []*Request
	grew := false
	for i, r := range served {
		if e := g.evaluated[i]; e.addsData || r.expiry {
			finished, grew = append(finished, r), grew || e.addsData
		} else {
			r.Memory.Resize(e.reserved)
			again = append(again, r)
		}
	}
	if !grew { // not even tombstones fit, so the purge needs groups without expiries
		s.expiryAfter = s.now() + expiryRetry
		return served
	}
	s.requeue(again)
	return finished
}
