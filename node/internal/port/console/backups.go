package console

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/redact"
)

// backupsView is the catalog of backups. It names its fields one by one, so that nothing secret is passed on by accident.
type backupsView struct {
	// NowMS is the time on this node, so that the ages do not depend on the browser's clock.
	NowMS int64 `json:"now_unix_ms"`
	// LastGoodMS is the time of the data in the newest backup of all keys that the meta leader has found in the storage.
	LastGoodMS uint64         `json:"last_good_unix_ms"`
	Schedules  []scheduleRow  `json:"schedules"`
	Jobs       []backupRow    `json:"jobs"`             // newest first
	Newest     *storedRow     `json:"newest,omitempty"` // that backup
	Stored     []storedRow    `json:"stored"`
	Archive    *continuousRow `json:"archive,omitempty"`
	Standby    *continuousRow `json:"standby,omitempty"`
}

// continuousRow is the archive of a continuous schedule, or a standby.
type continuousRow struct {
	URL      string `json:"url"`
	State    string `json:"state"`
	MomentMS uint64 `json:"restore_point_unix_ms"`
	Error    string `json:"error"`
}

// backupTarget says what is backed up, and where. A node rejects a URL with credentials or parameters before it stores it.
type backupTarget struct {
	URL   string `json:"url"`
	Start string `json:"start"`
	End   string `json:"end"`
}

func targetOf(s *pb.BackupSpec) backupTarget {
	return backupTarget{s.GetUrl(), keyText(base.UserKey(s.GetStartKey())), keyText(base.UserKey(s.GetEndKey()))}
}

// storedRow is what the storage had of a target when it was last checked.
type storedRow struct {
	backupTarget
	ID        string `json:"id"`
	Missing   string `json:"missing"` // the id of a later backup that should be there
	CheckedMS uint64 `json:"checked_unix_ms"`
	Problem   string `json:"problem"`
	Error     string `json:"error"`
}

func storedRowOf(b *pb.StoredBackup) storedRow {
	row := storedRow{backupTarget: targetOf(b.Target), ID: b.Id, CheckedMS: b.CheckedMs, Problem: b.Problem, Error: redact.Secrets(b.Error)}
	if b.ExpectedId > b.Id {
		row.Missing = b.ExpectedId
	}
	return row
}

type scheduleRow struct {
	Name string `json:"name"`
	backupTarget
	Cron        string `json:"cron"`
	Incremental bool   `json:"incremental"`
	Keep        uint32 `json:"keep"`
	KeepMS      uint64 `json:"keep_ms"`
	NextMS      uint64 `json:"next_unix_ms"`
	LastGoodMS  uint64 `json:"last_good_unix_ms"`
	Error       string `json:"last_error"`
}

type backupRow struct {
	ID string `json:"id"`
	backupTarget
	Schedule     string `json:"schedule"`
	Deletes      string `json:"deletes"`
	Base         string `json:"base"` // of an incremental backup
	State        string `json:"state"`
	Deleted      bool   `json:"deleted"` // a later job has deleted the backup, or is deleting it
	Error        string `json:"error"`
	MomentMS     uint64 `json:"moment_unix_ms"`
	StartedMS    uint64 `json:"started_unix_ms"`
	EndedMS      uint64 `json:"ended_unix_ms"`
	Shards       uint32 `json:"shards"`
	ShardsDone   uint32 `json:"shards_done"`
	Rows         uint64 `json:"rows"`
	Bytes        uint64 `json:"bytes"`
	WrittenBytes uint64 `json:"written_bytes"`
}

// backups reads only the meta shard, which has the results of the checks of the storage.
// Errors may quote a request to the storage, so their URLs are cut.
func (r reader) backups(ctx context.Context) (any, int, error) {
	var catalog *pb.BackupCatalog
	if r.Backups != nil {
		resp, err := r.Backups.BackupStatus(ctx, &pb.BackupStatusRequest{})
		if err != nil {
			return nil, 0, err
		}
		catalog = resp.Catalog
	}
	view := backupsView{NowMS: time.Now().UnixMilli(), Schedules: []scheduleRow{}, Jobs: []backupRow{}, Stored: []storedRow{}}
	if b := catalog.GetNewest(); b != nil {
		view.LastGoodMS, view.Newest = b.MomentMs, new(storedRowOf(b))
	}
	for _, b := range catalog.GetStored() {
		view.Stored = append(view.Stored, storedRowOf(b))
	}
	if a := catalog.GetArchive(); a != nil {
		view.Archive = &continuousRow{a.Target.GetUrl(), "running", a.MomentMs, redact.Secrets(cmp.Or(a.Error, strings.Join(a.Warnings, "; ")))}
		if a.Base == "" {
			view.Archive.State = "starting"
		}
	}
	if s := catalog.GetStandby(); s.GetUrl() != "" {
		view.Standby = &continuousRow{s.Url, strings.ToLower(strings.TrimPrefix(s.Phase.String(), "STANDBY_PHASE_")), s.MomentMs, redact.Secrets(s.Error)}
	}
	for _, s := range catalog.GetSchedules() {
		view.Schedules = append(view.Schedules, scheduleRow{
			Name: s.Name, backupTarget: targetOf(s.Spec), Cron: s.Cron, Incremental: s.Spec.GetIncremental(), Keep: s.Keep, KeepMS: s.KeepMs,
			NextMS: s.NextMs, LastGoodMS: s.LastGoodMs, Error: redact.Secrets(s.LastError),
		})
	}
	deleted := map[string]bool{} // by id alone, because a location has several spellings
	for _, j := range slices.Backward(catalog.GetJobs()) {
		p := j.Progress
		if j.Deletes != "" && (j.State == pb.BackupState_BACKUP_STATE_DONE || j.State == pb.BackupState_BACKUP_STATE_FINISHING) {
			deleted[j.Deletes] = true
		}
		view.Jobs = append(view.Jobs, backupRow{
			ID: j.Id, backupTarget: targetOf(j.Spec), Schedule: j.Schedule, Deletes: j.Deletes, Base: p.GetBase(),
			Deleted: deleted[j.Id], MomentMS: p.GetMomentMs(),
			State: strings.ToLower(strings.TrimPrefix(j.State.String(), "BACKUP_STATE_")), Error: redact.Secrets(j.Error),
			StartedMS: j.StartedMs, EndedMS: j.EndedMs, Shards: p.GetShards(), ShardsDone: p.GetShardsDone(),
			Rows: p.GetRows(), Bytes: p.GetBytes(), WrittenBytes: p.GetWrittenBytes(),
		})
	}
	return view, 2, nil
}
