package snapshotter

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/engine"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/nodetls"
)

var (
	errTakenOver = errors.New("the sender has opened another stream for the snapshot")
	errAbandoned = errors.New("the sender did not reconnect")
	errSilent    = errors.New("the sender stopped responding")
)

// Why a snapshot is declined, for the metric; the sender is given a text.
const (
	declinedTarget  = "target"  // AcceptSnapshot or InstallSnapshot refused
	declinedBusy    = "busy"    // no slot in time, or another one of the shard is being installed
	declinedCrowded = "crowded" // too many wait
	declinedOlder   = "older"   // a later leader's snapshot is being received
	declinedSpace   = "space"   // staging is full, or the disk
	declinedDamaged = "damaged" // a chunk that arrived as it was sent is not what it says
	declinedInstall = "install" // InstallSnapshot failed
	declinedInvalid = "invalid"
)

// When to ask again.
const (
	retrySoon = time.Second
	retryBusy = 2 * time.Second
	retryFull = 10 * time.Second
)

const (
	// lookEvery is how often a receiver confirms that bytes arrive. After 10 s of silence, the sender's gRPC would send a ping and
	// close the connection, because on a thin link the ping waits behind the data.
	lookEvery = 2 * time.Second
	// leastProgress is how many bytes count as progress. The pings of an idle connection come to far less.
	leastProgress = 4 << 10
)

// refusal is a response that ends a snapshot at the receiver.
type refusal struct {
	code   string
	reason string
	wait   time.Duration
	noRoom bool // on the disk: another store may have it
}

func (e *refusal) Error() string { return e.reason }

// refused turns an error of the Target into a response.
func refused(code string, err error) *refusal {
	var d declined
	if errors.As(err, &d) {
		reason, wait := d.Declined()
		var full lacksRoom
		return &refusal{
			code: declinedTarget, reason: reason, wait: wait, noRoom: errors.As(err, &full) && full.LacksRoom(),
		}
	}
	return &refusal{code: code, reason: err.Error()}
}

// recvStream is one stream at the receiver: a handler that decides, writes and answers, and a reader that assembles the
// next chunk meanwhile. The handler returns before the reader ends, since only that ends a stream of a server.
type recvStream struct {
	s      *Service
	grpc   sharddv1.SnapshotService_StreamServer
	run    context.Context // the service's
	ctx    context.Context // the stream's
	cancel context.CancelCauseFunc
	events chan event    // closed by the reader
	open   chan struct{} // closed when granted: parts are taken from then on
	idle   *time.Timer   // runs while the reader waits for a message
	fault  error         // why the reader ended; read after events is closed

	sn       *session // nil before the reserve
	priority Priority // set before open is closed

	look    *time.Ticker  // has the handler look for progress within a chunk
	arrived uint64        // bytes at the last progress
	moved   time.Duration // boot time of the last progress
}

// event is what the reader hands to the handler: one of the three.
type event struct {
	reserve *sharddv1.SnapshotReserve
	chunk   *engine.Chunk
	finish  *sharddv1.SnapshotFinish
	release func() // of the chunk's memory
}

func (e *event) complete() bool { return e.reserve != nil || e.chunk != nil || e.finish != nil }

