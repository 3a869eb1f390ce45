package eventlog

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/redact"
	"github.com/shardd/shardd/placement"
)

const (
	maxListBytes = 1 << 20
	// extraJobs is how many more jobs List reads than it returns. Jobs are stored in the order in which they began, not ended.
	extraJobs = 100
)

// List returns the newest events of a topic, or of all topics if it is empty. The newest event comes first.
func (l *Log) List(ctx context.Context, topic string, limit int) (*pb.ListEventsResponse, error) {
	var events []*pb.ClusterEvent
	for _, source := range []func(context.Context, string, int) ([]*pb.ClusterEvent, error){l.ofJobs, l.ofBackups, l.stored} {
		some, err := source(ctx, topic, limit)
		if err != nil {
			return nil, err
		}
		events = append(events, some...)
	}
	slices.SortStableFunc(events, func(a, b *pb.ClusterEvent) int { return cmp.Compare(b.UnixMs, a.UnixMs) })
	resp, size := &pb.ListEventsResponse{}, 0
	for _, e := range events {
		if topic != "" && e.Topic != topic {
			continue
		}
		if size += proto.Size(e); len(resp.Events) == limit || size > maxListBytes {
			break
		}
		resp.Events = append(resp.Events, e)
	}
	return resp, nil
}

func (l *Log) stored(ctx context.Context, topic string, limit int) (events []*pb.ClusterEvent, _ error) {
	if topic != "" {
		limit = Capacity
	}
	rows, err := l.KV.Scan(ctx, eventKey(0), eventKey(math.MaxUint64), limit, true)
	if err != nil {
		return nil, fmt.Errorf("read the event log: %w", err)
	}
	for _, row := range rows {
		e := &pb.ClusterEvent{}
		if err := proto.Unmarshal(row.Value, e); err != nil {
			return nil, fmt.Errorf("event %x: %v: %w", row.Key, err, base.ErrCorrupt)
		}
		events = append(events, e)
	}
	return events, nil
}

func (l *Log) ofJobs(ctx context.Context, topic string, limit int) (events []*pb.ClusterEvent, _ error) {
	if topic != "" && topic != Shards {
		return nil, nil
	}
	jobs, err := l.Dir.Jobs(ctx, false, limit+extraJobs)
	for _, j := range jobs {
		if j.State.Ended() {
			events = append(events, jobEvent(j))
		}
	}
	return events, err
}

// jobEvent describes a job that has ended. The reason and the error go into the detail, because they may contain keys.
func jobEvent(j *placement.Job) *pb.ClusterEvent {
	s := &j.Spec
	did, do, what := jobWords(j)
	e := &pb.ClusterEvent{UnixMs: j.Ended, Topic: Shards, Summary: did + " " + what}
	switch {
	case j.State == placement.JobFailed:
		e.Summary, e.Warning = fmt.Sprintf("Could not %s %s", do, what), true
	case j.State == placement.JobCancelled:
		e.Summary = fmt.Sprintf("Cancelled the job to %s %s", do, what)
	case len(j.Findings) > 0:
		e.Summary, e.Warning = e.Summary+" and found problems", true
	}
	if len(s.Keys) > 0 {
		e.Key = s.Keys[0]
	}
	why := "requested by " + cmp.Or(s.Asker, "a user")
	if s.Origin == placement.OriginDriver {
		_, reason, _ := strings.Cut(s.Reason, ": ") // without the name of the planner's part
		why = cmp.Or(reason, s.Reason)
	}
	e.Detail = clip(join(fmt.Sprintf("%s (job %s)", why, j.ID), j.Error), maxDetail)
	return e
}

