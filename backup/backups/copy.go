package backups

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"slices"
	"sort"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/longjob"
)

const (
	// viewTTL lets the view outlast the election of another coordinator.
	viewTTL    = 2 * time.Minute
	renewEvery = 10 * time.Second
	// maxViews ends a backup that loses each view before it is through.
	maxViews = 10
	// silenceLimit is how long a node that writes a shard may say nothing.
	silenceLimit = 15 * time.Second
	// storageAttempts is how often in a row a node may fail to write before the others take over its shards.
	storageAttempts = 3
	// checkpointEvery is the least time between two checkpoints.
	checkpointEvery = 2 * time.Second
)

// copier gets all shards of one view into the storage.
type copier struct {
	*job
	loaded bool
	// known is the newest that the storage has of each key, in key order: from the base, from lost views and from the present
	// one. Only shards of the present view are done (B1). The others spare work, as in any incremental backup.
	known          []backup.Shard
	nextCheckpoint time.Duration
	checkpoints    backup.Checkpoints
}

// copy is one try. When it returns nil, progress.json is the whole manifest.
func (c *copier) copy(ctx context.Context, location backup.Storage) error {
	if !c.loaded {
		if err := c.load(ctx, location); err != nil {
			return err
		}
		c.loaded = true
	}
	st := backup.WithKey(location, c.Snapshot().KeyId)
	if c.Snapshot().ViewId != "" { // an earlier attempt may have come to its end, and no object is written twice
		if m, err := backup.ReadProgress(ctx, st, c.claimed.Id); err == nil && isOfView(m, c.Snapshot().ViewId) {
			c.Update(func(p *pb.BackupProgress) { p.ShardsDone, p.Rows, p.Bytes = p.Shards, uint64(m.Rows), uint64(m.Bytes) })
			return nil
		}
	}
	plan, err := c.view(ctx)
	if err != nil {
		return err
	}
	defer longjob.Every(ctx, renewEvery, func(ctx context.Context) {
		_, _ = c.s.cfg.Views.RenewView(ctx, &pb.RenewViewRequest{ViewId: plan.ViewId}) // who needs a lost copy will say so
	})()
	todo := c.tasks(ctx, plan)
	if err := c.checkSize(todo); err != nil {
		return err
	}
	if err := c.dispatch(ctx, st, todo); err != nil {
		return err
	}
	if present, err := backup.Present(ctx, st, c.known); err != nil {
		return err
	} else if n := len(c.known) - len(present); n > 0 {
		return invalid("%s cannot find the files of %s at %s: the files were removed, or the nodes do not share "+
			"that location", c.s.cfg.Node, base.Count(n, "shard"), st.URL())
	}
	m := c.manifest()
	if err := c.s.addConfiguration(ctx, m); err != nil {
		return err
	}
	created, err := c.s.clusterCreated(ctx)
	if err != nil {
		return err
	}
	m.Branch, err = c.branch(ctx, location)
	if err != nil {
		return err
	}
	m.Finished, m.Origin = timeOf(c.s.nowMS()), backup.Origin{InitMS: unixMS(created), Repair: c.claimed.Repair}
	m.Archive = backup.ArchiveStart{Timeline: backup.Timeline(c.claimed.Timeline), Round: c.claimed.StartRound}
	return backup.WriteProgress(ctx, st, m)
}

// checkSize refuses a backup whose manifest would be too large without pages and lists. It knows only the compressed sizes of the shards.
func (c *copier) checkSize(todo []*task) error {
	var size uint64
	for _, t := range todo {
		size += t.size
	}
	if files := size / backup.FileBytes; files >= backup.MaxFlatFiles && !c.s.mayIndex() {
		return failedPrecondition("the backup would have at least %d files, which needs cluster version %s: finalize the upgrade "+
			"(see `shardctl upgrade status`), or back up smaller ranges", files, clusterversion.V9)
	}
	return nil
}

// isBase reports whether an archive needs the backup. It then does without a node that is set up wrongly, as the rounds do, and the
// archive's status names that node.
func (c *copier) isBase() bool { return c.claimed.Timeline != 0 }

