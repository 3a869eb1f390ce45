package watch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
	"github.com/shardd/shardd/backup/errcode"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/governor"
	"github.com/shardd/shardd/internal/longjob"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

// A feed sends the changes of a range from the archive. backup.Cursor explains their order.
//
//	Begin   the catalog names the timeline and its last round; a feed without a cursor finds its restore point
//	Read    some files are read to their ends, and their events are kept in reserved memory
//	Send    only then are the events sent, each response with the cursor behind it
//	Await   backup.Tail looks for the next round, and the catalog confirms that this cluster has written it
//
// A feed stores nothing. After any failure its consumer resumes with a cursor, at any node.

const (
	// storageTimeout is how long the storage may be silent before the consumer is sent to another node.
	storageTimeout = 10 * time.Second
	// filesAtOnce hides the latency of the storage, since a round has a file for each node.
	filesAtOnce = 8
	// busyLook is the time between two looks for a round after one with changes. Otherwise it is a heartbeat.
	busyLook = heartbeat / 4
	// leastShare is memory for the largest event.
	leastShare = base.MaxValueSize + lastBlock

	startAgain = "start again with all rows"
)

var errNoBase = status.Error(codes.Unavailable, "the archive waits for a backup to build on: see `shardctl backup status`")

// feeder is one feed.
type feeder struct {
	s      *Service
	req    *pb.ChangesRequest
	caller Caller
	began  time.Time
	events atomic.Uint64

	extent  backup.Extent
	storage backup.Storage // nil until it is opened
	cursor  backup.Cursor  // behind the events that were sent, or are in the response being built; zero before the step Begin

	isBusy    bool      // the last round had changes
	notBefore time.Time // the end of the governor's pause, which must not delay a mark

	// sendToken guards the fields below against the heartbeats. It is no mutex, because a blocked mutex would stop virtual time.
	sendToken chan struct{} // capacity 1
	sentAt    time.Time
	out       outlet
}

// Changes serves a call of WatchService.Changes.
func (s *Service) Changes(req *pb.ChangesRequest, stream grpc.ServerStreamingServer[pb.ChangesResponse], caller Caller) error {
	f := &feeder{
		s: s, req: req, caller: caller, began: time.Now(), sendToken: make(chan struct{}, 1), out: outlet{stream: stream, allowed: caller.Allowed},
	}
	_, err := spanOf(req.Start, req.End)
	if _, resumes := req.From.(*pb.ChangesRequest_Cursor); resumes && err == nil {
		f.cursor, err = backup.ParseCursor(req.GetCursor(), f.keys())
	}
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	if err := s.takeSlot(caller); err != nil {
		return err
	}
	defer s.open.Release(caller.Principal)
	s.watches.Store(f, nil)
	defer s.watches.Delete(f)
	return s.runStream(&f.out, func(ctx context.Context, end context.CancelCauseFunc) {
		stop := longjob.Every(ctx, heartbeat, func(context.Context) {
			if err := f.sendHeartbeat(); err != nil {
				end(err)
			}
		})
		end(f.serve(ctx))
		stop()
	})
}

func (f *feeder) keys() backup.Span { return backup.Span{Start: f.req.Start, End: f.req.End} }

func (f *feeder) info() *pb.WatchInfo {
	info := &pb.WatchInfo{Owner: f.caller.Name, Start: f.req.Start, End: f.req.End, State: stateFeeding}
	info.AgeMs, info.Events = uint64(time.Since(f.began).Milliseconds()), f.events.Load()
	if f.out.isBlocked() {
		info.State = stateBlocked
	}
	return info
}

// serve returns what the consumer has to hear at the end of its feed.
func (f *feeder) serve(ctx context.Context) (err error) {
	if f.extent, err = f.s.cfg.Archive(ctx, f.cursor.Timeline); err != nil {
		return err
	}
	if f.storage, err = backup.Open(f.extent.URL, backup.WithTimeout(f.s.cfg.Storage, storageTimeout)); err != nil {
		return f.cannotRead(err)
	}
	defer f.storage.Close()
	return f.explain(ctx, f.run(ctx))
}

