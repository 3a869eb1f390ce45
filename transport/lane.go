package transport

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/golang/snappy"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/rpc"
)

// laneKind says which of a peer's two queues and connections a message takes.
type laneKind uint8

const (
	bulkLane laneKind = iota
	controlLane
	numLanes
)

// String returns the word used in logs and metrics.
func (k laneKind) String() string {
	if k == bulkLane {
		return "bulk"
	}
	return "control"
}

func (k laneKind) method() string {
	if k == bulkLane {
		return "Bulk"
	}
	return "Control"
}

// laneOf chooses the lane of a message type.
func laneOf(t raftpb.MessageType) laneKind {
	if t == raftpb.MsgApp || t == raftpb.MsgAppResp {
		return bulkLane
	}
	return controlLane
}

// lane is the way to one peer for one kind of messages: a bounded queue and the goroutine that empties it into a link.
//
//	idle ──message──> connecting ──ok──> up ──link fails──> connecting
//	                      │ fails                (or down, if it lived for less than stableLink)
//	                      v
//	                    down: everything is dropped; after the back-off, connecting if anything was wanted
type lane struct {
	t     *Transport
	peer  base.StoreID
	kind  laneKind
	limit int
	wake  chan struct{} // something to do
	heard chan struct{} // the peer has connected to us: it is alive

	mu struct {
		sync.Mutex
		queue      []*outgoing
		spare      []*outgoing // the sender's last batch, for its array
		heartbeats *outgoing   // heartbeats of this window; control only
		live       []byte      // the latest liveness body that has not left; control only
		bytes      int         // queued and being sent
		down       bool        // in back-off
		wanted     bool        // something was dropped since the last attempt
		stopped    bool
		up         *link
		lost       map[group]struct{} // reported lost, and no append accepted on a live link since

		endedAt   time.Time // of the last link; zero if its process has been reached again
		endedWith uint64    // that process
	}
	said string // last state that was logged; owned by run
}

// stableLink is how long a link must live for its end to count as news and not as another failed attempt.
const stableLink = time.Second

func newLane(t *Transport, peer base.StoreID, kind laneKind, limit int) *lane {
	l := &lane{
		t: t, peer: peer, kind: kind, limit: limit,
		wake: make(chan struct{}, 1), heard: make(chan struct{}, 1),
	}
	l.mu.lost = make(map[group]struct{})
	return l
}

// send queues those of msgs that belong to this lane. It never blocks.
func (l *lane) send(msgs []raftwire.RaftMessage) {
	l.mu.Lock()
	before, wake := l.mu.bytes, false
	for i := range msgs {
		m := &msgs[i]
		if !raftwire.Sendable(m.Msg.Type) || laneOf(m.Msg.Type) != l.kind {
			continue
		}
		wake = l.addLocked(m) || wake
	}
	added := l.mu.bytes - before
	l.mu.Unlock()
	if added > 0 {
		l.metrics().queue.Add(float64(added))
	}
	if wake {
		ctxutil.Poke(l.wake)
	}
}

// addLocked queues one message and reports whether the sender should look at once.
func (l *lane) addLocked(m *raftwire.RaftMessage) bool {
	heartbeat := isHeartbeat(&m.Msg)
	size := recordSize(m) + dataSize(m)
	if heartbeat {
		size = heartbeatLen(m)
	}
	switch {
	case l.mu.stopped:
		l.dropLocked(m, dropStopped)
		return false
	case l.mu.down:
		l.mu.wanted = true
		l.dropLocked(m, dropDown)
		return true
	case l.mu.bytes+size > l.limit:
		l.dropLocked(m, dropFull)
		return true
	}
	if heartbeat {
		if l.mu.heartbeats == nil {
			l.mu.heartbeats = newOutgoing(kindHeartbeats)
			ctxutil.Poke(l.t.heartbeats)
		}
		l.mu.heartbeats.add(m)
		l.mu.bytes += size
		return false
	}
	if checkMessage(m) != nil {
		l.dropLocked(m, dropRefused)
		return false
	}
	var f *outgoing
	if n := len(l.mu.queue); n > 0 {
		if last := l.mu.queue[n-1]; last.kind == kindMessages && last.size()+size <= splitBody {
			f = last
		}
	}
	if f == nil {
		f = newOutgoing(kindMessages)
		l.mu.queue = append(l.mu.queue, f)
	}
	f.add(m)
	l.mu.bytes += size
	if len(l.mu.lost) > 0 && l.mu.up != nil && m.Msg.Type == raftpb.MsgApp {
		delete(l.mu.lost, group{m.Shard, m.From, m.To})
	}
	return true
}

