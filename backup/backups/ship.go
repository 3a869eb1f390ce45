package backups

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sort"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/wire"
)

// A node's side of the archive: it records its changes, and writes those that a round asks for to the destination.

const (
	// A call of ShipChanges ends after so many bytes of changes, or after so much time.
	shipBytes = 256 << 20
	shipTime  = 10 * time.Second
	// imagePageBytes bounds the rows that an image reads at one instant.
	imagePageBytes = 1 << 20
	// unpolledFor is the time without a poll after which a node looks in the catalog whether there still is an archive.
	unpolledFor = 2 * idleInterval
)

// PollArchive implements BackupPeerService.
func (s *Service) PollArchive(ctx context.Context, req *pb.PollArchiveRequest) (*pb.PollArchiveResponse, error) {
	if err := s.recording.Acquire(ctx, 1); err != nil {
		return nil, errcode.Status(err)
	}
	defer s.recording.Release(1)
	if !s.records(req.Timeline) { // only the catalog can tell which of the two is out of date
		if err := s.adoptRecording(ctx); err != nil {
			return nil, err
		} else if !s.records(req.Timeline) {
			return nil, status.Error(codes.Aborted, errOtherRound.Error())
		}
	}
	s.polledAt.Store(int64(s.cfg.Clock.Boot()))
	if err := s.cfg.Engine.ReleaseChanges(req.Release); err != nil {
		s.cfg.Logger.Warn("cannot delete changes that the archive has", "err", err)
	}
	if !req.Unconfirmed {
		s.confirmed = confirmation{req.Timeline, cmp.Or(max(req.CurrentMs, 0), s.confirmed.currentMS)}
	}
	resp := &pb.PollArchiveResponse{Unconfirmed: s.confirmed.timeline != req.Timeline, CurrentMs: s.confirmed.currentMS}
	if ids, err := backup.KeyIDs(s.cfg.Access.KeyFile); err != nil {
		resp.KeyError = errorText(err)
	} else {
		resp.Keys = &pb.CheckBackupLocationResponse{KeyIds: ids}
	}
	resp.Bookmark, resp.LastChange = s.cfg.Engine.ChangesBookmark()
	return resp, nil
}

func (s *Service) records(timeline uint64) bool {
	r := s.cfg.Engine.Recording()
	return r != nil && r.Timeline == timeline
}

// adoptRecording makes the store record for the catalog's archive. The caller has the token s.recording.
func (s *Service) adoptRecording(ctx context.Context) error {
	c, err := s.read(ctx)
	if err != nil {
		return err
	}
	var recording *engine.Recording
	if a := c.Archive; a != nil {
		span := routingSpan(spanOf(a.Target))
		recording = &engine.Recording{Timeline: a.Timeline, Start: string(span.Start), End: string(span.End)}
	}
	return s.cfg.Engine.SetRecording(recording)
}

func (s *Service) endUnpolledRecording(ctx context.Context) {
	now := s.cfg.Clock.Boot()
	if s.cfg.Engine.Recording() == nil || now-time.Duration(s.polledAt.Load()) < unpolledFor {
		return
	}
	if s.recording.Acquire(ctx, 1) == nil {
		defer s.recording.Release(1)
		if s.adoptRecording(ctx) == nil {
			s.polledAt.Store(int64(now))
		}
	}
}

// ShipChanges implements BackupPeerService.
func (s *Service) ShipChanges(req *pb.ShipChangesRequest, stream grpc.ServerStreamingServer[pb.ShipChangesResponse]) error {
	return s.shipChanges(stream.Context(), req, stream.Send)
}

func (s *Service) shipChanges(ctx context.Context, req *pb.ShipChangesRequest, send func(*pb.ShipChangesResponse) error) error {
	if req.Timeline == 0 {
		return status.Error(codes.InvalidArgument, "the request names no timeline")
	}
	var overlay []byte
	for _, sh := range req.Overlay { // first, because the views soon forget them
		writes, err := s.cfg.Overlay(req.ViewId, sh)
		if err != nil {
			return err
		}
		for i := range writes {
			writes[i].Timestamp = writes[i].Version // the encoding needs one
			overlay = writes[i].Append(overlay)
		}
	}
	if req.ReturnOverlay {
		for part := range slices.Chunk(overlay, imagePageBytes) {
			if err := send(&pb.ShipChangesResponse{OverlayEvents: part}); err != nil {
				return err
			}
		}
		return nil
	}
	stop := longjob.Every(ctx, reportEvery, func(context.Context) { _ = send(&pb.ShipChangesResponse{}) }) // a broken stream ends ctx
	resp, err := s.ship(ctx, req, overlay)
	stop()
	if err != nil {
		return err
	}
	return send(resp)
}