// Stream implements the gRPC service.
func (s *Service) Stream(ss sharddv1.SnapshotService_StreamServer) error {
	running, ok := s.begin()
	if !ok {
		return status.Error(codes.Unavailable, "the snapshot service is not running")
	}
	defer s.tasks.Done()
	ctx, cancel := context.WithCancelCause(ss.Context())
	defer cancel(io.EOF)
	defer context.AfterFunc(running, func() { cancel(ErrStopped) })()
	r := &recvStream{
		s: s, grpc: ss, run: running, ctx: ctx, cancel: cancel, events: make(chan event), open: make(chan struct{}),
	}
	r.idle = time.NewTimer(s.cfg.Timeouts.Idle)
	r.look = time.NewTicker(min(max(s.cfg.Timeouts.Idle/3, time.Millisecond), lookEvery))
	defer r.look.Stop()
	defer r.idle.Stop()
	s.tasks.Go(r.read)

	err := r.serve()
	var no *refusal
	switch {
	case err == nil:
		return nil
	case errors.As(err, &no):
		s.metrics.declined(no.code)
		s.log.Debug("snapshot declined", "reason", no.reason, "wait", no.wait)
		return r.grpc.Send(&sharddv1.StreamResponse{Frame: &sharddv1.StreamResponse_Declined{
			Declined: &sharddv1.SnapshotDeclined{
				Reason: no.reason, WaitMs: uint64(no.wait / time.Millisecond), NoRoom: no.noRoom,
			},
		}})
	case errors.Is(err, ErrStopped):
		return status.Error(codes.Unavailable, err.Error())
	case errors.Is(err, errTakenOver), errors.Is(err, ErrReplaced):
		return status.Error(codes.Aborted, err.Error())
	case errors.Is(err, errSilent):
		return status.Error(codes.DeadlineExceeded, err.Error())
	}
	return err // a status already
}

// next waits for the reader, for as long as bytes arrive.
func (r *recvStream) next() (event, error) {
	for {
		select {
		case ev, ok := <-r.events:
			if ok {
				return ev, nil
			}
			if err := context.Cause(r.ctx); err != nil {
				return event{}, err
			}
			return event{}, r.fault
		case <-r.look.C:
			r.confirmProgress()
		case <-r.idle.C:
			r.confirmProgress()
			if left := r.moved + r.s.cfg.Timeouts.Idle - r.s.cfg.Clock.Boot(); r.arrived > 0 && left > 0 {
				r.idle.Reset(left)
			} else {
				r.cancel(errSilent)
			}
		case <-r.ctx.Done():
			return event{}, context.Cause(r.ctx)
		}
	}
}

// confirmProgress responds to the sender if more bytes have arrived.
func (r *recvStream) confirmProgress() {
	if r.sn == nil {
		return
	}
	arrived := r.sn.meter.progress().Done
	if from, ok := peer.FromContext(r.ctx); ok && r.s.cfg.Received != nil {
		arrived += r.s.cfg.Received(from.Addr.String())
	}
	if arrived >= r.arrived+leastProgress {
		r.arrived, r.moved = arrived, r.s.cfg.Clock.Boot()
		_ = r.staged() // if the stream is gone, the reader says so
	}
}

// during runs what may take long on a goroutine of its own and tells the sender from time to time that we are here.
func (r *recvStream) during(f func() error) error {
	done := make(chan error, 1)
	r.s.tasks.Go(func() { done <- f() })
	for {
		select {
		case err := <-done:
			return err
		case <-r.look.C:
			_ = r.staged() // if the stream is gone, the reader says so
		}
	}
}

// staged tells the sender how far we are.
func (r *recvStream) staged() error {
	f := &sharddv1.SnapshotStaged{Bytes: r.sn.bytes}
	if r.sn.staging != nil {
		f.Chunks = r.sn.staging.Chunks()
	}
	return r.grpc.Send(&sharddv1.StreamResponse{Frame: &sharddv1.StreamResponse_Staged{Staged: f}})
}