// sendLiveness queues a liveness body in place of an earlier one. It counts towards no bound: there is one, and it is
// short.
func (l *lane) sendLiveness(payload []byte) {
	l.mu.Lock()
	reason := ""
	switch {
	case l.mu.stopped:
		reason = dropStopped
	case l.mu.down:
		l.mu.wanted = true
		reason = dropDown
	default:
		if l.mu.live != nil {
			reason = dropReplaced
		}
		l.mu.live = payload
	}
	l.mu.Unlock()
	if reason != "" {
		l.t.metrics.livenessDrops.WithLabelValues(reason).Inc()
	}
	if reason != dropStopped {
		ctxutil.Poke(l.wake)
	}
}

// takeLiveness returns the body that waits, or nil.
func (l *lane) takeLiveness() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	payload := l.mu.live
	l.mu.live = nil
	return payload
}

func (l *lane) dropLocked(m *raftwire.RaftMessage, reason string) {
	l.t.metrics.drops.WithLabelValues(l.kind.String(), reason).Inc()
	if m.Msg.Type == raftpb.MsgApp && reason != dropStopped {
		l.lostLocked(group{m.Shard, m.From, m.To})
	}
}

// lostLocked has an append reported, once per group and loss (L5). The report is delivered by its own goroutine: the
// caller may be a worker that holds who knows what, and the lane's goroutine may be stuck in the network.
func (l *lane) lostLocked(g group) {
	if _, ok := l.mu.lost[g]; ok {
		return
	}
	l.mu.lost[g] = struct{}{}
	l.t.reports.add(g)
}

// flushHeartbeats queues the heartbeats of the window as one frame.
func (l *lane) flushHeartbeats() {
	l.mu.Lock()
	f := l.mu.heartbeats
	l.mu.heartbeats = nil
	if f != nil {
		l.mu.queue = append(l.mu.queue, f)
	}
	l.mu.Unlock()
	if f != nil {
		ctxutil.Poke(l.wake)
	}
}

// take empties the queue.
func (l *lane) take() []*outgoing {
	l.mu.Lock()
	defer l.mu.Unlock()
	taken := l.mu.queue
	l.mu.queue = l.mu.spare[:0]
	l.mu.spare = nil
	return taken
}

// sent accounts for frames that left, or were lost in a link.
func (l *lane) sent(bytes int) {
	l.mu.Lock()
	l.mu.bytes -= bytes
	l.mu.Unlock()
	l.metrics().queue.Sub(float64(bytes))
}

// discard drops frames and reports their appends.
func (l *lane) discard(frames []*outgoing, reason string) {
	if len(frames) == 0 {
		return
	}
	n, count := 0, 0
	l.mu.Lock()
	for i, f := range frames {
		n += f.size() - headerSize
		count += int(f.count)
		for _, g := range f.apps {
			l.lostLocked(g)
		}
		f.release()
		frames[i] = nil
	}
	l.mu.wanted = true
	l.mu.Unlock()
	l.sent(n)
	l.t.metrics.drops.WithLabelValues(l.kind.String(), reason).Add(float64(count))
}

// run is the lane's goroutine: it connects when something is to be sent, sends, and starts again when the link fails.
func (l *lane) run(ctx context.Context) {
	defer l.stop()
	failures := 0
	for l.awaitWork(ctx) {
		k, err := l.connect(ctx)
		if err == nil {
			l.setUp(k)
			l.say("connected", slog.String("addr", k.addr), slog.Uint64("incarnation", k.peer.incarnation))
			since := time.Now()
			err = l.serve(ctx, k)
			k.close()
			l.setDown(err != errIdle)
			if ctx.Err() != nil {
				return
			}
			if err == errIdle {
				failures = 0
				continue
			}
			l.metrics().disconnects.Inc()
			l.say("lost", slog.Any("error", err))
			if l.kind == bulkLane {
				l.discard(l.take(), dropBroken)
			}
			if time.Since(since) > stableLink {
				failures = 0
				continue
			}
		} else if ctx.Err() != nil {
			return
		} else {
			l.metrics().failures.Inc()
			l.failed(err)
		}
		failures++
		if l.pause(ctx, failures) {
			failures = 0
		}
	}
}

