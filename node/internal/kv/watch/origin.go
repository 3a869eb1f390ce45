package watch

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// A cluster with certificates has the id of its CA, also if it was built again after it had lost its disks. So the id does not
// tell whether a reader has seen this cluster's writes. The time of init does, and cursors carry it as their origin (N6).

// originTimeout bounds the reads that check a reader's origin. The Go client waits 3 s for the first response.
const originTimeout = 2 * time.Second

var (
	errRebuilt    = errors.New("the cursor was created before the cluster was rebuilt")
	errOldVersion = errors.New("the version is older than the cluster")
)

// originOf returns the origin of a cluster that was created at a time in Unix milliseconds. It is never 0.
func originOf(createdMS uint64) uint32 { return uint32(createdMS%math.MaxUint32) + 1 }

// beginning is what a watch knows before its first poll.
type beginning struct {
	origin uint32 // of this cluster
	lost   error  // why the reader cannot go on from its positions; nil: it can
}

// checkOrigin finds out whether a reader's positions are of an earlier cluster. Its error is a status.
func (s *Service) checkOrigin(ctx context.Context, span wire.Span, c feed.Cursor) (beginning, error) {
	if err := s.enter(); err != nil {
		return beginning{}, err
	}
	defer s.running.Done()
	ctx, cancel := context.WithTimeout(ctx, originTimeout)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	created := s.createdMS.Load()
	// A recovery that makes a new meta shard sets a new time, which the reader may have learned from another node.
	if created == 0 || c.Origin != 0 && c.Origin != originOf(created) {
		var err error
		if created, err = s.cfg.CreatedMS(ctx); err != nil {
			return beginning{}, status.Errorf(codes.Unavailable,
				"%s cannot determine when the cluster was created; see `shardctl health`: %v",
				s.cfg.Node, err)
		}
		s.createdMS.Store(created)
	}
	b := beginning{origin: originOf(created)}
	if c.Origin != 0 && c.Origin != b.origin {
		b.lost = errRebuilt
		return b, nil
	}
	predates, err := s.predates(ctx, span, c.Positions, time.UnixMilli(int64(created)))
	if predates {
		b.lost = errOldVersion
	}
	return b, err
}

// predates reports whether a reader begins behind a version that was given out before the cluster was created. A version has no
// origin, so only its time can tell.
func (s *Service) predates(ctx context.Context, span wire.Span, positions feed.Map[feed.Position], created time.Time) (bool, error) {
	old := slices.ContainsFunc(positions, func(p feed.Piece[feed.Position]) bool {
		// 0 is the version of an absent key, and 1 the mark of a shard that was never written to.
		return p.Value.Phase == feed.NeedsStart && p.Value.Mark > 1 && p.Value.Mark < wire.TimestampAt(created)
	})
	if !old || created.After(s.cfg.Clock.Wall()) { // a clock was ahead at init
		return false, nil
	}
	if string(span.End) != string(span.Start)+"\x00" {
		return true, nil
	}
	// The key may have been written here by a leader whose clock was behind. If it exists, no deletion can be missed.
	resp, err := s.cfg.Router.Do(ctx, wire.Op{Code: wire.OpGet, Key: span.Start})
	if err != nil {
		return false, status.Errorf(codes.Unavailable, "read the watched key; see `shardctl health`: %v", err)
	}
	return resp.Code == wire.NotFound, nil
}
