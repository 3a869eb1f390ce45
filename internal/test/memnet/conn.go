package memnet

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

// windowBytes bounds the bytes that one direction of a connection holds. Beyond it, Write waits for the reader.
const windowBytes = 1 << 20

// slicesPerSecond is how often a thin link delivers a part of a large packet.
const slicesPerSecond = 50

// packet is one write on its way. A packet without data ends the stream.
type packet struct {
	data []byte
	sent time.Time // includes the packet's random delay
}

// stream is one direction of a connection.
type stream struct {
	net            *Network
	route, dialled route
	packets        []packet
	bytes          int
	busyUntil      time.Time   // a thin link delivers nothing before
	changed        sync.Cond   // the reader and the writer wait on it
	timer          *time.Timer // wakes the reader when the first packet is due
}

// conn is one end of a connection.
type conn struct {
	host          *Host
	peer          *conn
	local, remote netip.AddrPort
	dialPort      uint16
	in, out       *stream
	closed        bool
	writing       bool // a Write is in progress; the bytes of two calls do not mix

	readDeadline, writeDeadline deadline
}

func (n *Network) newConnsLocked(dialled route, from, to netip.AddrPort) (dialler, acceptor *conn) {
	there := &stream{net: n, route: dialled, dialled: dialled}
	back := &stream{net: n, route: route{dialled.to, dialled.from}, dialled: dialled}
	there.changed.L, back.changed.L = &n.mu, &n.mu
	dialler = &conn{host: dialled.from, local: from, remote: to, dialPort: from.Port(), in: back, out: there}
	acceptor = &conn{host: dialled.to, local: to, remote: from, dialPort: from.Port(), in: there, out: back, peer: dialler}
	dialler.peer = acceptor
	n.conns[dialler], n.conns[acceptor] = struct{}{}, struct{}{}
	return dialler, acceptor
}

func (s *stream) wake() {
	s.net.mu.Lock()
	defer s.net.mu.Unlock()
	s.changed.Broadcast()
}

func (s *stream) sendLocked(data []byte) {
	s.packets = append(s.packets, packet{data, time.Now().Add(s.net.randomDelayLocked(s.route))})
	s.bytes += len(data)
	if len(s.packets) == 1 && s.arrivedLocked() {
		s.changed.Broadcast()
	}
}

// arrivedLocked reports whether the first packet can be read. If it is still in flight, the timer is set for its arrival.
func (s *stream) arrivedLocked() bool {
	if len(s.packets) == 0 || s.net.blockedLocked(s.route, s.dialled) || s.tooLargeLocked(s.packets[0]) {
		return false
	}
	left := BaseLatency + s.net.links[s.route].Latency - time.Since(s.packets[0].sent)
	if s.net.links[s.route].BytesPerSecond > 0 {
		left = max(left, time.Until(s.busyUntil))
	}
	switch {
	case left <= 0:
		return true
	case s.timer == nil:
		s.timer = time.AfterFunc(left, s.wake)
	default:
		s.timer.Reset(left)
	}
	return false
}

func (s *stream) tooLargeLocked(p packet) bool {
	limit := s.net.links[s.route].MaxPacket
	return limit > 0 && len(p.data) > limit
}

// receiveLocked moves the data that has arrived into b.
func (s *stream) receiveLocked(b []byte) (n int) {
	rate := s.net.links[s.route].BytesPerSecond
	if rate > 0 {
		b = b[:min(len(b), max(rate/slicesPerSecond, 1))]
	}
	for n < len(b) && s.arrivedLocked() && s.packets[0].data != nil {
		first := &s.packets[0]
		copied := copy(b[n:], first.data)
		n += copied
		if first.data = first.data[copied:]; len(first.data) == 0 {
			*first = packet{}
			s.packets = s.packets[1:]
		}
	}
	if s.bytes == windowBytes {
		s.changed.Broadcast()
	}
	s.bytes -= n
	if rate > 0 {
		s.busyUntil = time.Now().Add(time.Duration(n) * time.Second / time.Duration(rate))
	}
	return n
}