// awaitWork waits until something is queued or was wanted; false at the end of ctx.
func (l *lane) awaitWork(ctx context.Context) bool {
	for {
		l.mu.Lock()
		ready := len(l.mu.queue) > 0 || l.mu.live != nil || l.mu.wanted
		l.mu.wanted = l.mu.wanted && !ready
		l.mu.Unlock()
		if ready || !ctxutil.Await(ctx, l.wake) {
			return ctx.Err() == nil
		}
	}
}

// failed logs a failed attempt, the first time, and tells the node if a peer has fenced us.
func (l *lane) failed(err error) {
	var ref *RefusedError
	isStarting := status.Code(err) == codes.Unavailable && rpc.OutcomeIn(err) == rpc.NotDone // only a node adds the outcome
	if isStarting || errors.Is(err, errNoAddress) {
		l.say(stateAwaited, slog.Any("reason", err))
		return
	}
	if !errors.As(err, &ref) {
		l.say("unreachable", slog.Any("error", err))
		return
	}
	l.t.metrics.refusals.WithLabelValues("dialler", ref.Reason.String()).Inc()
	if ref.Reason == RefusedNotReady {
		l.say(stateAwaited, slog.Any("reason", err))
		return
	}
	news := l.say("refused: "+ref.Reason.String(), slog.Any("error", err))
	if ref.By != 0 && l.t.cfg.Misplaced != nil {
		l.t.cfg.Misplaced(ref.By, ref.Addr)
	}
	if news && l.t.cfg.Fenced != nil && (errors.Is(err, ErrFenced) || errors.Is(err, ErrOtherCluster)) {
		l.t.cfg.Fenced(err)
	}
}

// stateAwaited is that of a peer which may not be dialled yet, or responds that it is not ready, as after each start.
const stateAwaited = "awaited"

// say logs a state of the lane unless it was the last one logged, and reports whether it was news.
func (l *lane) say(state string, attrs ...any) bool {
	if l.said == state {
		return false
	}
	l.said = state
	level := slog.LevelInfo
	if state != "connected" && state != stateAwaited {
		level = slog.LevelWarn
	}
	l.t.log.Log(context.Background(), level, "peer "+state,
		append([]any{slog.String("peer", l.peer.String()), slog.String("lane", l.kind.String())}, attrs...)...)
	return true
}

func (l *lane) setUp(k *link) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k.peer.process == l.mu.endedWith {
		l.mu.endedAt = time.Time{}
	}
	l.mu.up = k
	clear(l.mu.lost)
	l.metrics().links.Inc()
	l.metrics().connects.Inc()
}

func (l *lane) setDown(broken bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if broken {
		l.mu.endedAt, l.mu.endedWith = time.Now(), l.mu.up.peer.process
	}
	l.mu.up = nil
	l.metrics().links.Dec()
}

// link returns the link that is up, or nil.
func (l *lane) link() *link {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.up
}

// pause waits out the back-off, with everything dropped that comes meanwhile. It reports whether the peer was heard of
// and the wait cut short.
func (l *lane) pause(ctx context.Context, failures int) bool {
	l.mu.Lock()
	l.mu.down = true
	frames := l.mu.queue
	l.mu.queue = nil
	if l.mu.heartbeats != nil {
		frames = append(frames, l.mu.heartbeats)
		l.mu.heartbeats = nil
	}
	l.mu.Unlock()
	l.discard(frames, dropDown)
	if l.takeLiveness() != nil {
		l.t.metrics.livenessDrops.WithLabelValues(dropDown).Inc()
	}
	heard := false
	select {
	case <-ctx.Done():
	case <-time.After(redialDelay(failures)):
	case <-l.heard:
		heard = true
	}
	l.mu.Lock()
	l.mu.down = false
	l.mu.Unlock()
	return heard
}