// load prepares the location, and finds what there is to build on.
func (c *copier) load(ctx context.Context, location backup.Storage) error {
	id, spec, cluster := c.claimed.Id, c.claimed.Spec, c.s.cfg.Cluster.String()
	keyID, err := c.chooseKey(ctx)
	if err != nil {
		return err
	}
	st := backup.WithKey(location, keyID)
	if err := backup.Begin(ctx, st, id, cluster); err != nil {
		return err
	}
	if keys, err := c.s.askNodes(ctx, spec.Url, id); err != nil && (keys == nil || !c.isBase()) {
		return err
	} else if keyID == "" && keys.holder() != 0 {
		return cmp.Or(keys.check(), invalid("the nodes have got backup-key-file since the backup began: run the backup again"))
	}
	m, err := backup.ReadProgress(ctx, st, id)
	if errors.Is(err, fs.ErrNotExist) && spec.Incremental {
		m, err = c.findBase(ctx, location)
		if errors.Is(err, backup.ErrKey) || err == nil && m.KeyID != keyID { // B8
			c.log.Info("taking a full backup because the previous backup is not encrypted with the same key")
			return nil
		}
		if err == nil && m.IsIndexed() && !c.s.mayIndex() { // an older node would take a shard with a list for empty
			c.log.Info("taking a full backup because the previous backup has a format that some nodes may not read")
			return nil
		}
		if err == nil {
			c.Update(func(p *pb.BackupProgress) { p.Base = m.ID })
		}
	}
	if err == nil {
		c.known, err = presentShards(ctx, st, m)
	}
	switch {
	case errors.Is(err, backup.ErrDamaged):
		c.log.Warn("taking a full backup because the previous manifest is damaged", "err", err)
		return nil
	case errors.Is(err, fs.ErrNotExist):
		return nil
	}
	return err
}

// presentShards returns the shards of a manifest whose objects are all there.
func presentShards(ctx context.Context, st backup.Storage, m *backup.Manifest) ([]backup.Shard, error) {
	var shards []backup.Shard
	for sh, err := range m.ShardsIn(ctx, st, backup.Span{}) {
		if err != nil {
			return nil, err
		}
		shards = append(shards, sh)
	}
	return backup.Present(ctx, st, shards)
}

// findBase returns the newest backup of the job's range. The shards of a copy may have the same states with other rows, so it must be of
// the same branch.
func (c *copier) findBase(ctx context.Context, location backup.Storage) (*backup.Manifest, error) {
	branch, err := c.branch(ctx, location)
	if err != nil {
		return nil, err
	}
	return backup.Newest(ctx, location, func(m *backup.Manifest) bool {
		return m.Cluster == c.s.cfg.Cluster.String() && m.Branch == branch && m.ID < c.claimed.Id && m.Equal(spanOf(c.claimed.Spec))
	})
}

// view returns the job's view if each shard still has a copy, and otherwise takes a new one.
func (c *copier) view(ctx context.Context) (*pb.ViewPlan, error) {
	views, p := c.s.cfg.Views, c.Snapshot()
	if p.ViewId != "" {
		_, err := views.RenewView(ctx, &pb.RenewViewRequest{ViewId: p.ViewId})
		if err == nil {
			return views.Plan(ctx, p.ViewId)
		}
		if p.Views >= maxViews {
			return nil, invalid("the backup lost its view %d times; raise the rate or view-disk-limit. Last cause: %s",
				p.Views, longjob.Text(err))
		}
		// A coordinator that is cut off or replaced must not close what its successor reads.
		if _, err := c.report(ctx); err != nil {
			return nil, err
		}
		c.log.Warn("backup lost its view and continues with a newer one", "err", longjob.Text(err))
		c.closeView(ctx)
	}
	opened, err := c.openTracked(ctx, &pb.OpenViewRequest{
		Ranges: []*pb.ViewRange{{Start: c.claimed.Spec.StartKey, End: c.claimed.Spec.EndKey}}, TtlMs: uint32(viewTTL.Milliseconds()),
	})
	if err != nil {
		return nil, err
	}
	c.Update(func(p *pb.BackupProgress) {
		p.ViewId, p.Views, p.MomentMs, p.Shards, p.ShardsDone = opened.ViewId, p.Views+1, c.s.nowMS(), opened.Shards, 0
	})
	if _, err := c.report(ctx); err != nil {
		return nil, err
	}
	return views.Plan(ctx, opened.ViewId)
}

// overlapping returns the bounds of the known shards that share keys with a span.
func (c *copier) overlapping(span backup.Span) (from, to int) {
	from = sort.Search(len(c.known), func(i int) bool { return c.known[i].Overlaps(backup.Span{Start: span.Start}) })
	for to = from; to < len(c.known) && c.known[to].Overlaps(span); {
		to++
	}
	return from, to
}