func (f *feeder) run(ctx context.Context) error {
	if f.cursor.Timeline == 0 {
		if err := f.begin(ctx); err != nil {
			return err
		}
	}
	if max(f.cursor.Round, f.cursor.FirstPoint) > f.extent.Last {
		return status.Errorf(codes.OutOfRange, "the cursor is beyond round %d, the last that this cluster has written to timeline %s. "+
			"The cluster may be a copy, or may have started from old disks: %s", f.extent.Last, f.extent.Timeline, startAgain)
	}
	for f.cursor.InBase {
		if err := f.sendBase(ctx); err != nil {
			return err
		}
	}
	tail := backup.NewTail(f.cursor.Timeline, f.cursor.Round)
	for {
		chain := f.cursor.Chain
		if err := chain.Follow(ctx, f.storage, f.extent.Last, func(r *backup.Round) error {
			tail.See(r, f.s.cfg.Clock.Boot())
			return f.sendRound(ctx, r, chain)
		}); err != nil {
			return err
		}
		if f.extent.Ended != "" {
			return f.ended("")
		}
		if f.extent.Overdue != nil {
			return status.Error(codes.Unavailable, f.extent.Overdue.Error())
		}
		if err := f.await(ctx, tail); err != nil {
			return err
		}
	}
}

// begin finds the first position of a feed without a cursor.
func (f *feeder) begin(ctx context.Context) error {
	var limit *time.Time
	if from, ok := f.req.From.(*pb.ChangesRequest_TimeUnixMs); ok {
		limit = new(time.UnixMilli(max(from.TimeUnixMs, 0)))
		isLatest := from.TimeUnixMs == backup.LatestUnixMs || from.TimeUnixMs == math.MaxInt64
		if now := f.s.cfg.Clock.Wall(); !isLatest && clock.IsFuture(*limit, now) {
			return status.Errorf(codes.InvalidArgument, `the feed cannot start at %s, because it is only %s: check the time zone, or ask for "latest"`,
				limit.UTC().Format(backup.TimeLayout), now.UTC().Format(backup.TimeLayout))
		}
	}
	switch x := f.extent; {
	case !x.Span.Covers(f.keys()):
		covered := wire.UserSpan(x.Span.Start, x.Span.End)
		return status.Errorf(codes.FailedPrecondition, "the archive has only the keys of %s: ask for a range within that, or change "+
			"the continuous schedule", rangeText(string(covered.Start), string(covered.End)))
	case x.Last == 0, !x.HasBase && limit == nil:
		return errNoBase
	}
	source, err := withManifests(ctx, f.s, func() (*backup.PointSource, error) { return f.extent.FindPoint(ctx, f.storage, limit) })
	switch {
	case !f.extent.HasBase && errors.Is(err, fs.ErrNotExist):
		return errNoBase
	case limit != nil && errors.Is(err, fs.ErrNotExist) && backup.CheckTimeline(ctx, f.storage, f.extent.Timeline) == nil:
		return status.Errorf(codes.OutOfRange, "timeline %s has no restore point for that time (%v): give another time, or %s",
			f.extent.Timeline, err, startAgain)
	case err != nil:
		return err
	case limit == nil:
		f.cursor = backup.CursorBefore(source)
		return nil
	}
	f.cursor = backup.CursorAfter(source.Last)
	return f.sendMark(source.Last)
}

// withManifests runs one function at a time, because a manifest may have many megabytes that no pool counts.
func withManifests[T any](ctx context.Context, s *Service, read func() (T, error)) (none T, _ error) {
	if err := s.manifests.Acquire(ctx, 1); err != nil {
		return none, err
	}
	defer s.manifests.Release(1)
	return read()
}

// sendBase sends the next files of the base, or notes that there are none.
func (f *feeder) sendBase(ctx context.Context) error {
	files, err := withManifests(ctx, f.s, func() ([]backup.FeedFile, error) { return f.cursor.BaseFiles(ctx, f.storage, f.keys()) })
	if err != nil {
		return err
	}
	if len(files) == 0 {
		f.cursor.InBase, f.cursor.File, f.cursor.Events = false, 0, 0
	}
	return f.sendFiles(ctx, files)
}

func (f *feeder) sendRound(ctx context.Context, r *backup.Round, after backup.Chain) error {
	if err := f.sendFiles(ctx, f.cursor.RoundFiles(r, f.keys())); err != nil {
		return err
	}
	f.cursor.Chain, f.cursor.File, f.cursor.Events = after, 0, 0
	f.isBusy = len(r.Waves) > 0
	if !f.cursor.Marks(r) {
		return nil
	}
	return f.sendMark(r)
}

func (f *feeder) sendMark(r *backup.Round) error {
	mark := &pb.ChangesMark{Point: fmt.Sprintf("%s/%d", r.Timeline, r.Number), TimeUnixMs: r.Point().Time.UnixMilli()}
	return f.send(&pb.ChangesResponse{Mark: mark}, nil)
}

