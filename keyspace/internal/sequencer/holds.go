package sequencer

import (
	"maps"
	"math"
	"sync"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
)

// Near its quota, a keyspace keeps too little history for a long read. A request on any node can therefore *hold* the history: the
// sequencer then compacts for the quota only up to the held revision, and refuses puts if that leaves no room. A hold lives in the
// memory of the sequencer, and ends with its term. Readers still check the head afterwards (K4), so a lost hold only costs an attempt.
// Streams hold nothing, because their clients set the pace.

const (
	// maxHold bounds a hold, and thereby the time for which puts may be refused if its node dies.
	maxHold = time.Minute
	// maxHolds bounds the holds of one sequencer.
	maxHolds = maxQueue
)

// holds is the table of a sequencer's holds. It is safe for concurrent use.
type holds struct {
	mu   sync.Mutex
	byID map[uint64]heldRevision
}

type heldRevision struct {
	owner    string
	revision int64
	until    time.Duration // on the boot clock
}

// setHold adds, moves or releases a hold. timeout is how long its request may still take, or 0 if that has no limit.
func (s *sequencer) setHold(m *pb.HistoryHold, owner string, timeout time.Duration) error {
	defer ctxutil.Poke(s.wake)
	h, now := &s.holds, s.now()
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.byID, m.Id)
	maps.DeleteFunc(h.byID, func(_ uint64, held heldRevision) bool { return held.until <= now })
	own := 0
	for _, held := range h.byID {
		if held.owner == owner {
			own++
		}
	}
	switch {
	case m.Revision == 0:
		return nil
	case !withinShare(owner, own, maxHolds-len(h.byID)):
		return etcdpb.ErrTooManyRequests
	case h.byID == nil:
		h.byID = map[uint64]heldRevision{}
	}
	if timeout == 0 || timeout > maxHold {
		timeout = maxHold
	}
	h.byID[m.Id] = heldRevision{owner, m.Revision, now + timeout}
	return nil
}

// oldest returns the hold of the lowest revision. If there is none, the revision of the result is above all others.
func (h *holds) oldest(now time.Duration) heldRevision {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := heldRevision{revision: math.MaxInt64}
	for _, held := range h.byID {
		if held.until > now && held.revision < found.revision {
			found = held
		}
	}
	return found
}