// dispatch gives each node one task after the other, so a quicker node does more. It fails if no node is left for a task.
func (c *copier) dispatch(ctx context.Context, st backup.Storage, todo []*task) (failure error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	type result struct {
		*task
		node    uint64
		written backup.Shard
		err     error
	}
	results := make(chan result)
	busy, failures := make(map[uint64]bool), make(map[uint64]int)
	if c.isBase() {
		avoided := c.s.shippers.avoided()
		for _, t := range todo {
			if others := slices.DeleteFunc(slices.Clone(t.nodes), func(n uint64) bool { return avoided[base.StoreID(n)] }); len(others) > 0 {
				t.nodes = others
			}
		}
	}
	isFree := func(node uint64) bool { return !busy[node] && failures[node] < storageAttempts && ctx.Err() == nil }
	start := func(t *task, node uint64) {
		busy[node], t.taken = true, true
		go func() {
			written, err := c.writeAt(ctx, base.StoreID(node), t)
			results <- result{t, node, written, err}
		}()
	}
	queues := make(map[uint64][]*task) // a task waits at each of its nodes
	offer := func(t *task) {
		t.taken = false
		if i := slices.IndexFunc(t.nodes, isFree); i >= 0 {
			start(t, t.nodes[i])
			return
		}
		for _, node := range t.nodes {
			queues[node] = append(queues[node], t)
		}
	}
	startNext := func(node uint64) {
		for ; isFree(node) && len(queues[node]) > 0; queues[node] = queues[node][1:] {
			if t := queues[node][0]; !t.taken {
				start(t, node)
			}
		}
	}
	for _, t := range todo {
		offer(t)
	}
	for len(busy) > 0 {
		r := <-results
		delete(busy, r.node)
		if r.err == nil {
			failures[r.node] = 0
			c.accept(ctx, st, r.task, r.written)
			startNext(r.node)
			continue
		}
		failure = errcode.AtNode(base.StoreID(r.node), r.err)
		if failures[r.node]++; status.Code(failure) != codes.Unknown { // the node or its copy is gone
			failures[r.node] = storageAttempts
		}
		if isFinal(failure) && !c.isBase() {
			cancel(failure)
		} else if ctx.Err() == nil && failures[r.node] == storageAttempts {
			c.log.Warn("a node could not back up a shard", "shard", base.ShardID(r.shard.ID).String(), "err", longjob.Text(failure))
		}
		startNext(r.node)
		offer(r.task)
	}
	if !slices.ContainsFunc(todo, func(t *task) bool { return !t.taken }) {
		return nil
	}
	return cmp.Or(context.Cause(ctx), failure, errors.New("no node has a copy of a shard in the backup's view"))
}

// accept takes what a node has written for a task.
func (c *copier) accept(ctx context.Context, st backup.Storage, t *task, sh backup.Shard) {
	from, to := c.overlapping(sh.Span)
	c.known = slices.Replace(c.known, from, to, sh)
	if began := c.s.cfg.Clock.Boot(); began >= c.nextCheckpoint && !sh.Unchanged {
		if err := c.checkpoints.Write(ctx, st, c.manifest(), c.claimed.Runs); err != nil && ctx.Err() == nil {
			c.log.Warn("cannot save the progress of a backup", "err", err)
		}
		c.nextCheckpoint = began + max(checkpointEvery, 20*(c.s.cfg.Clock.Boot()-began)) // a large one must not take all the time
	}
	c.Update(func(p *pb.BackupProgress) { count(p, sh, t.members, len(t.unchanged)) })
	c.tried(nil)
}

func (c *copier) manifest() *backup.Manifest {
	p := c.Snapshot()
	return &backup.Manifest{
		ID: c.claimed.Id, Cluster: c.s.cfg.Cluster.String(), Schedule: c.claimed.Schedule, Base: p.Base, Moment: timeOf(p.MomentMs),
		Span: spanOf(c.claimed.Spec), Shards: c.known, MayPage: c.s.mayIndex(),
	}
}

// writeAt has a node write a shard.
func (c *copier) writeAt(ctx context.Context, node base.StoreID, t *task) (written backup.Shard, err error) {
	req := &pb.BackUpShardRequest{Url: c.claimed.Spec.Url, Id: c.claimed.Id, Rate: c.claimed.Spec.Rate, BaseViewId: t.since}
	req.Joined, req.UnchangedShardIds, req.KeyId = t.members > 1, t.unchanged, c.Snapshot().KeyId
	if req.ShardJson, err = json.Marshal(t.shard); err != nil {
		return written, err
	}
	take := func(resp *pb.BackUpShardResponse) error {
		c.Update(func(p *pb.BackupProgress) {
			p.ReadBytes += resp.ReadBytes
			p.WrittenBytes += resp.WrittenBytes
		})
		if len(resp.ShardJson) == 0 {
			return nil
		}
		return json.Unmarshal(resp.ShardJson, &written)
	}
	err = longjob.BindStream(c.s.peers(), silenceLimit, c.s.backUpShard, peerClient.BackUpShard)(ctx, node, req, take)
	return written, err
}