// redialDelay is the wait after the n-th failure in a row: from 50 ms to 1 s, with 20 % jitter.
func redialDelay(n int) time.Duration {
	d := float64(rpc.BaseRedial)
	for ; n > 1 && d < float64(rpc.MaxRedial); n-- {
		d *= rpc.RedialFactor
	}
	d = min(d, float64(rpc.MaxRedial)) * (1 - rpc.RedialJitter*rand.Float64())
	return time.Duration(d)
}

// serve sends what is queued until the link fails or ctx ends.
func (l *lane) serve(ctx context.Context, k *link) error {
	ctxutil.Poke(l.wake) // the one for what is queued already may be spent
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-k.done:
			return k.reason()
		case <-l.wake:
		}
		if err := l.drain(k); err != nil {
			return k.reason()
		}
	}
}

// drain sends until the queue is empty.
func (l *lane) drain(k *link) error {
	for {
		frames := l.take()
		if len(frames) == 0 {
			return l.drainLiveness(k)
		}
		for i, f := range frames {
			n := f.size() - headerSize
			err := l.drainLiveness(k) // before each frame: it must never wait for more than one
			if err == nil {
				err = k.send(f)
			}
			if err != nil {
				l.mu.Lock()
				for _, g := range f.apps {
					l.lostLocked(g)
				}
				l.mu.wanted = true
				l.mu.Unlock()
				l.sent(n)
				l.t.metrics.drops.WithLabelValues(l.kind.String(), dropBroken).Add(float64(f.count))
				l.discard(frames[i+1:], dropBroken)
				return err
			}
			frames[i] = nil
			l.sent(n)
		}
		l.mu.Lock()
		l.mu.spare = frames[:0]
		l.mu.Unlock()
	}
}

// drainLiveness sends the ping that is due and the liveness body that waits, if there are any.
func (l *lane) drainLiveness(k *link) error {
	due := k.pingDue.Load() && k.pingDue.Swap(false)
	if due {
		if err := k.ping(); err != nil {
			return err
		}
	}
	payload := l.takeLiveness()
	if payload == nil {
		return nil
	}
	if err := k.send(livenessFrame(payload)); err != nil {
		l.mu.Lock()
		l.mu.wanted = true
		l.mu.Unlock()
		l.t.metrics.livenessDrops.WithLabelValues(dropBroken).Inc()
		return err
	}
	return nil
}

// peerAlive tells the lane that the peer has connected to us: a wait for the next attempt is over, and a link to an
// earlier incarnation is dead whether or not it has noticed.
func (l *lane) peerAlive(incarnation uint64) {
	if k := l.link(); k == nil {
		ctxutil.Poke(l.heard)
	} else if k.peer.incarnation < incarnation {
		k.fail(errSuperseded)
	}
}

// cut ends the link that is up.
func (l *lane) cut(why error) {
	if k := l.link(); k != nil {
		k.fail(why)
	}
}

// stop drops what is left at the end of run.
func (l *lane) stop() {
	l.mu.Lock()
	l.mu.stopped = true
	frames := l.mu.queue
	if l.mu.heartbeats != nil {
		frames = append(frames, l.mu.heartbeats)
	}
	l.mu.queue, l.mu.heartbeats, l.mu.live = nil, nil, nil
	n := 0
	for _, f := range frames {
		n += f.size() - headerSize
		f.release()
	}
	l.mu.bytes -= n
	l.mu.Unlock()
	l.metrics().queue.Sub(float64(n))
}

func (l *lane) metrics() *laneMetrics { return &l.t.metrics.lanes[l.kind] }

// group names one direction between two replicas.
type group struct {
	shard    base.ShardID
	from, to base.ReplicaID
}

// outgoing is a frame under construction: headers in one pooled buffer, entry data by reference.
type outgoing struct {
	kind  kind
	head  *[]byte         // frame header, then records
	data  mem.BufferSlice // [0] is kept free for head; grpc owns the slice after sending
	bytes int             // of data
	count uint32
	apps  []group // appends in it, to report if they are lost
}

func newOutgoing(k kind) *outgoing {
	f := &outgoing{kind: k, head: rpc.Buffers.Get(1 << rpc.MinClassBits)}
	*f.head = (*f.head)[:headerSize]
	return f
}

