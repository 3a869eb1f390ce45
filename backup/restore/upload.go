package restore

import (
	"bytes"
	"cmp"
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// upload is the stream on which the caller of a bulk import sends rows.
//
// All replicas of a shard need the same rows, but the caller may have a slow link, so it should send them once. The coordinator
// cannot keep them either: an ingestion has hundreds of MiB, and a file would double its writes. So the replicas read together:
//
//	caller ── blocks ──▶ relay ─┬─ outlet ── ReadUpload ──▶ replica
//	                            ├─ outlet ── ReadUpload ──▶ replica
//	                            └─ outlet ── ReadUpload ──▶ replica
//
// The coordinator asks for the range of one ingestion at a time, and passes the blocks on without decoding them. An outlet holds a few
// messages, so the slowest replica applies backpressure to the caller. A replica that stalls is dropped, and the others go on. It
// gets the rows later, like one that was down during a restore. An attempt that fails asks for its range again.
type upload struct {
	stream  pb.RestoreService_BulkImportServer
	sending sync.Mutex
	turn    *semaphore.Weighted // held while a range arrives
	arrived chan []byte         // closed when the caller stops sending
}

// newUpload starts a goroutine that ends with the call. Nobody joins it, because only the handler's return interrupts Recv.
func newUpload(stream pb.RestoreService_BulkImportServer) *upload {
	u := &upload{stream: stream, turn: semaphore.NewWeighted(1), arrived: make(chan []byte)}
	go func() {
		defer close(u.arrived)
		for {
			req, err := stream.Recv()
			if err != nil {
				return
			}
			select {
			case u.arrived <- req.Blocks:
			case <-stream.Context().Done():
				return
			}
		}
	}()
	return u
}

func (u *upload) send(resp *pb.BulkImportResponse) error {
	u.sending.Lock()
	defer u.sending.Unlock()
	return u.stream.Send(resp)
}

// outletDepth is the number of messages by which a replica may lag behind the others.
const outletDepth = 4

type outletKey struct {
	command uint64
	node    base.StoreID
}

// outlet carries the rows of one ingestion to one replica.
type outlet struct {
	blocks chan []byte     // closed only if it has carried all rows
	ctx    context.Context // ends when the outlet is dropped
	drop   context.CancelCauseFunc
}

// The rest of an interrupted range could be taken for the next one, so these errors end the call. The client then calls again.
var (
	errNoRows  = finalError{status.Error(codes.Unavailable, "the importing program has stopped sending rows")}
	errStalled = status.Errorf(codes.Unavailable, "it has taken no rows for %s", stragglerWait)
)

// stageUpload is stageAll for rows that the caller sends.
func (p *piece) stageUpload(ctx context.Context, d *base.Descriptor, cmd *wire.Ingest, req *pb.StageRowsRequest, stage stageMethod) error {
	if err := p.upload.turn.Acquire(ctx, 1); err != nil {
		return err
	}
	outlets := make(map[base.StoreID]*outlet)
	for _, r := range d.Replicas {
		o := &outlet{blocks: make(chan []byte, outletDepth)}
		o.ctx, o.drop = context.WithCancelCause(ctx)
		outlets[r.Store] = o
		p.outlets.Store(outletKey{cmd.ID, r.Store}, o)
		defer p.outlets.Delete(outletKey{cmd.ID, r.Store})
	}
	var relaying errgroup.Group
	span := cmd.Span
	relaying.Go(func() error {
		err := p.upload.relay(ctx, span, outlets)
		if err == nil {
			p.upload.turn.Release(1)
			return nil
		}
		for _, o := range outlets {
			o.drop(err)
		}
		return err
	})
	req.UploadNode = uint64(p.cfg.Node)
	err := p.stageAll(ctx, d, cmd, req, func(ctx context.Context, node base.StoreID, req *pb.StageRowsRequest) (*pb.StageRowsResponse, error) {
		o := outlets[node]
		defer o.drop(nil)
		defer context.AfterFunc(ctx, func() { o.drop(nil) })()
		resp, err := stage(o.ctx, node, req)
		if err != nil && context.Cause(o.ctx) == errStalled {
			err = errStalled
		}
		return resp, err
	})
	return cmp.Or(relaying.Wait(), err)
}

// relay asks for the rows of a span, and passes them to the outlets. It reads all rows even if no outlet is left.
func (u *upload) relay(ctx context.Context, span wire.Span, outlets map[base.StoreID]*outlet) error {
	if u.send(&pb.BulkImportResponse{StartKey: span.Start[1:], EndKey: span.End[1:]}) != nil {
		return errNoRows
	}
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(retryTimeout):
			return errNoRows
		case blocks, ok := <-u.arrived:
			if !ok {
				return errNoRows
			}
			deadline := time.Now().Add(stragglerWait) // for all outlets together, so that the others do not take the wait for silence
			for _, o := range outlets {
				o.put(blocks, deadline)
			}
			if len(blocks) == 0 {
				return nil
			}
		}
	}
}

