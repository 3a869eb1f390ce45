package restore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/shard"
)

const (
	// stragglerWait is the least time that the other replicas get once a majority has staged.
	stragglerWait = 10 * time.Second
	// slowCopyRate, in bytes a second, gives a leader the time to copy rows that it lacks.
	slowCopyRate = 8 << 20
	// maxLead keeps a shard's timestamp so near the time that it still takes the sessions of clients.
	maxLead = 10 * time.Minute
)

// piece is a span that is being restored. It takes one ingestion, or several if it is large or the cluster had split it before.
type piece struct {
	*job
	span   wire.Span
	above  uint64        // its version must be higher
	lead   time.Duration // of its version over the time, so that writes to its shard do not overtake it again
	holder base.StoreID  // has staged the last try
}

func (p *piece) restore(ctx context.Context) error {
	for len(p.todo(p.span)) > 0 {
		if err := p.retry(ctx, func() error { return p.step(ctx) }); err != nil {
			return err
		}
	}
	return nil
}

// step fills the first gap of the piece, as far as its shard reaches.
func (p *piece) step(ctx context.Context) error {
	if err := p.check(ctx, p.span); err != nil {
		return err
	}
	gaps := p.todo(p.span)
	if len(gaps) == 0 {
		return nil
	}
	d, err := p.ownShard(ctx, gaps[0].Start)
	if err != nil {
		return err
	}
	span, _ := gaps[0].Within(d.Start, d.End)
	var files []backup.File
	if err := p.withLocation(func(storage backup.Storage) (err error) {
		span, files, err = p.firstIngestion(ctx, storage, span)
		return err
	}); err != nil {
		return err
	}
	cmd := &wire.Ingest{ID: rand.Uint64(), Version: p.nextVersion(), Span: span}
	began := p.cfg.Clock.Boot()
	if err = p.stage(ctx, d, cmd, files); err == nil {
		err = p.commit(ctx, d.Shard, cmd)
	}
	if err == nil {
		p.markDone(cmd)
		return nil
	}
	if errors.Is(err, errOvertaken) || status.Code(err) == codes.Aborted {
		p.lead = min(2*max(p.lead, p.cfg.Clock.Boot()-began), maxLead)
	}
	p.abandon(context.WithoutCancel(ctx), shard.TablesOf(d.Shard, cmd))
	return err
}

// ownShard returns the shard of a key of the piece. The placement driver may have merged the empty one away by now.
func (p *piece) ownShard(ctx context.Context, key []byte) (*base.Descriptor, error) {
	d, err := p.cfg.Locate(ctx, key)
	if err != nil || p.span.Contains(d.Start) && bytes.Compare(d.End, p.span.End) <= 0 {
		return d, err
	}
	if err := p.split(ctx, p.span.Start, p.span.End); err != nil {
		return nil, err
	}
	return p.cfg.Locate(ctx, key)
}

// nextVersion returns a timestamp in the upper half of a millisecond. Writes count up from the start of one, so the version tells
// the rows of this try from all others.
func (p *piece) nextVersion() uint64 {
	const milli = wire.TimestampSecond / 1000
	last := max(p.above, wire.TimestampAt(p.cfg.Clock.Wall().Add(p.lead))) / milli
	p.above = (last+1)*milli + milli/2 + rand.Uint64N(milli/2)
	return p.above
}

var errOvertaken = errors.New("a target shard received writes while its rows were being staged")

// stage has the replicas stage the rows of a command, and fills in their number.
func (p *piece) stage(ctx context.Context, d *base.Descriptor, cmd *wire.Ingest, files []backup.File) error {
	filesJSON, err := json.Marshal(files)
	if err != nil {
		return err
	}
	req := &pb.StageRowsRequest{
		ShardId: uint64(d.Shard), Command: cmd.Append(nil), Url: p.req.Url, Files: filesJSON, Prefix: p.from, ToPrefix: p.to,
		BytesPerSecond: p.req.BytesPerSecond / uint64(min(p.workers, len(p.pieces))), KeyId: p.manifest.KeyID,
	}
	stage := longjob.Bind(p.peers(), p.StageRows, peerClient.StageRows)
	if p.upload != nil {
		return p.stageUpload(ctx, d, cmd, req, stage)
	}
	return p.stageAll(ctx, d, cmd, req, stage)
}

type stageMethod = longjob.Method[pb.StageRowsRequest, pb.StageRowsResponse]

// stageAll sends a request to all replicas. A majority of the voters is enough. The others cost a snapshot each, so they get as
// long again.
func (p *piece) stageAll(ctx context.Context, d *base.Descriptor, cmd *wire.Ingest, req *pb.StageRowsRequest, stage stageMethod) (err error) {
	var nodes, voters []base.StoreID
	for _, r := range d.Replicas {
		nodes = append(nodes, r.Store)
		if r.Role != base.RoleLearner {
			voters = append(voters, r.Store)
		}
	}
	began := p.cfg.Clock.Boot()
	ctx, cancel := context.WithCancel(ctx)
	replies := longjob.CallAll(nodes, func(node base.StoreID) (*pb.StageRowsResponse, error) { return stage(ctx, node, req) })
	defer replies.Wait()
	defer cancel()
	needed := len(voters)/2 + 1
	var fatal error
	type reply = longjob.Reply[pb.StageRowsResponse]
	take := func(r reply) (failed bool) {
		switch {
		case slices.Contains(finalCodes, status.Code(r.Err)):
			fatal = finalError{errcode.AtNode(r.Node, r.Err)}
		case r.Err != nil:
			err = fmt.Errorf("stage rows of %s on %s: %s", d.Shard, r.Node, longjob.Text(r.Err))
			p.log.Info("a replica could not stage its rows", "reason", err)
		case r.Resp.Stamp >= cmd.Version:
			p.above, fatal = r.Resp.Stamp, errOvertaken
		case slices.Contains(voters, r.Node):
			cmd.Rows, cmd.Bytes, p.holder = r.Resp.Rows, r.Resp.Bytes, r.Node
			needed--
		}
		return fatal != nil
	}
	replies.Until(ctx, func(r reply) bool { return take(r) || needed == 0 })
	if needed > 0 {
		return cmp.Or(fatal, err, ctx.Err())
	}
	stragglers, stop := context.WithTimeout(ctx, max(stragglerWait, p.cfg.Clock.Boot()-began))
	defer stop()
	replies.Until(stragglers, take)
	return fatal
}

// commit records a command, and then has it proposed.
func (p *piece) commit(ctx context.Context, id base.ShardID, cmd *wire.Ingest) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout+time.Duration(cmd.Bytes/slowCopyRate)*time.Second)
	defer cancel()
	key := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(slices.Clone(p.records), cmd.Version), cmd.ID)
	if err := p.cfg.Meta.Apply(ctx, []wire.Sub{{Code: wire.OpPut, Key: key, Value: cmd.Append(nil)}}); err != nil {
		return fmt.Errorf("record an ingestion: %w", err)
	}
	if err := p.checkClosed(ctx); err != nil {
		return err
	}
	cmd.Now = wire.TimestampAt(p.cfg.Clock.Wall())
	return p.ingest(ctx, id, cmd, p.holder)
}
