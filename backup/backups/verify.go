package backups

import (
	"cmp"
	"context"
	"fmt"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/internal/longjob"
)

// Package backup verifies what a location has. This file adds what only the cluster knows: which backups are its own, whether all
// nodes see them, and how far its archive must reach.

// VerifyBackup implements BackupService.
func (s *Service) VerifyBackup(ctx context.Context, req *pb.VerifyBackupRequest) (resp *pb.VerifyBackupResponse, err error) {
	err = s.withStorage(req.Url, func(st backup.Storage) (err error) {
		resp, err = backup.VerifyFor(ctx, st, req, func(m *backup.Manifest) bool { return s.hasMade(ctx, m) })
		if err != nil || resp.NextFile < resp.Backup.Files || resp.Archive.GetRound() != resp.Archive.GetLast() {
			return err
		}
		if unseen := s.CheckNodes(ctx, req.Url, resp.Backup.Id); isFinal(unseen) {
			backup.AddWarning(resp, "a restore in this cluster may fail: "+longjob.Text(unseen))
		}
		if len(resp.Problems) > 0 {
			return nil
		}
		return s.verifyTail(ctx, st, resp)
	})
	return resp, err
}

// hasMade reports whether a backup is known to be this cluster's.
func (s *Service) hasMade(ctx context.Context, m *backup.Manifest) bool {
	if m.Cluster != s.cfg.Cluster.String() {
		return false
	}
	created, err := s.clusterCreated(ctx)
	return err == nil && isMadeSince(m.ID, m.Origin.InitMS, created, s.time.read().Now)
}

// verifyTail finds an archive that ends earlier than the catalog says, or is gone. The destination alone cannot show that.
func (s *Service) verifyTail(ctx context.Context, st backup.Storage, resp *pb.VerifyBackupResponse) error {
	c, err := s.read(ctx)
	if err != nil {
		backup.AddWarning(resp, "the end of the archive was not compared with the cluster: "+longjob.Text(err))
		return nil
	}
	verified := resp.Archive.GetTimeline()
	past := find(c.PastTimelines, func(p *pb.PastTimeline) bool { return p.Timeline == verified })
	if past != nil && s.isAt(past.Url, st) {
		loss, err := lostRounds(ctx, st, past.Timeline, past.Round-1) // the last one may never have been published
		if err != nil {
			return err
		}
		if loss != "" {
			resp.Problems = append(resp.Problems, loss)
		}
	}
	a := c.Archive
	if a == nil || !s.isAt(a.Target.Url, st) {
		return nil
	}
	loss, err := lostRounds(ctx, st, a.Timeline, a.StoredRound)
	mayBeBase := verified == 0 && resp.Backup.Schedule == a.Schedule // the round that named it may be among the lost ones
	switch {
	case loss != "" && (verified == a.Timeline || mayBeBase):
		resp.Problems = append(resp.Problems, loss)
		resp.Archive = cmp.Or(resp.Archive, &pb.VerifiedRounds{Timeline: a.Timeline})
	case loss != "" || a.Loss != "":
		backup.AddWarning(resp, "other times of the archive cannot be restored: "+cmp.Or(loss, a.Loss))
	}
	return err
}

// isAt reports whether a URL names a location, however it is spelled.
func (s *Service) isAt(url string, st backup.Storage) (same bool) {
	_ = s.withStorage(url, func(other backup.Storage) error { // one that cannot be opened is another
		same = other.URL() == st.URL()
		return nil
	})
	return same
}

// lostRounds describes the rounds up to stored that are missing at the end of a timeline, or returns "".
func lostRounds(ctx context.Context, st backup.Storage, timeline, stored uint64) (string, error) {
	last, err := backup.CountRounds(ctx, st, backup.Timeline(timeline))
	if err != nil || last >= stored {
		return "", err
	}
	return fmt.Sprintf("%s has lost the rounds %d to %d of timeline %s", st.URL(), last+1, stored, backup.Timeline(timeline)), nil
}
