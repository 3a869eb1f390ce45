package keyspace

import (
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/ctxutil"
)

// Near its quota, a keyspace keeps too little history for a long read. A request on any node can therefore *hold* the history: the
// sequencer then compacts for the quota only up to the held revision, and refuses puts if that leaves no room. A hold lives in the
// memory of the sequencer, and ends with its term. Readers still check the head afterwards (K4), so a lost hold only costs an attempt.

const (
	// maxHold bounds a hold, and thereby the time for which puts may be refused if its node dies.
	maxHold = time.Minute
	// maxHolds bounds the holds of one sequencer.
	maxHolds = maxQueue
)

// historyHold is the hold of one request. It holds nothing until take is called.
type historyHold struct {
	k  *Keyspace
	id uint64 // 0 unless a sequencer may know the hold
}

// take holds a revision instead of any that was held before. A compaction may be in flight, so the hold protects only revisions
// that are read from the head or committed after take has returned.
func (h *historyHold) take(ctx context.Context, revision int64) error {
	if h.id == 0 {
		h.id = rand.Uint64() | 1
	}
	_, err := h.k.sequence(ctx, pb.SequencerCall_KIND_HOLD_HISTORY, &pb.HistoryHold{Id: h.id, Revision: revision}, 0)
	if status.Code(err) == codes.Unimplemented { // a sequencer of an older release never compacts for the quota
		return nil
	}
	return err
}

// release ends the hold in the background.
func (h *historyHold) release() {
	if h.id == 0 {
		return
	}
	k, end := h.k, &pb.HistoryHold{Id: h.id}
	k.service.tasks.start(func() {
		ctx, cancel := context.WithTimeout(k.ctx, findTimeout)
		defer cancel()
		_, _ = k.sequence(ctx, pb.SequencerCall_KIND_HOLD_HISTORY, end, 0) // otherwise the hold expires
	})
}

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
		return errTooManyRequests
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