// ship writes the encoded events of an overlay, and the pieces of a request.
func (s *Service) ship(ctx context.Context, req *pb.ShipChangesRequest, overlay []byte) (*pb.ShipChangesResponse, error) {
	if err := s.shipping.Acquire(ctx, 1); err != nil {
		return nil, errcode.Status(err)
	}
	defer s.shipping.Release(1)
	recording := s.cfg.Engine.Recording()
	if recording == nil || recording.Timeline != req.Timeline {
		return nil, status.Error(codes.Unavailable, "the node does not record its changes for this timeline yet")
	}
	resp := &pb.ShipChangesResponse{Done: true}
	err := s.withArchive(req.Url, func(st backup.Storage) (err error) {
		w := &shipper{s: s, ctx: ctx, began: s.cfg.Clock.Boot(), out: s.spareWriter.ChangeWriter}
		s.spareWriter = spareWriter{}
		w.out.Storage, w.out.KeyID, w.out.Timeline, w.out.Round = st, req.KeyId, backup.Timeline(req.Timeline), req.Round
		w.out.Image = req.Image // such a request has no overlay
		if err := checkLocation(ctx, st, w.out.Timeline); err != nil {
			return err
		}
		defer func() {
			if err != nil { // or each attempt would leave a copy
				ctx, cancel := context.WithTimeout(ctx, askTimeout)
				defer cancel()
				w.out.Discard(ctx)
			}
		}()
		if err := w.addEncoded(overlay, []byte(recording.Start), []byte(recording.End)); err != nil {
			return err
		}
		if resp.OverlayJson, err = w.flush(); err != nil {
			return err
		}
		if req.Image {
			resp.Pieces, err = w.image(req.Pieces)
		} else {
			resp.Pieces, resp.Cursor, err = w.changes(req.Pieces, req.Cursor)
		}
		if err == nil {
			resp.FilesJson, err = w.flush()
		}
		if err == nil {
			s.spareWriter = spareWriter{w.out, s.cfg.Clock.Boot()}
		}
		return err
	})
	return resp, errcode.Status(err)
}

// spareWriter keeps the buffers of the last call of ShipChanges. Allocating that much in each round would delay the clients' writes.
type spareWriter struct {
	backup.ChangeWriter
	since time.Duration
}

func (s *Service) dropIdleWriter() {
	if s.shipping.TryAcquire(1) {
		if s.cfg.Clock.Boot()-s.spareWriter.since > idleInterval {
			s.spareWriter = spareWriter{}
		}
		s.shipping.Release(1)
	}
}

// shipper is one call of ShipChanges.
type shipper struct {
	s     *Service
	ctx   context.Context
	began time.Duration
	out   backup.ChangeWriter
	bytes int // added so far

	resumedAt time.Duration // the end of the last pause

	pieces []shippedPiece // in key order
	behind int            // how many of them have not reached their goals
}

type shippedPiece struct {
	start, end []byte
	at, goal   uint64
	advanced   bool
}

// add writes the part of an event that lies in [start, end).
func (w *shipper) add(e feed.Event, start, end []byte) error {
	if e.Kind == feed.DeleteRange {
		span, ok := wire.Span{Start: e.Key, End: e.Value}.Within(start, end)
		if e.Key, e.Value = backup.Bound(span.Start), backup.Bound(span.End); !ok || bytes.Equal(e.Key, e.Value) {
			return nil
		}
	} else if !(wire.Span{Start: start, End: end}).Contains(e.Key) {
		return nil
	}
	w.bytes += len(e.Key) + len(e.Value)
	return w.out.Add(w.ctx, &e)
}

func (w *shipper) flush() (filesJSON []byte, _ error) {
	files, err := w.out.Flush(w.ctx)
	if err != nil {
		return nil, err
	}
	for _, f := range files {
		w.s.metrics.archived.Add(float64(f.Size))
	}
	return json.Marshal(files)
}

func (w *shipper) hasDoneEnough() bool {
	return w.bytes >= shipBytes || w.s.cfg.Clock.Boot()-w.began >= shipTime || w.ctx.Err() != nil
}

// pace yields in the first half of a round. After that the work runs at full speed, so that the archive does not fall behind.
func (w *shipper) pace() {
	cfg := &w.s.cfg
	now := cfg.Clock.Boot()
	if worked := now - max(w.resumedAt, w.began); worked >= time.Millisecond {
		left := time.Duration(w.s.polledAt.Load()) + cfg.ArchiveInterval/2 - now
		ctxutil.Sleep(w.ctx, min(cfg.Governor.Pause(governor.Archive, worked), left))
		runtime.Gosched()
		w.resumedAt = cfg.Clock.Boot()
	}
}

