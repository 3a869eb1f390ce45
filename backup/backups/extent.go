package backups

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
)

// Extent returns the rounds that this cluster has written to a timeline, or to the current one if t is 0. Its error is a status.
func (s *Service) Extent(ctx context.Context, t backup.Timeline) (backup.Extent, error) {
	c, err := s.read(ctx)
	if err != nil {
		return backup.Extent{}, err
	}
	a, past := c.Archive, find(c.PastTimelines, func(p *pb.PastTimeline) bool { return p.Timeline == uint64(t) })
	switch {
	case a != nil && (t == 0 || uint64(t) == a.Timeline):
		return backup.Extent{
			URL: a.Target.Url, Timeline: backup.Timeline(a.Timeline), Last: a.StoredRound, Span: spanOf(a.Target), HasBase: a.Base != "",
			Overdue: s.overdue(a),
		}, nil
	case past != nil && past.Forked: // its last rounds may be those of another copy of the cluster
		err = status.Errorf(codes.OutOfRange, "timeline %s has ended (%s), and may have writes that the cluster has lost: "+
			"start again with all rows", t, past.Reason)
	case past != nil:
		return backup.Extent{URL: past.Url, Timeline: t, Last: past.Round, Ended: past.Reason}, nil
	case c.continuous() == nil:
		err = failedPrecondition("the cluster has no archive, from which a feed is read: start one with " +
			"`shardctl backup schedule set NAME URL --continuous`")
	case t == 0:
		err = status.Error(codes.Unavailable, "the archive has not begun yet: see `shardctl backup status`")
	default:
		err = status.Errorf(codes.OutOfRange, "the cursor belongs to timeline %s, which this cluster does not have: check the endpoints, "+
			"or start again with all rows", t)
	}
	return backup.Extent{}, err
}