// serve runs the conversation. A *refusal is to be answered; any other error breaks the stream.
func (r *recvStream) serve() error {
	ev, err := r.next()
	if err != nil {
		return err
	}
	if ev.reserve == nil {
		return status.Error(codes.InvalidArgument, "a snapshot stream must start with a reserve message")
	}
	r.idle.Stop() // the sender is silent until it is granted
	meta, err := r.checkReserve(ev.reserve)
	if err != nil {
		return err
	}
	s := r.s
	p := parsePriority(ev.reserve.GetPriority())
	r.priority = p
	sender := senderOf(meta, ev.reserve)
	fresh := &session{
		shard: meta.Shard, from: sender, to: meta.To, term: meta.RaftTerm,
		meter: newMeter(s.cfg.Clock, Progress{
			Shard: meta.Shard, FromStore: sender, ToStore: meta.ToStore, ToReplica: meta.To, Priority: p,
			Total: ev.reserve.GetTotalBytes(),
		}),
	}
	copy(fresh.id[:], ev.reserve.GetSnapshotId())
	sn, err := s.inbox.attach(r.ctx, r, fresh, s.drop)
	if err != nil {
		return err
	}
	if sn.stage == finished { // it does not change any more
		if sn.result != nil {
			return sn.result
		}
		return r.installed()
	}
	r.sn = sn
	held := false
	defer func() {
		if held {
			s.admission.leave(0)
		}
		s.inbox.detach(sn, s.cfg.Clock.Boot())
	}()
	if err := r.accept(meta, ev.reserve); err != nil {
		return r.end(err)
	}
	want := max(ev.reserve.GetTotalBytes(), 1) // what has not been flushed is not in the estimate
	if sn.reserved > 0 {
		want = 0 // held since the first stream
	}
	sn.meter.enter(Reserving)
	err = r.during(func() error { return s.admission.enter(r.ctx, p, want, s.cfg.Timeouts.ReserveWait) })
	switch {
	case errors.Is(err, errBusy): // no end: what is staged stays
		return &refusal{code: declinedBusy, reason: err.Error(), wait: retryBusy}
	case errors.Is(err, errTooMany):
		return &refusal{code: declinedCrowded, reason: err.Error(), wait: retryBusy}
	case err != nil:
		return err
	}
	held = true
	sn.reserved += want
	if no := s.reserveSpace(sn, meta, sn.reserved); no != nil {
		return r.end(no)
	}
	if err := r.grant(); err != nil {
		return err
	}
	return r.receive()
}

// checkReserve returns what the reserve speaks of.
func (r *recvStream) checkReserve(f *sharddv1.SnapshotReserve) (*engine.SnapshotMeta, error) {
	cfg := &r.s.cfg
	if string(f.GetClusterId()) != string(cfg.Cluster[:]) {
		return nil, status.Error(codes.FailedPrecondition, "this node belongs to another cluster")
	}
	if len(f.GetSnapshotId()) != len(session{}.id) {
		return nil, status.Errorf(codes.InvalidArgument, "the snapshot id has the invalid length %d", len(f.GetSnapshotId()))
	}
	m, err := engine.DecodeSnapshotMeta(f.GetMeta())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if m.ToStore != cfg.Store {
		return nil, status.Errorf(codes.FailedPrecondition, "the snapshot is for %s, but this node is %s", m.ToStore, cfg.Store)
	}
	sender := senderOf(m, f)
	if _, listed := m.Desc.ReplicaOn(sender); sender != m.FromStore && !listed {
		return nil, status.Errorf(codes.InvalidArgument, "%s sends a snapshot of %s, but has no replica of it", sender, m.Shard)
	}
	return m, checkCaller(r.ctx, sender)
}

// senderOf returns the store that a snapshot's data comes from.
func senderOf(m *engine.SnapshotMeta, f *sharddv1.SnapshotReserve) base.StoreID {
	return cmp.Or(base.StoreID(f.GetDelegateNode()), m.FromStore)
}

// checkCaller fails if a call has the certificate of another node than it claims.
func checkCaller(ctx context.Context, claimed base.StoreID) error {
	if who := nodetls.CallerOf(ctx); who.Encrypted && !who.Covers(claimed) {
		return status.Errorf(codes.Unauthenticated,
			"the snapshot claims to come from %s, but the sender has the certificate of %s", claimed, who.Identity)
	}
	return nil
}

// accept asks the target about the state that is announced. What was staged of another state goes.
func (r *recvStream) accept(m *engine.SnapshotMeta, f *sharddv1.SnapshotReserve) error {
	sn := r.sn
	if m.Shard != sn.shard || m.To != sn.to || m.RaftTerm != sn.term {
		return &refusal{code: declinedInvalid, reason: "the snapshot changed its shard, replica or term"}
	}
	if sn.staging != nil && !bytes.Equal(sn.meta, f.GetMeta()) { // what is staged belongs to another state
		if err := sn.staging.Remove(); err != nil {
			return &refusal{code: declinedSpace, reason: err.Error()}
		}
		sn.staging, sn.bytes = nil, 0
	}
	if err := r.s.cfg.Target.AcceptSnapshot(m); err != nil {
		return refused(declinedTarget, err)
	}
	sn.state, sn.meta = m, f.GetMeta()
	sn.meter.setTotal(f.GetTotalBytes())
	return nil
}

