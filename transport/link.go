package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/shardd/shardd/internal/clock"
	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/rpc"
)

const (
	peerService = "shardd.v1.Peer"

	// ackBytes is how much the accepting side takes before it says so: a slow link that makes progress is not silent.
	ackBytes = 256 << 10
	// Pings without a response after which a link is given up. Bulk gets longer, since its pings queue behind data.
	controlMisses = 3
	bulkMisses    = 5
)

var (
	errSilent     = errors.New("link is half open: the peer does not respond")
	errSuperseded = errors.New("the peer has restarted")
	errRemoved    = errors.New("the peer was removed from the cluster")
	errIdle       = errors.New("the link is no longer needed")
	errNoAddress  = errors.New("the peer has not responded yet, or its address is unknown")
	errDialSlow   = fmt.Errorf("no handshake within %s", rpc.DialTimeout)
)

// link is one outbound stream whose handshake is done. The lane's goroutine sends; one goroutine receives responses.
type link struct {
	lane   *lane
	addr   string
	peer   hello
	conn   *grpc.ClientConn
	stream grpc.ClientStream
	cancel context.CancelCauseFunc
	done   chan struct{} // closed when receiving has ended

	pingDue atomic.Bool
	heard   atomic.Bool // since the last tick of watch
	used    atomic.Bool // likewise

	out   rpc.OutFrame // the sender's
	press compressor

	mu struct {
		sync.Mutex
		err    error
		misses int
		idle   time.Duration
		watch  *time.Timer
	}
}