// jobWords returns the verb of a job in the past and in the infinitive, and its object.
func jobWords(j *placement.Job) (did, do, what string) {
	s := &j.Spec
	switch s.Kind {
	case placement.JobMove:
		return "Moved", "move", fmt.Sprintf("a replica of %s from %s to %s", s.Shard, s.From, s.To)
	case placement.JobAddReplica:
		return "Added", "add", fmt.Sprintf("a replica of %s on %s", s.Shard, s.To)
	case placement.JobRemoveReplica:
		return "Removed", "remove", fmt.Sprintf("the replica of %s on %s", s.Shard, s.From)
	case placement.JobPromote:
		return "Promoted", "promote", fmt.Sprintf("the learner of %s on %s", s.Shard, s.To)
	case placement.JobMerge:
		return "Merged", "merge", fmt.Sprintf("%s into %s", s.Right, s.Shard)
	case placement.JobDrain, placement.JobDecommission:
		if s.Kind == placement.JobDrain && !s.Replicas {
			return "Moved", "move", fmt.Sprintf("the leaderships off %s", s.From)
		}
		return "Moved", "move", fmt.Sprintf("the replicas off %s", s.From)
	case placement.JobScatter:
		return "Scattered", "scatter", shardOr(s.Shard, "the shards of a key range")
	case placement.JobVerify:
		return "Verified", "verify", shardOr(s.Shard, "all shards")
	case placement.JobSplit:
		if len(s.Keys) > 1 {
			return "Split", "split", fmt.Sprintf("%s at %d keys", shardOr(s.Shard, "shards"), len(s.Keys))
		}
		return "Split", "split", shardOr(s.Shard, "a shard")
	}
	return "Ran", "run", "a job of the kind " + s.Kind.String()
}

func shardOr(id base.ShardID, none string) string {
	if id == 0 {
		return none
	}
	return id.String()
}

func (l *Log) ofBackups(ctx context.Context, topic string, _ int) (events []*pb.ClusterEvent, _ error) {
	if topic != "" && topic != Backups {
		return nil, nil
	}
	value, _, err := l.KV.Get(ctx, placement.BackupsKey())
	if err != nil {
		return nil, fmt.Errorf("read the catalog of backups: %w", err)
	}
	var catalog pb.BackupCatalog
	if err := proto.Unmarshal(value, &catalog); err != nil {
		return nil, fmt.Errorf("catalog of backups: %v: %w", err, base.ErrCorrupt)
	}
	for _, j := range slices.Backward(catalog.Jobs) {
		if e := backupEvent(j); e != nil {
			events = append(events, e)
		}
	}
	return events, nil
}

// backupEvent describes a backup job, or returns nil if it has not ended.
func backupEvent(j *pb.BackupJob) *pb.ClusterEvent {
	e := &pb.ClusterEvent{UnixMs: j.EndedMs, Topic: Backups, Summary: "Backup " + j.Id, Warning: j.Error != ""}
	if j.Deletes != "" {
		e.Summary = "The deletion of backup " + j.Deletes
	}
	switch j.State {
	case pb.BackupState_BACKUP_STATE_DONE:
		e.Summary += " finished"
	case pb.BackupState_BACKUP_STATE_FAILED:
		e.Summary += " failed"
	case pb.BackupState_BACKUP_STATE_CANCELLED:
		e.Summary += " was cancelled"
	default:
		return nil
	}
	where := j.GetSpec().GetUrl() // a URL with credentials or parameters is rejected before it gets into the catalog
	if name := base.KeyspaceOfRange(j.GetSpec().GetStartKey(), j.GetSpec().GetEndKey()); name != "" {
		where += ", keyspace " + name
	}
	if j.Schedule != "" {
		where += ", schedule " + j.Schedule
	}
	e.Detail = clip(join(where, redact.Secrets(j.Error)), maxDetail)
	return e
}

// Restored returns the event of a restore that has ended, given its last progress and its error.
func Restored(req *pb.RestoreRequest, p *pb.RestoreResponse, err error) *pb.ClusterEvent {
	e := &pb.ClusterEvent{Topic: Backups, Summary: fmt.Sprintf("Restored %s from backup %s", base.Count(p.Rows, "row"), p.BackupId), Detail: req.Url}
	if p.Phase != "done" { // otherwise an error only says that the caller did not get this progress
		e.Summary, e.Warning = fmt.Sprintf("The restore of backup %s stopped after %s", p.BackupId, base.Count(p.Rows, "row")), true
		e.Detail = join(e.Detail, redact.Secrets(status.Convert(err).Message()))
	}
	if req.Follow {
		e.Detail = join(e.Detail, "as a standby")
	} else if p.At != "" {
		e.Detail = join(e.Detail, "to the time "+time.UnixMilli(p.MomentMs).UTC().Format(time.RFC3339))
	}
	if req.ToPrefix != nil {
		e.Detail = join(e.Detail, fmt.Sprintf("prefix %.80q as %.80q", req.Prefix, req.ToPrefix))
	} else if len(req.Prefix) > 0 {
		e.Detail = join(e.Detail, fmt.Sprintf("prefix %.80q", req.Prefix))
	}
	for _, k := range p.Keyspaces {
		i := slices.IndexFunc(p.ReplacedKeyspaces, func(old *pb.KeyspaceInfo) bool { return old.Name == k.Name })
		switch {
		case i >= 0:
			e.Detail = join(e.Detail, fmt.Sprintf("keyspace %s was replaced at revision %d and continues at %d", k.Name, p.ReplacedKeyspaces[i].Revision, k.Revision))
		case k.State == "active":
			e.Detail = join(e.Detail, fmt.Sprintf("keyspace %s continues at revision %d", k.Name, k.Revision))
		default:
			e.Detail, e.Warning = join(e.Detail, "keyspace "+k.Name+" is not active"), true
		}
	}
	return e
}