// grant lets the sender start behind what is staged.
func (r *recvStream) grant() error {
	sn := r.sn
	g := &sharddv1.SnapshotGranted{}
	if sn.staging != nil {
		g.Chunks, g.Resume = sn.staging.Chunks(), sn.staging.Resume()
	}
	sn.meter.setDone(sn.bytes)
	sn.meter.enter(Streaming)
	if err := r.grpc.Send(&sharddv1.StreamResponse{Frame: &sharddv1.StreamResponse_Granted{Granted: g}}); err != nil {
		return err
	}
	r.idle.Reset(r.s.cfg.Timeouts.Idle)
	close(r.open)
	return nil
}

// receive takes chunks until the finish, and installs.
func (r *recvStream) receive() error {
	for {
		ev, err := r.next()
		if err != nil {
			return err
		}
		switch {
		case ev.reserve != nil:
			err = r.again(ev.reserve)
		case ev.chunk != nil:
			err = r.stage(ev.chunk)
			ev.release()
		default:
			return r.finish(ev.finish)
		}
		if err != nil {
			return r.end(err)
		}
	}
}

// again takes the reserve that says what the view holds, which the sender has pinned after the grant.
func (r *recvStream) again(f *sharddv1.SnapshotReserve) error {
	if r.sn.staging != nil {
		return status.Error(codes.InvalidArgument, "received a reserve message after chunks")
	}
	m, err := r.checkReserve(f)
	if err != nil {
		return err
	}
	if err := r.accept(m, f); err != nil {
		return err
	}
	r.reserveAtLeast(f.GetTotalBytes())
	if no := r.s.reserveSpace(r.sn, m, r.sn.reserved); no != nil {
		return no
	}
	return nil
}

// reserveAtLeast follows the size where the estimate was too low. It does not wait: what is in progress comes in.
func (r *recvStream) reserveAtLeast(n uint64) {
	if n > r.sn.reserved {
		r.s.admission.resize(r.sn.reserved, n)
		r.sn.reserved = n
	}
}

// stage checks a chunk and puts it on disk.
func (r *recvStream) stage(c *engine.Chunk) error {
	began := r.s.cfg.Clock.Boot()
	defer func() { r.sn.checked += r.s.cfg.Clock.Boot() - began }()
	if no := r.s.checkReservation(r.sn, uint64(c.Size)); no != nil {
		return no
	}
	err := r.newStaging()
	if err == nil {
		err = r.during(func() error { return r.sn.staging.Add(c) })
	}
	switch {
	case err == nil:
		r.sn.bytes += uint64(c.Size)
		r.sn.reservation.Wrote(uint64(c.Size))
		r.reserveAtLeast(r.sn.bytes)
		return r.staged()
	case errors.Is(err, engine.ErrChunkChecksum): // unlike damage at the source, this is worth sending again
		r.s.metrics.damaged.Inc()
		return status.Error(codes.DataLoss, err.Error())
	case errors.Is(err, engine.ErrCorrupt), errors.Is(err, engine.ErrChunkOrder):
		return &refusal{code: declinedDamaged, reason: err.Error()}
	}
	return cannotWrite(err)
}

// cannotWrite is the refusal after a failed write to the staging directory.
func cannotWrite(err error) *refusal {
	return &refusal{code: declinedSpace, reason: err.Error(), wait: retryFull, noRoom: true}
}

func (r *recvStream) newStaging() (err error) {
	if r.sn.staging == nil {
		r.sn.staging, err = r.s.cfg.Engine.NewStaging(r.sn.state, r.sn.id)
	}
	return err
}

