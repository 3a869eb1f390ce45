package snapshotter

import (
	"fmt"
	"sync"

	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
)

// Room on the receiver's disk. What all snapshots under way have announced and not brought yet is taken for used. A new
// replica could be on another store: it must leave the low limit free, below which this one gives its leaderships away and
// its leaders refuse writes. A voter can be nowhere else, and its shard is short of a replica until it has caught up, so
// it may go below that. It stays in the upper half of what is above the critical limit: under that the store follows no
// log any more, and the repair of one shard would cost all others a replica. What was granted is held to the same, should
// the disk fill up by other means meanwhile; what was staged is deleted then.

// room is what the snapshots that are being received were promised of the disk, and have not brought yet.
type room struct {
	sync.Mutex
	coming uint64
}

// takeRoom promises a snapshot room for total bytes, of which it may have brought some, or says why there is none. Whoever is
// told so has taken nothing, and does no harm to what is under way.
func (s *Service) takeRoom(sn *session, m *engine.SnapshotMeta, total uint64) *refusal {
	_, free, low, critical := s.cfg.Engine.Space()
	limit, name := low, "low limit"
	if rep, ok := m.Desc.Replica(m.To); ok && rep.Role != base.RoleLearner {
		limit, name = voterLimit(low, critical), voterLimitName
	}
	s.room.Lock()
	defer s.room.Unlock()
	promise := total - min(total, sn.bytes)
	coming := s.room.coming - sn.promised + promise
	if no := s.noRoom(free, limit, coming, name); no != nil {
		return no
	}
	s.room.coming, sn.promised = coming, promise
	return nil
}

// keepsRoom says why what is under way does not fit any more, nil if it does.
func (s *Service) keepsRoom() *refusal {
	_, free, low, critical := s.cfg.Engine.Space()
	s.room.Lock()
	defer s.room.Unlock()
	return s.noRoom(free, voterLimit(low, critical), s.room.coming, voterLimitName)
}

// leaveRoom takes n bytes off what a snapshot was promised: they are on disk, or will not come.
func (s *Service) leaveRoom(sn *session, n uint64) {
	s.room.Lock()
	defer s.room.Unlock()
	n = min(n, sn.promised)
	sn.promised -= n
	s.room.coming -= n
}

const voterLimitName = "limit for voters that catch up"

func voterLimit(low, critical uint64) uint64 { return critical + (low-critical)/2 }

func (s *Service) noRoom(free, limit, coming uint64, name string) *refusal {
	if free >= limit && free-limit >= coming {
		return nil
	}
	return &refusal{code: declinedSpace, wait: retryFull, noRoom: true, reason: fmt.Sprintf(
		"%s has too little disk space: %d bytes are free, snapshots in progress will take %d, and %d must stay free (%s)",
		s.cfg.Store, free,
		coming, limit, name)}
}

// lacksRoom is an error of the Target that says whether another store would do.
type lacksRoom interface{ LacksRoom() bool }