// endArrivedLocked reports whether the reader can know by now that the writer has closed its end.
func (s *stream) endArrivedLocked() bool {
	if len(s.packets) == 0 || s.net.blockedLocked(s.route, s.dialled) {
		return false
	}
	// The end must not overtake a delayed packet. Otherwise writes would fail while reads still wait, and gRPC retries calls on
	// such a connection in a loop that stops virtual time.
	if s.net.links[s.route].BytesPerSecond > 0 && (s.bytes > 0 || time.Now().Before(s.busyUntil)) {
		return false
	}
	inFlight := func(p packet) bool {
		return time.Since(p.sent) < BaseLatency+s.net.links[s.route].Latency || s.tooLargeLocked(p)
	}
	return s.packets[len(s.packets)-1].data == nil && !slices.ContainsFunc(s.packets, inFlight)
}

func (c *conn) Read(b []byte) (int, error) {
	c.host.net.mu.Lock()
	defer c.host.net.mu.Unlock()
	for {
		switch {
		case c.closed:
			return 0, c.opError("read", net.ErrClosed)
		case c.readDeadline.passed():
			return 0, c.opError("read", os.ErrDeadlineExceeded)
		case len(b) == 0:
			return 0, nil
		case !c.in.arrivedLocked():
			c.in.changed.Wait()
		case c.in.packets[0].data == nil:
			return 0, io.EOF
		default:
			return c.in.receiveLocked(b), nil
		}
	}
}

func (c *conn) Write(b []byte) (n int, err error) {
	c.host.net.mu.Lock()
	defer c.host.net.mu.Unlock()
	for c.writing {
		c.out.changed.Wait()
	}
	for {
		switch {
		case c.closed:
			return n, c.opError("write", net.ErrClosed)
		case c.writeDeadline.passed():
			return n, c.opError("write", os.ErrDeadlineExceeded)
		case c.in.endArrivedLocked():
			return n, c.opError("write", syscall.EPIPE)
		case n == len(b) || c.peer.closed: // the writer does not know yet that nobody reads
			return len(b), nil
		case c.out.bytes == windowBytes:
			c.writing = true
			c.out.changed.Wait()
			c.writing = false
			c.out.changed.Broadcast()
		default:
			size := min(len(b)-n, windowBytes-c.out.bytes)
			c.out.sendLocked(bytes.Clone(b[n : n+size]))
			n += size
		}
	}
}

func (c *conn) Close() error {
	c.host.net.mu.Lock()
	defer c.host.net.mu.Unlock()
	if c.closed {
		return c.opError("close", net.ErrClosed)
	}
	c.closeLocked()
	return nil
}

func (c *conn) closeLocked() {
	if c.closed {
		return
	}
	c.closed = true
	delete(c.host.net.conns, c)
	if c.peer.closed {
		delete(c.host.net.dialPorts, c.dialPort)
	} else {
		c.out.sendLocked(nil)
	}
	c.readDeadline.set(time.Time{}, nil)
	c.writeDeadline.set(time.Time{}, nil)
	c.in.packets, c.in.bytes = nil, 0
	c.in.changed.Broadcast()
	c.out.changed.Broadcast()
}

func (c *conn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err}
}

func (c *conn) LocalAddr() net.Addr  { return net.TCPAddrFromAddrPort(c.local) }
func (c *conn) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.remote) }

func (c *conn) SetDeadline(t time.Time) error {
	if err := c.SetReadDeadline(t); err != nil {
		return err
	}
	return c.SetWriteDeadline(t)
}

func (c *conn) SetReadDeadline(t time.Time) error  { return c.setDeadline(&c.readDeadline, t, c.in) }
func (c *conn) SetWriteDeadline(t time.Time) error { return c.setDeadline(&c.writeDeadline, t, c.out) }

func (c *conn) setDeadline(d *deadline, t time.Time, s *stream) error {
	c.host.net.mu.Lock()
	defer c.host.net.mu.Unlock()
	if c.closed {
		return c.opError("set", net.ErrClosed)
	}
	d.set(t, s)
	return nil
}

// deadline is the time at which reads, or writes, give up.
type deadline struct {
	at    time.Time // zero: never
	timer *time.Timer
}

// set replaces the deadline. Those who wait on s are woken when it passes.
func (d *deadline) set(at time.Time, s *stream) {
	if d.timer != nil {
		d.timer.Stop()
	}
	*d = deadline{at: at}
	switch {
	case d.passed():
		s.changed.Broadcast()
	case !at.IsZero():
		d.timer = time.AfterFunc(time.Until(at), s.wake)
	}
}

func (d *deadline) passed() bool { return !d.at.IsZero() && !time.Now().Before(d.at) }