// connect dials the peer once and exchanges Hellos.
func (l *lane) connect(ctx context.Context) (*link, error) {
	t := l.t
	addr, ok := t.cfg.Peers.Addr(l.peer)
	if !ok {
		return nil, fmt.Errorf("dial %s: %w", l.peer, errNoAddress)
	}
	// A connection per attempt: the back-off is ours, and the address may have changed.
	conn, err := grpc.NewClient(addr, t.dial...)
	if err != nil {
		return nil, fmt.Errorf("dial %s at %s: %w", l.peer, addr, err)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	slow := time.AfterFunc(rpc.DialTimeout, func() { cancel(errDialSlow) })
	k := &link{
		lane: l, addr: addr, conn: conn, cancel: cancel, done: make(chan struct{}),
		press: compressor{min: t.cfg.CompressMin},
	}
	err = k.handshake(ctx)
	if !slow.Stop() && err == nil {
		err = errDialSlow
	}
	if err != nil {
		cancel(err)
		conn.Close()
		if cause := context.Cause(ctx); cause == errDialSlow {
			err = cause
		}
		return nil, fmt.Errorf("dial %s at %s: %w", l.peer, addr, err)
	}
	k.mu.Lock()
	// Links tick together, and with the process's other ticks: a heartbeat and a ping leave in one write then.
	k.mu.watch = time.AfterFunc(clock.NextAligned(t.cfg.PingInterval), k.tick)
	k.mu.Unlock()
	if l.kind == controlLane { // the peer measures delays against the quickest ping, so it needs one from before any congestion
		k.pingDue.Store(true)
		ctxutil.Poke(l.wake)
	}
	t.lanes.Go(k.receive)
	return k, nil
}

func (k *link) handshake(ctx context.Context) error {
	l := k.lane
	t := l.t
	desc := &grpc.StreamDesc{StreamName: l.kind.method(), ClientStreams: true, ServerStreams: true}
	var err error
	var other error // gRPC keeps only its text
	only := rpc.OnlyTo(l.peer, func(got rpc.Identity) error {
		other = k.vetCertificate(got)
		return other
	})
	if k.stream, err = k.conn.NewStream(ctx, desc, "/"+peerService+"/"+l.kind.method(), only); err != nil {
		return cmp.Or(other, err)
	}
	me := t.greeting(l.peer)
	if err := k.write(mem.BufferSlice{mem.SliceBuffer(me.append(nil))}); err != nil {
		return k.recvError()
	}
	var in rpc.InFrame
	if err := k.stream.RecvMsg(&in); err != nil {
		return err
	}
	peer, ref, err := firstFrame(in.Bytes)
	if err != nil {
		return err
	}
	if ref != nil {
		refused := &RefusedError{Peer: l.peer, Addr: k.addr, Reason: ref.reason, Text: ref.text}
		if ref.reason == RefusedWrongID && ref.cluster == t.cfg.Cluster {
			refused.By = ref.store
		}
		return refused
	}
	k.peer = peer
	return k.vetPeer(&peer)
}

// vetCertificate refuses a node whose certificate is not the peer's, before anything is sent.
func (k *link) vetCertificate(got rpc.Identity) error {
	if want := (rpc.Identity{Cluster: k.lane.t.cfg.Cluster, Node: k.lane.peer}); rpc.Matches(want, got) {
		return nil
	}
	e := &RefusedError{Peer: k.lane.peer, Addr: k.addr, Reason: RefusedWrongID, Text: "the peer has the certificate of " + got.String()}
	if got.Cluster == k.lane.t.cfg.Cluster {
		e.By = got.Node
	}
	return e
}

// vetPeer checks what the acceptor says of itself. It has accepted us, so a contradiction is its problem: it is told,
// and fences itself.
func (k *link) vetPeer(peer *hello) error {
	t := k.lane.t
	if peer.store != k.lane.peer {
		return fmt.Errorf("the node at that address is %s", peer.store)
	}
	ref := t.vet(peer)
	var newer bool
	if ref == nil {
		newer, ref = t.registry.admit(peer, nil)
	}
	if ref != nil {
		t.metrics.refusals.WithLabelValues("acceptor", ref.reason.String()).Inc()
		ref.cluster, ref.store = t.cfg.Cluster, t.cfg.Store
		if err := k.write(mem.BufferSlice{mem.SliceBuffer(ref.append(nil))}); err == nil {
			// Wait until it has read the reason: closing the connection at once might overtake it.
			if k.stream.CloseSend() == nil {
				var in rpc.InFrame
				for k.stream.RecvMsg(&in) == nil {
				}
			}
		}
		return fmt.Errorf("not accepted as %s (%s): %s", peer.store, ref.reason, ref.text)
	}
	if newer {
		t.peerAlive(peer)
	}
	return nil
}

// peerAlive tells the lanes to a store that it has been heard from under this identity.
func (t *Transport) peerAlive(peer *hello) {
	t.eachLane(peer.store, func(l *lane) { l.peerAlive(peer.incarnation) })
}

func (k *link) write(bufs mem.BufferSlice) error {
	k.out.Buffers = bufs
	err := k.stream.SendMsg(&k.out)
	k.out.Buffers = nil
	return err
}

// recvError returns the reason for the io.EOF that a broken stream gives its sender; only RecvMsg has it.
func (k *link) recvError() error {
	var in rpc.InFrame
	for {
		if err := k.stream.RecvMsg(&in); err != nil {
			return err
		}
		if _, ref, err := firstFrame(in.Bytes); err == nil && ref != nil {
			return &RefusedError{Peer: k.lane.peer, Addr: k.addr, Reason: ref.reason, Text: ref.text}
		}
	}
}

// send gives a frame to gRPC; it blocks while the peer's window is full. The frame is spent.
func (k *link) send(f *outgoing) error {
	k.used.Store(true)
	m := k.lane.metrics()
	count, body := f.count, f.size()-headerSize
	bufs, packed := k.press.pack(f)
	size := headerSize + body
	if packed > 0 {
		size = headerSize + packed
		k.lane.t.metrics.compressIn.Add(float64(body))
		k.lane.t.metrics.compressed.Add(float64(packed))
	}
	if err := k.write(bufs); err != nil {
		k.cancel(err)
		return err
	}
	m.framesOut.Inc()
	m.msgsOut.Add(float64(count))
	m.bytesOut.Add(float64(size))
	return nil
}

func (k *link) ping() error {
	if err := k.write(k.lane.t.ping(k.lane.kind, k.lane.peer)); err != nil {
		k.cancel(err)
		return err
	}
	return nil
}

// receive takes pongs and refusals until the stream ends.
func (k *link) receive() {
	defer close(k.done)
	var in rpc.InFrame
	for {
		if err := k.stream.RecvMsg(&in); err != nil {
			k.fail(err)
			return
		}
		h, err := parseHeader(in.Bytes)
		if err != nil {
			k.fail(err)
			return
		}
		k.heard.Store(true)
		if h.kind == kindRefusal {
			ref, err := parseRefusal(h, in.Bytes[headerSize:])
			if err == nil {
				err = &RefusedError{Peer: k.lane.peer, Addr: k.addr, Reason: ref.reason, Text: ref.text}
			}
			k.fail(err)
			return
		}
	}
}

// tick runs every PingInterval: it counts the intervals in which nothing was heard. Counting intervals, not time, keeps
// a process that was stopped for a while from taking its own sleep for the peer's.
func (k *link) tick() {
	limit := controlMisses
	if k.lane.kind == bulkLane {
		limit = bulkMisses
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.mu.watch == nil {
		return
	}
	if k.heard.Swap(false) {
		k.mu.misses = 0
	} else if k.mu.misses++; k.mu.misses > limit {
		k.failLocked(errSilent)
		return
	}
	k.mu.idle += k.lane.t.cfg.PingInterval
	if k.used.Swap(false) {
		k.mu.idle = 0
	}
	if timeout := k.lane.t.cfg.IdleTimeout; timeout > 0 && k.mu.idle >= timeout {
		k.failLocked(errIdle)
		return
	}
	k.pingDue.Store(true)
	ctxutil.Poke(k.lane.wake)
	k.mu.watch.Reset(clock.NextAligned(k.lane.t.cfg.PingInterval))
}

// fail ends the link with a reason; the first one counts. It unblocks sender and receiver.
func (k *link) fail(err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.failLocked(err)
}

func (k *link) failLocked(err error) {
	k.mu.err = cmp.Or(k.mu.err, err)
	k.cancel(err)
}

func (k *link) reason() error {
	<-k.done // every caller has seen the link fail; this is where the receiver says why
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.mu.err
}

// close ends the link and joins its receiver.
func (k *link) close() {
	k.mu.Lock()
	k.mu.watch.Stop()
	k.mu.watch = nil
	k.mu.Unlock()
	k.cancel(context.Canceled)
	<-k.done
	k.conn.Close()
}
