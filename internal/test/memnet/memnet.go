// Package memnet is a network in memory that behaves like TCP, for tests. It has hosts that listen and dial, and links
// between them that can be slow, lose packets, or be cut in one direction.
//
// It starts no goroutine and waits only on timers and condition variables, so it works inside testing/synctest as well as
// on the real clock. Every write takes at least BaseLatency to arrive. Without that delay, a client that sends requests in
// a loop would keep virtual time from advancing.
//
// As with TCP, the bytes of a connection arrive in order or not at all. A lost packet shows as a delay. The package does not
// model bandwidth or the kernel's timeouts: a connection across a cut stays open until one of its ends gives up.
package memnet

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"syscall"
	"time"
)

const (
	// BaseLatency is the time that a packet takes on a link without faults.
	BaseLatency = 200 * time.Microsecond
	// RetransmitTimeout is the delay that the first loss of a packet causes. Each further loss of it costs twice as much.
	RetransmitTimeout = 200 * time.Millisecond

	// Listeners get five-digit ports, so their addresses sort in the order in which they were given out.
	firstListenPort = 10001
	firstDialPort   = 32768
	lastPort        = 65535
	maxRetransmits  = 6
)

// Link holds the faults of the packets from one host to another. The zero value has none.
type Link struct {
	// Latency is added to BaseLatency. A change also applies to the packets that are in flight.
	Latency time.Duration
	// Jitter is the upper bound of a random delay that is added to each packet.
	Jitter time.Duration
	// Loss is the probability, from 0 to 1, that a packet must be sent again. Each write is one packet.
	Loss float64
	// BytesPerSecond limits each connection, as a thin link with fair queuing does. 0 means no limit.
	BytesPerSecond int
	// MaxPacket holds back a write of more bytes, and all that follows it on its connection, as a wrong MTU does. 0 means no limit.
	MaxPacket int
	// Cut holds all packets back until it is lifted. Packets in the other direction still arrive, but no new connection
	// is made in either direction, because a handshake needs both.
	Cut bool
	// Firewalled cuts both directions of the connections that the first host dials. Connections that the second host dials
	// keep working.
	Firewalled bool
	// Refused makes the dials of the first host fail, as if nobody listened. Open connections keep working.
	Refused bool
}

type route struct{ from, to *Host }

// Network is a set of hosts and the links between them. It is safe for concurrent use.
type Network struct {
	// mu guards the state of the network and of all its hosts, listeners and connections.
	mu        sync.Mutex
	random    *rand.Rand
	links     map[route]Link
	listeners map[netip.AddrPort]*listener
	owners    map[netip.AddrPort]*Host // the host that last listened at each address
	conns     map[*conn]struct{}       // the ends that are not closed
	dialPorts map[uint16]bool          // the local ports of dialled connections
	changed   chan struct{}            // closed and replaced when a link changes

	nextListenPort, nextDialPort uint16
}

// New returns an empty network. The seed decides jitter and loss.
func New(seed int64) *Network {
	return &Network{
		random: rand.New(rand.NewPCG(uint64(seed), 0)),
		links:  map[route]Link{}, listeners: map[netip.AddrPort]*listener{}, owners: map[netip.AddrPort]*Host{},
		conns: map[*conn]struct{}{}, dialPorts: map[uint16]bool{}, changed: make(chan struct{}),
		nextListenPort: firstListenPort, nextDialPort: firstDialPort,
	}
}

// Host is one machine on a network. Faults apply between hosts, whatever addresses they listen at. All hosts dial from
// 127.0.0.1.
type Host struct {
	net       *Network
	name      string
	unplugged bool
}

// NewHost adds a host.
func (n *Network) NewHost(name string) *Host { return &Host{net: n, name: name} }

// String returns the name of the host.
func (h *Host) String() string { return h.name }

// NewAddr returns an address that no earlier call has returned and at which nobody has listened.
func (n *Network) NewAddr() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.newAddrLocked(loopback()).String()
}

func loopback() netip.Addr { return netip.AddrFrom4([4]byte{127, 0, 0, 1}) }

func (n *Network) newAddrLocked(ip netip.Addr) netip.AddrPort {
	for {
		addr := netip.AddrPortFrom(ip, n.nextListenPort)
		if n.nextListenPort++; n.owners[addr] == nil {
			return addr
		}
	}
}

// ChangeLink lets change edit the faults of the packets from one host to another.
func (n *Network) ChangeLink(from, to *Host, change func(*Link)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	link := n.links[route{from, to}]
	change(&link)
	n.links[route{from, to}] = link
	n.wakeAllLocked()
}

// Heal removes the faults of all links. Packets that were held back arrive now.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.links)
	n.wakeAllLocked()
}

// Unplug cuts all links of the host in both directions, until Plug. Heal does not undo it.
func (h *Host) Unplug() { h.setUnplugged(true) }

// Plug undoes Unplug.
func (h *Host) Plug() { h.setUnplugged(false) }

func (h *Host) setUnplugged(unplugged bool) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.unplugged = unplugged
	h.net.wakeAllLocked()
}

// CloseConns closes the host's end of each of its connections. What it has written still arrives.
func (h *Host) CloseConns() {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	for c := range h.net.conns {
		if c.host == h {
			c.closeLocked()
		}
	}
}