// await is the step Await. It returns when it has read the extent again.
func (f *feeder) await(ctx context.Context, tail *backup.Tail) error {
	pause, began := heartbeat, time.Now()
	if f.isBusy {
		pause = busyLook
	}
	for ctxutil.Sleep(ctx, clock.UntilAligned(pause)) {
		storage, err := backup.ReloadKeys(f.storage, f.s.cfg.Storage)
		if err != nil {
			return err
		}
		f.storage = storage
		now := f.s.cfg.Clock.Boot()
		reviewIsDue, err := tail.Look(ctx, storage, now)
		if err != nil {
			return err
		}
		if time.Since(f.sentAt) > heartbeat/2 { // only this goroutine writes sentAt
			if err := f.send(&pb.ChangesResponse{}, nil); err != nil {
				return err
			}
		}
		if reviewIsDue {
			tail.Reviewed(now)
		} else if tail.Seen == f.cursor.Round && time.Since(began) < backup.FirstReview {
			continue
		}
		f.extent, err = f.s.cfg.Archive(ctx, f.cursor.Timeline)
		return err
	}
	return ctx.Err()
}

// sendFiles yields to requests while the feed catches up. In the newest round it does not, like a watch: a pause would only add lag,
// because the same work would remain to be done.
func (f *feeder) sendFiles(ctx context.Context, files []backup.FeedFile) error {
	for len(files) > 0 {
		if isBehind := f.cursor.InBase || f.cursor.Round+1 < f.extent.Last; isBehind {
			ctxutil.Sleep(ctx, time.Until(f.notBefore))
		}
		first := f.cursor.File
		worked, err := f.sendSome(ctx, files[:min(len(files), filesAtOnce)])
		if err != nil {
			return err
		}
		files = files[f.cursor.File-first:]
		f.notBefore = time.Now().Add(f.s.cfg.Governor.Pause(governor.Archive, worked))
	}
	return nil
}

// sendSome is the steps Read and Send for as many files as its share of the memory holds. The share is a quarter of what is free in
// the pool, so slow consumers leave memory for watches that catch up.
// A file whose events exceed it is read again for the rest.
func (f *feeder) sendSome(ctx context.Context, files []backup.FeedFile) (worked time.Duration, _ error) {
	pool := f.s.forCatchUp
	r := f.s.newReservation(pool, f.caller.Principal, f.out.address)
	defer r.release()
	var batch []*builder
	need, share := 0, max(int(pool.Limit()-pool.Used())/4, leastShare)
	for _, file := range files {
		b := &builder{reservation: r, most: min(2*file.Bytes+lastBlock, share)} // half of a block may stay empty
		if len(batch) > 0 && need+b.most+file.Buffers > share {
			break
		}
		batch, need = append(batch, b), need+b.most+file.Buffers
	}
	if !r.fit(need) && !r.wait(ctx, need, sendTimeout) {
		return 0, status.Errorf(codes.Unavailable, "%s has no memory for the next changes: look for blocked readers in `shardctl watches`", f.s.cfg.Node)
	}
	began := f.workClock()
	if err := f.read(ctx, files, batch); err != nil {
		return 0, err
	}
	held := 0
	for _, b := range batch {
		held += b.held
	}
	r.shrink(held)
	for _, b := range batch {
		if err := f.sendEvents(ctx, b.parts, r); err != nil {
			return 0, err
		}
		if b.need > 0 {
			break
		}
		f.cursor.File, f.cursor.Events = f.cursor.File+1, 0
	}
	return f.workClock() - began, nil
}

func (f *feeder) lockSending() (unlock func()) {
	f.sendToken <- struct{}{}
	return func() { <-f.sendToken }
}

// workClock stands still while the consumer blocks a response.
func (f *feeder) workClock() time.Duration {
	defer f.lockSending()()
	return time.Since(f.began) - f.out.blocked
}

// read fills each builder with the unsent events of its file, as far as they fit. The reservation has memory for all of them.
func (f *feeder) read(ctx context.Context, files []backup.FeedFile, batch []*builder) error {
	reads, ctx := errgroup.WithContext(ctx)
	for i, b := range batch {
		var skip uint64
		if i == 0 {
			skip = f.cursor.Events
		}
		reads.Go(func() error {
			return files[i].Read(ctx, f.storage, func(e *feed.Event) {
				if skip > 0 {
					skip--
				} else if b.need == 0 {
					e.Timestamp = e.Version // the encoding needs one
					b.addRow(e)
				}
			})
		})
	}
	return reads.Wait()
}