func (f *outgoing) size() int { return len(*f.head) + f.bytes }

// add encodes one message. checkMessage has passed.
func (f *outgoing) add(m *raftwire.RaftMessage) {
	f.count++
	if f.kind == kindHeartbeats {
		rpc.Buffers.Grow(f.head, heartbeatLen(m))
		*f.head = appendHeartbeat(*f.head, m)
		return
	}
	rpc.Buffers.Grow(f.head, recordSize(m))
	*f.head = appendRecord(*f.head, m)
	if m.Msg.Type == raftpb.MsgApp {
		f.apps = append(f.apps, group{m.Shard, m.From, m.To})
	}
	if len(f.data) == 0 && len(m.Msg.Entries) > 0 {
		f.data = make(mem.BufferSlice, 1, 1+len(m.Msg.Entries))
	}
	for i := range m.Msg.Entries {
		if d := m.Msg.Entries[i].Data; len(d) > 0 {
			f.data = append(f.data, mem.SliceBuffer(d))
			f.bytes += len(d)
		}
	}
}

// release gives the buffers of a frame back that is not sent.
func (f *outgoing) release() {
	rpc.Buffers.Put(f.head)
	f.head, f.data = nil, nil
}

// finish completes the header and hands the buffers over.
func (f *outgoing) finish() mem.BufferSlice {
	putHeader(*f.head, frameHeader{
		kind: f.kind, count: f.count, records: uint32(len(*f.head) - headerSize),
		body: uint32(f.size() - headerSize),
	})
	if len(f.data) == 0 {
		f.data = make(mem.BufferSlice, 1)
	}
	f.data[0] = mem.NewBuffer(f.head, &rpc.Buffers)
	bufs := f.data
	f.head, f.data = nil, nil
	return bufs
}

// livenessFrame wraps one store's word to another, by reference.
func livenessFrame(payload []byte) *outgoing {
	f := newOutgoing(kindLiveness)
	f.data, f.bytes = mem.BufferSlice{nil, mem.SliceBuffer(payload)}, len(payload)
	return f
}

// control frames (ping, pong, hello, refusal) are small and contiguous.
func smallFrame(k kind) mem.BufferSlice {
	b := make([]byte, headerSize)
	putHeader(b, frameHeader{kind: k})
	return mem.BufferSlice{mem.SliceBuffer(b)}
}

// compressor decides when snappy is worth its time. After an attempt that saved less than an eighth it lets frames pass
// untried, twice as many each time, so that random data costs next to nothing. Owned by one sender.
type compressor struct {
	min     int // least body; negative: never
	skip    int // frames to let pass
	penalty int
}

const maxCompressSkip = 256

// pack returns the bytes of a frame to send; the frame is spent. packed is the compressed size of the body, 0 if the
// body goes as it is.
func (c *compressor) pack(f *outgoing) (bufs mem.BufferSlice, packed int) {
	body := f.size() - headerSize
	if c.min < 0 || body < c.min {
		return f.finish(), 0
	}
	if c.skip > 0 {
		c.skip--
		return f.finish(), 0
	}
	raw := rpc.Buffers.Get(body)
	n := copy(*raw, (*f.head)[headerSize:])
	for i := 1; i < len(f.data); i++ {
		n += copy((*raw)[n:], f.data[i].ReadOnlyData())
	}
	out := rpc.Buffers.Get(headerSize + snappy.MaxEncodedLen(body))
	packed = len(snappy.Encode((*out)[headerSize:], (*raw)[:n]))
	rpc.Buffers.Put(raw)
	if packed > body-body/8 {
		rpc.Buffers.Put(out)
		c.penalty = min(max(2*c.penalty, 2), maxCompressSkip)
		c.skip = c.penalty
		return f.finish(), 0
	}
	c.penalty = 0
	*out = (*out)[:headerSize+packed]
	putHeader(*out, frameHeader{
		kind: f.kind, flags: flagSnappy, count: f.count, records: uint32(len(*f.head) - headerSize), body: uint32(body),
	})
	f.release()
	return mem.BufferSlice{mem.NewBuffer(out, &rpc.Buffers)}, packed
}