func (n *Network) wakeAllLocked() {
	close(n.changed)
	n.changed = make(chan struct{})
	for c := range n.conns {
		c.in.changed.Broadcast()
	}
}

// blockedLocked reports whether packets on a route are held back, for a connection that was dialled along dialled.
func (n *Network) blockedLocked(r, dialled route) bool {
	return r.from != r.to && (r.from.unplugged || r.to.unplugged) || n.links[r].Cut || n.links[dialled].Firewalled
}

// randomDelayLocked draws the jitter and the retransmissions of one packet.
func (n *Network) randomDelayLocked(r route) (delay time.Duration) {
	link := n.links[r]
	if link.Jitter > 0 {
		delay = time.Duration(n.random.Int64N(int64(link.Jitter)))
	}
	for losses := 0; losses < maxRetransmits && link.Loss > 0 && n.random.Float64() < link.Loss; losses++ {
		delay += RetransmitTimeout << losses
	}
	return delay
}

// parseAddr accepts IP:port and localhost:port.
func parseAddr(addr string) (netip.AddrPort, error) {
	if host, port, err := net.SplitHostPort(addr); err == nil && host == "localhost" {
		addr = net.JoinHostPort(loopback().String(), port)
	}
	parsed, err := netip.ParseAddrPort(addr)
	if err != nil {
		return parsed, fmt.Errorf("%q is not IP:port, and the in-memory network does not resolve names", addr)
	}
	return parsed, nil
}

// Dial connects to an address, which takes one round trip. It fails with ECONNREFUSED if nobody listens there. Across a
// cut it waits until the cut is lifted or ctx ends.
func (h *Host) Dial(ctx context.Context, addr string) (net.Conn, error) {
	to, err := parseAddr(addr)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: err}
	}
	c, err := h.dial(ctx, to)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Addr: net.TCPAddrFromAddrPort(to), Err: err}
	}
	return c, nil
}

func (h *Host) dial(ctx context.Context, to netip.AddrPort) (*conn, error) {
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	began := time.Now()
	random := n.randomDelayLocked(route{h, n.owners[to]}) + n.randomDelayLocked(route{n.owners[to], h})
	for ctx.Err() == nil {
		out, back := route{h, n.owners[to]}, route{n.owners[to], h}
		var due <-chan time.Time
		if out.to == nil || !n.blockedLocked(out, out) && !n.blockedLocked(back, out) {
			left := 2*BaseLatency + n.links[out].Latency + n.links[back].Latency + random - time.Since(began)
			if left <= 0 {
				return h.connectLocked(to)
			}
			due = time.After(left)
		}
		changed := n.changed
		n.mu.Unlock()
		select {
		case <-due:
		case <-changed:
		case <-ctx.Done():
		}
		n.mu.Lock()
	}
	return nil, ctx.Err()
}

func (h *Host) connectLocked(to netip.AddrPort) (*conn, error) {
	n := h.net
	l := n.listeners[to]
	if l == nil || n.links[route{h, l.host}].Refused {
		return nil, syscall.ECONNREFUSED
	}
	if len(n.dialPorts) > lastPort-firstDialPort {
		return nil, syscall.EADDRNOTAVAIL
	}
	port := n.nextDialPort
	for n.dialPorts[port] {
		port = max(port+1, firstDialPort)
	}
	n.dialPorts[port], n.nextDialPort = true, max(port+1, firstDialPort)
	ours, theirs := n.newConnsLocked(route{h, l.host}, netip.AddrPortFrom(loopback(), port), to)
	l.backlog = append(l.backlog, theirs)
	l.changed.Signal()
	return ours, nil
}

type listener struct {
	host    *Host
	addr    netip.AddrPort
	backlog []*conn
	closed  bool
	changed sync.Cond
}

// Listen listens at any address that is free on the network. Port 0 picks one.
func (h *Host) Listen(addr string) (net.Listener, error) {
	at, err := parseAddr(addr)
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Err: err}
	}
	n := h.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if at.Port() == 0 {
		at = n.newAddrLocked(at.Addr())
	}
	if n.listeners[at] != nil {
		return nil, &net.OpError{Op: "listen", Net: "tcp", Addr: net.TCPAddrFromAddrPort(at), Err: syscall.EADDRINUSE}
	}
	l := &listener{host: h, addr: at}
	l.changed.L = &n.mu
	n.listeners[at], n.owners[at] = l, h
	return l, nil
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Accept() (net.Conn, error) {
	l.host.net.mu.Lock()
	defer l.host.net.mu.Unlock()
	for len(l.backlog) == 0 {
		if l.closed {
			return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: l.Addr(), Err: net.ErrClosed}
		}
		l.changed.Wait()
	}
	c := l.backlog[0]
	l.backlog = l.backlog[1:]
	return c, nil
}

func (l *listener) Close() error {
	l.host.net.mu.Lock()
	defer l.host.net.mu.Unlock()
	if l.closed {
		return &net.OpError{Op: "close", Net: "tcp", Addr: l.Addr(), Err: net.ErrClosed}
	}
	for _, c := range l.backlog {
		c.closeLocked()
	}
	l.closed, l.backlog = true, nil
	delete(l.host.net.listeners, l.addr)
	l.changed.Broadcast()
	return nil
}