// changes writes the store's records of the pieces, as far as they follow each other without a gap.
func (w *shipper) changes(asked []*pb.ArchivePiece, cursor uint64) (advanced []*pb.ArchivePiece, next uint64, err error) {
	for _, p := range asked {
		w.pieces = append(w.pieces, shippedPiece{start: p.Start, end: p.End, at: p.At, goal: p.Goal})
	}
	if w.behind = len(asked); w.behind == 0 {
		return nil, 0, nil
	}
	next, err = w.s.cfg.Engine.ReadChanges(cursor, w.takeRecords, func(int64) bool {
		w.pace()
		return w.behind == 0 || w.hasDoneEnough()
	})
	for _, p := range w.pieces {
		if p.advanced {
			advanced = append(advanced, &pb.ArchivePiece{Start: p.start, End: p.end, At: p.at})
		}
	}
	if w.behind == 0 {
		next = 0
	}
	return advanced, next, errors.Join(err, w.ctx.Err())
}

func (w *shipper) takeRecords(records []byte) (err error) {
	for len(records) > 0 {
		var r feed.Record
		if records, err = r.Decode(records); err != nil {
			return fmt.Errorf("a change record cannot be read: %w", err)
		}
		if r.Timeline != uint64(w.out.Timeline) || r.From == r.To {
			continue
		}
		i := sort.Search(len(w.pieces), func(i int) bool { return bytes.Compare(w.pieces[i].end, r.Start) > 0 })
		for ; i < len(w.pieces) && bytes.Compare(w.pieces[i].start, r.End) < 0; i++ {
			if p := &w.pieces[i]; p.at != r.From || r.To > p.goal { // H2
				continue
			}
			if w.divide(i, r.Start) {
				i++
			}
			w.divide(i, r.End)
			if err := w.advance(&w.pieces[i], &r); err != nil {
				return err
			}
		}
	}
	return nil
}

// divide makes two pieces of one that is behind, if key lies inside it.
func (w *shipper) divide(i int, key []byte) bool {
	right := w.pieces[i]
	if bytes.Compare(key, right.start) <= 0 || bytes.Compare(key, right.end) >= 0 {
		return false
	}
	right.start = bytes.Clone(key)
	w.pieces[i].end = right.start
	w.pieces, w.behind = slices.Insert(w.pieces, i+1, right), w.behind+1
	return true
}

func (w *shipper) advance(p *shippedPiece, r *feed.Record) error {
	if err := w.addEncoded(r.Events, p.start, p.end); err != nil {
		return err
	}
	if p.at, p.advanced = r.To, true; p.at == p.goal {
		w.behind--
	}
	return nil
}

func (w *shipper) addEncoded(events, start, end []byte) (err error) {
	for len(events) > 0 && err == nil {
		var e feed.Event
		if events, err = e.Decode(events); err == nil {
			err = w.add(e, start, end)
		}
	}
	return err
}

// image writes the rows of the pieces, page by page. Each page deletes its span and puts its rows, and so stands for all changes
// up to the shard's timestamp at that instant.
func (w *shipper) image(asked []*pb.ArchivePiece) (advanced []*pb.ArchivePiece, _ error) {
	var rows []byte
	for _, p := range asked {
		for start := p.Start; bytes.Compare(start, p.End) < 0 && !w.hasDoneEnough(); {
			feeds := w.s.cfg.Feeds(wire.Span{Start: start, End: p.End})
			if len(feeds) == 0 || !bytes.Equal(feeds[0].Span.Start, start) {
				return nil, status.Error(codes.Unavailable, "a shard has left the node since the cut")
			}
			began := w.s.cfg.Clock.Boot()
			rows = rows[:0]
			page, err := feeds[0].Rows(func(e *feed.Event) bool {
				e.Kind = feed.Put
				rows = e.Append(rows)
				return len(rows) < imagePageBytes
			})
			if err != nil {
				return nil, status.Error(codes.Unavailable, err.Error())
			} else if page.Timestamp < p.Goal {
				return nil, status.Error(codes.Unavailable, "the node's replica is behind the cut")
			}
			end := backup.Bound(page.End)
			if err := errors.Join(w.add(feed.Event{Kind: feed.DeleteRange, Key: start, Value: end}, start, end), w.addEncoded(rows, start, end)); err != nil {
				return nil, err
			}
			w.s.metrics.imaged.Add(float64(len(rows)))
			advanced, start = append(advanced, &pb.ArchivePiece{Start: start, End: end, At: page.Timestamp}), end
			if yield := w.s.cfg.Yield; yield != nil { // an image is a backup
				yield(w.ctx, w.s.cfg.Clock.Boot()-began)
			}
		}
	}
	return advanced, w.ctx.Err()
}