// put adds blocks, or ends the rows if there are none. It drops an outlet that is still full at the deadline.
func (o *outlet) put(blocks []byte, deadline time.Time) {
	switch {
	case o.ctx.Err() != nil:
	case len(blocks) == 0:
		close(o.blocks)
	case len(o.blocks) < outletDepth:
		o.blocks <- blocks
	default:
		select {
		case o.blocks <- blocks:
		case <-o.ctx.Done():
		case <-time.After(time.Until(deadline)):
			o.drop(errStalled)
		}
	}
}

// ReadUpload implements RestorePeerService.
func (s *Service) ReadUpload(req *pb.ReadUploadRequest, out pb.RestorePeerService_ReadUploadServer) error {
	return s.readUpload(out.Context(), req, out.Send)
}

func (s *Service) readUpload(ctx context.Context, req *pb.ReadUploadRequest, send func(*pb.ReadUploadResponse) error) error {
	ended := status.Error(codes.Aborted, "the upload of these rows has ended")
	found, ok := s.outlets.LoadAndDelete(outletKey{req.Id, base.StoreID(req.NodeId)}) // a second reader would miss rows
	if !ok {
		return ended
	}
	for o := found.(*outlet); ; {
		select {
		case <-ctx.Done():
			return ended
		case <-o.ctx.Done():
			return ended
		case blocks, more := <-o.blocks:
			if !more {
				return nil
			}
			if err := send(&pb.ReadUploadResponse{Blocks: blocks}); err != nil {
				return err
			}
		}
	}
}

// receiveRows is readRows for the rows of a command that a coordinator relays. A client has encoded them, so it checks each.
func (s *Service) receiveRows(ctx context.Context, from base.StoreID, cmd *wire.Ingest, add engine.RowFunc) error {
	var rows backup.BlockDecoder
	var work stretch
	key := base.UserKey(nil)
	addBlock := func() error {
		for {
			row, err := rows.Next()
			if row == nil {
				return err
			}
			ascends := bytes.Compare(row.Key, key[1:]) > 0
			key = append(key[:1], row.Key...)
			if !ascends || !cmd.Span.Contains(key) {
				return status.Errorf(codes.InvalidArgument, "the key %.64q is out of order, or outside the wanted range", row.Key)
			}
			s.noteWork(ctx, &work, len(key)+len(row.Value))
			if err := add(key, row.Value, row.Expiry); err != nil {
				return err
			}
		}
	}
	read := longjob.BindStream(s.peers(), callTimeout, s.readUpload, peerClient.ReadUpload)
	return read(ctx, from, &pb.ReadUploadRequest{Id: cmd.ID, NodeId: uint64(s.cfg.Node)}, func(resp *pb.ReadUploadResponse) (err error) {
		work = stretch{began: s.cfg.Clock.Boot()} // waiting is no work
		for blocks := resp.Blocks; len(blocks) > 0 && err == nil; {
			if blocks, err = rows.Load(blocks); err == nil {
				err = addBlock()
			}
		}
		return err
	})
}