// sendEvents sends those of some encoded events that the row guard lets through.
func (f *feeder) sendEvents(ctx context.Context, parts [][]byte, r *reservation) error {
	var hides func(wire.Span) (bool, error)
	if f.caller.RowGuard != nil {
		hides = f.caller.RowGuard.Filter(ctx)
	}
	resp, size := &pb.ChangesResponse{}, 0
	for _, part := range parts {
		for len(part) > 0 {
			var e feed.Event
			rest, err := e.Decode(part)
			if err != nil {
				return err
			}
			hidden := false
			if hides != nil && (e.IsRange() || base.IsKeyspaceRow(e.Key[1:])) {
				if hidden, err = hides(keysOf(&e)); err != nil {
					return err
				}
			}
			if !hidden && hides != nil && e.IsRange() {
				if err := hideBounds(&e, hides); err != nil {
					return err
				}
			}
			if !hidden {
				resp.Events, size = append(resp.Events, publicEvent(&e)), size+len(part)-len(rest)
			}
			f.cursor.Events, part = f.cursor.Events+1, rest
			if len(resp.Events) < publicEvents && size < publicBytes {
				continue
			}
			if err := f.send(resp, r); err != nil {
				return err
			}
			resp, size = &pb.ChangesResponse{}, 0
		}
	}
	if len(resp.Events) == 0 {
		return nil
	}
	return f.send(resp, r)
}

// hideBounds moves a bound that lies in a hidden keyspace to the edge of that keyspace. The pages of an image end at the keys of rows,
// which contain the keys of etcd's clients.
func hideBounds(e *feed.Event, hides func(wire.Span) (bool, error)) error {
	startHidden, startErr := hides(wire.SpanOf(e.Key))
	endHidden, endErr := hides(wire.SpanOf(e.Value))
	if startHidden {
		e.Key = base.PrefixEnd(base.RowsOfKeyspace(e.Key))
	}
	if endHidden {
		e.Value = base.RowsOfKeyspace(e.Value)
	}
	return cmp.Or(startErr, endErr)
}

// send adds the cursor to a response. r has the memory of its events, and may be nil if there are none.
func (f *feeder) send(resp *pb.ChangesResponse, r *reservation) error {
	resp.Cursor = f.cursor.Text(f.keys())
	f.events.Add(uint64(len(resp.Events)))
	f.s.fed.Add(float64(len(resp.Events)))
	defer f.lockSending()()
	f.sentAt = time.Now()
	return f.out.sendHeld(func(gone func()) any { return &rpc.Held{Message: resp, Gone: gone} }, r)
}

// sendHeartbeat keeps the consumer from taking a long read for a failure of the node.
func (f *feeder) sendHeartbeat() error {
	defer f.lockSending()()
	if time.Since(f.sentAt) <= heartbeat {
		return nil
	}
	return f.out.send(&pb.ChangesResponse{})
}

// explain turns the error that has ended a feed into a status with a remedy.
func (f *feeder) explain(ctx context.Context, err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, backup.ErrDamaged) {
		return f.cannotRead(err)
	}
	if f.extent.Ended != "" {
		return f.ended(fmt.Sprintf(", and its last changes cannot be read (%v)", err))
	}
	if err := backup.CheckTimeline(ctx, f.storage, f.extent.Timeline); errors.Is(err, fs.ErrNotExist) {
		return status.Errorf(codes.FailedPrecondition, "%s finds no archive at %s: check that all nodes share that location, and see "+
			"`shardctl backup status`", f.s.cfg.Node, f.extent.URL)
	}
	if f.cursor.Timeline != 0 {
		if expired, err := f.cursor.IsExpired(ctx, f.storage, err); err != nil {
			return f.cannotRead(err)
		} else if expired {
			return status.Errorf(codes.OutOfRange, "the cursor has expired, because the backup that its changes follow was deleted: %s. "+
				"To allow longer pauses, raise --keep or --keep-for of the continuous schedule", startAgain)
		}
	}
	return status.Errorf(codes.DataLoss, "%v: put the file back and resume, or %s once the continuous schedule has taken a newer backup", err, startAgain)
}

func (f *feeder) ended(detail string) error {
	return status.Errorf(codes.OutOfRange, "timeline %s has ended (%s)%s: %s", f.extent.Timeline, f.extent.Ended, detail, startAgain)
}

// cannotRead returns the status of a failure that another node may not have.
func (f *feeder) cannotRead(err error) error {
	code := codes.Unavailable
	if status.Code(errcode.RunningStatus(err)) == codes.InvalidArgument { // such as a missing key
		code = codes.FailedPrecondition
	}
	return status.Errorf(code, "%s cannot read the archive; see `shardctl backup status`: %v", f.s.cfg.Node, err)
}