// Imported returns the event of a bulk import that has ended, given its last progress and its error.
func Imported(p *pb.RestoreResponse, err error) *pb.ClusterEvent {
	e := &pb.ClusterEvent{Topic: Backups, Summary: "Imported " + base.Count(p.Rows, "row"), Detail: fmt.Sprintf("from key %.80q", p.Start)}
	if p.Phase != "done" { // as in Restored
		e.Summary, e.Warning = "A bulk import stopped after "+base.Count(p.Rows, "row"), true
		e.Detail = clip(join(e.Detail, status.Convert(err).Message()), maxDetail)
	}
	return e
}

// Abandoned returns the event of a restore that was given up.
func Abandoned(state *pb.ReplayState) *pb.ClusterEvent {
	if state.BulkImport {
		return &pb.ClusterEvent{Topic: Backups, Summary: "Abandoned the bulk import " + state.RestoreId}
	}
	if state.BackupId == "" {
		return &pb.ClusterEvent{Topic: Backups, Summary: "Opened the keys that a lost restore had closed", Warning: true}
	}
	return &pb.ClusterEvent{Topic: Backups, Summary: "Abandoned the restore of backup " + state.BackupId, Detail: state.Url}
}

// Promoted returns the event of a standby's promotion.
func Promoted(state *pb.ReplayState) *pb.ClusterEvent {
	if state.Cut == 0 || state.Cut != state.Goal {
		return &pb.ClusterEvent{Topic: Backups, Summary: "Promoted the standby by force, between two restore points", Detail: state.Url, Warning: true}
	}
	at := time.UnixMilli(int64(state.MomentMs)).UTC().Format(time.RFC3339)
	return &pb.ClusterEvent{Topic: Backups, Summary: "Promoted the standby, with the data of " + at, Detail: state.Url}
}

// Transferred returns the event of a leader transfer that a user has requested. Unlike other actions on a shard, it has no job.
func Transferred(shard base.ShardID, from, to base.StoreID, asker string) *pb.ClusterEvent {
	summary := fmt.Sprintf("Moved the leadership of %s from %s to %s", shard, from, to)
	return &pb.ClusterEvent{Topic: Shards, Summary: summary, Detail: "requested by " + cmp.Or(asker, "a user")}
}

// NotTransferred returns the event of such a transfer that has failed.
func NotTransferred(shard base.ShardID, to base.StoreID, asker string, err error) *pb.ClusterEvent {
	return &pb.ClusterEvent{
		Topic: Shards, Summary: fmt.Sprintf("Could not move the leadership of %s to %s", shard, to), Warning: true,
		Detail: join("requested by "+cmp.Or(asker, "a user"), status.Convert(err).Message()),
	}
}

// Recovered returns the event of a recovery from the loss of quorums.
func Recovered(lost []base.StoreID) *pb.ClusterEvent {
	names := make([]string, len(lost))
	for i, id := range lost {
		names[i] = id.String()
	}
	return &pb.ClusterEvent{
		Topic: Cluster, Summary: "Recovered from the loss of " + strings.Join(names, ", "), Warning: true,
		Detail: "writes that only these nodes had are lost",
	}
}

// join appends an error to a text, if there is one.
func join(text, failure string) string {
	if failure == "" {
		return text
	}
	return text + "; " + failure
}
