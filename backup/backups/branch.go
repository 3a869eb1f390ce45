package backups

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
)

// A copy of a cluster, such as a snapshot of its disks that is started for a drill, has the same id, init and schedules. Left to
// itself, it would count its backups with those of its original, and push them out. So would a cluster that has started from old disks,
// although the later backups have the only copy of its lost writes (B9).
//
// The catalog lists the recent jobs, and ids only rise. So a backup of this cluster whose id lies among or above those of the jobs, but
// which no job has made, comes from another writer. The cluster then begins a new branch, which is a random name that its manifests
// carry from then on. Retention deletes only the backups of the present branch, and a restore does not choose between branches.
//
// Neither writer can tell which is the original: the copy may well make its first backup before the original makes its next. So both
// leave the common branch. The one that notices second may find only backups of the other's new branch, which is why a branch names its
// parent. Nobody deletes the backups of the common branch, and health names them until an operator does.

// branch returns the branch of the cluster's new backups.
func (c catalog) branch() backup.Branch { return backup.Branch{ID: c.Branch, Parent: c.ParentBranch} }

// mayHaveMade is false for a backup that no job has finished, although the catalog would list that job.
func (c catalog) mayHaveMade(id string) bool {
	if len(c.Jobs) == 0 || id < c.Jobs[0].Id {
		return true
	}
	state := c.job(id).GetState()
	return state == finishing || state == done
}

// isForeign reports whether a backup is known to come from another writer. A job may fail after it has stored its manifest, for
// example if the response is lost. A copy may also finish a job that fails here, but does so from another view.
func (c catalog) isForeign(m *backup.Manifest) bool {
	j := c.job(m.ID)
	return !c.mayHaveMade(m.ID) && (j == nil || !isOfView(m, j.Progress.GetViewId()))
}

// checkBranch returns the cluster's branch. It begins a new one if any of the listed backups shows a second writer of the present one.
func (s *Service) checkBranch(ctx context.Context, st backup.Storage, ids []string) (backup.Branch, error) {
	manifests := make(map[string]*backup.Manifest)
	before, err := s.read(ctx)
	if err != nil {
		return backup.Branch{}, err
	}
	for _, id := range slices.DeleteFunc(slices.Clone(ids), before.mayHaveMade) {
		m, err := backup.ReadManifest(ctx, st, id)
		switch {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, backup.ErrDamaged), errors.Is(err, backup.ErrLocation): // retention spares it too
		case err != nil:
			return backup.Branch{}, err
		case m.Cluster == s.cfg.Cluster.String() && m.Branch.Meets(before.Branch):
			manifests[id] = m
		}
	}
	if len(manifests) == 0 {
		return before.branch(), nil
	}
	created, err := s.clusterCreated(ctx)
	if err != nil {
		return backup.Branch{}, err
	}
	var branch backup.Branch
	var foreign string
	err = s.update(ctx, func(c catalog) error { // a job may have finished since the first read
		foreign = ""
		for id, m := range manifests {
			if c.isForeign(m) && m.Origin.InitMS == unixMS(created) && m.Branch.Meets(c.Branch) {
				foreign = max(foreign, id)
			}
		}
		if foreign != "" {
			c.Branch, c.ParentBranch = rand.Text()[:8], c.Branch
		}
		branch = c.branch()
		return nil
	})
	if err == nil && foreign != "" {
		s.cfg.Logger.Warn("a copy of this cluster or its original has made a backup, so the earlier backups no longer expire",
			"url", st.URL(), "backup", foreign, "new_branch", branch.ID)
	}
	return branch, err
}

// branch is checkBranch for all backups at the job's location.
func (j *job) branch(ctx context.Context, location backup.Storage) (backup.Branch, error) {
	ids, err := backup.IDs(ctx, location)
	if err != nil {
		return backup.Branch{}, err
	}
	return j.s.checkBranch(ctx, location, ids)
}

// withoutOtherBranches leaves out the backups of other branches, and notes for Warning how many a schedule has. The bases of a timeline
// stay, because the timeline knows its writer (H10).
func (p *pruner) withoutOtherBranches(sc *pb.BackupSchedule, list []*pb.BackupInfo) (rest []*pb.BackupInfo) {
	var spared int
	for _, b := range list {
		isBase := slices.ContainsFunc(p.histories, func(h *backup.History) bool { return h.HasBase(b.Id) })
		if isBase || b.Branch == p.branch.ID {
			rest = append(rest, b)
		} else if b.ClusterId == p.s.cfg.Cluster.String() && b.Schedule == sc.Name {
			spared++
		}
	}
	p.s.mu.Lock()
	defer p.s.mu.Unlock()
	p.s.mu.spared[sc.Name] = spared
	return rest
}

// Warning returns what an operator should do about backups, unless that is in Trouble, or "". Only the coordinator tells.
func (s *Service) Warning() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if problem := (catalog{s.mu.shown}).firstProblem(timeOf(s.nowMS()), func(*pb.StoredBackup) bool { return true }); problem != "" {
		return problem
	}
	for _, sc := range s.mu.shown.GetSchedules() {
		if n := s.mu.spared[sc.Name]; n > 0 {
			return fmt.Sprintf("a copy of this cluster or its original has run schedule %s too, so %d of its backups do not expire: "+
				"remove the schedule of the copy, and delete those that are not of branch %s once you no longer need them "+
				"(see `shardctl backup list`)", sc.Name, n, s.mu.shown.Branch)
		}
	}
	return ""
}