// finish installs what is staged and answers.
func (r *recvStream) finish(f *sharddv1.SnapshotFinish) error {
	sn, s := r.sn, r.s
	r.idle.Stop()
	if err := r.newStaging(); err != nil { // of an empty shard
		return r.end(refused(declinedSpace, err))
	}
	if n := sn.staging.Chunks(); n != f.GetChunks() || sn.bytes != f.GetBytes() {
		return r.end(&refusal{code: declinedInvalid, reason: fmt.Sprintf(
			"%d chunks with %d bytes were staged, but %d chunks with %d bytes were announced",
			n, sn.bytes, f.GetChunks(), f.GetBytes())})
	}
	if err := r.during(sn.staging.Finish); err != nil {
		return r.end(cannotWrite(err))
	}
	sn.meter.enter(Installing)
	s.inbox.install(sn)
	err := r.during(func() error {
		// Not the stream's context: an install that has begun goes on without it.
		ctx, cancel := context.WithTimeoutCause(r.run, s.cfg.Timeouts.Install,
			fmt.Errorf("%w: install", ErrTimeout))
		defer cancel()
		return s.cfg.Target.InstallSnapshot(ctx, sn.state, sn.staging)
	})
	if err != nil {
		return r.end(refused(declinedInstall, err))
	}
	s.end(sn, nil)
	return r.installed()
}

func (r *recvStream) installed() error {
	return r.grpc.Send(&sharddv1.StreamResponse{Frame: &sharddv1.StreamResponse_Installed{
		Installed: &sharddv1.SnapshotInstalled{}}})
}

// end finishes the session if err is a refusal, for which it is final, and returns err.
func (r *recvStream) end(err error) error {
	if no, ok := errors.AsType[*refusal](err); ok {
		r.s.end(r.sn, no)
	}
	return err
}

// end records how a session ended and gives back what it held but the slot.
func (s *Service) end(sn *session, result error) {
	s.discard(sn)
	s.reportReceived(sn, result)
	s.inbox.finish(sn, result, s.cfg.Clock.Boot())
}

// drop ends a session that nobody works on and that the inbox has forgotten.
func (s *Service) drop(sn *session, why error) {
	s.discard(sn)
	s.reportReceived(sn, why)
}

// discard removes the staging, which an install has done already, and the reservation.
func (s *Service) discard(sn *session) {
	if sn.staging != nil {
		if err := sn.staging.Remove(); err != nil {
			s.log.Warn("cannot remove the staged files of a snapshot; they stay until the next start",
				"shard", sn.shard.String(), "error", err)
		}
	}
	if sn.reservation != nil {
		sn.reservation.Release()
	}
	if sn.reserved > 0 {
		s.admission.resize(sn.reserved, 0)
		sn.reserved = 0
	}
}

// reportReceived counts and logs the end of a session.
func (s *Service) reportReceived(sn *session, result error) {
	kind, level := resultOf[*refusal](result)
	spent := sn.meter.spent()
	s.metrics.receive.ended(kind, spent, sn.checked)
	p := sn.meter.progress()
	attrs := []slog.Attr{
		slog.String("shard", sn.shard.String()), slog.String("from", sn.from.String()),
		slog.Uint64("replica", uint64(sn.to)), slog.String("priority", p.Priority.String()),
		slog.Uint64("bytes", sn.bytes), slog.Int("resumes", sn.resumes), slog.Duration("elapsed", p.Elapsed),
		slog.Duration("reserving", spent[Reserving]), slog.Duration("streaming", spent[Streaming]),
		slog.Duration("verifying", sn.checked), slog.Duration("installing", spent[Installing]),
	}
	if result != nil {
		attrs = append(attrs, slog.Any("error", result))
	}
	s.log.LogAttrs(context.Background(), level, "snapshot "+receivedWords[kind], attrs...)
}

var receivedWords = [...]string{
	resultInstalled: "received", resultDeclined: "declined", resultCancelled: "dropped", resultFailed: "not received",
}
