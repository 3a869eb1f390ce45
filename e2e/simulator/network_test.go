package simulator

import (
	"bytes"
	"cmp"
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2/hpack"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/test/memnet"
)

// network adds up the faults of links, so that faults can overlap and end in any order.
type network struct {
	net     *memnet.Network
	latency time.Duration

	mu     sync.Mutex
	hosts  []*memnet.Host // of nodes and clients
	faults []*linkFault
}

// linkFault applies to the packets from each host of one group to each host of another.
type linkFault struct {
	from, to []*memnet.Host
	link     memnet.Link
}

func newNetwork(net *memnet.Network, latency time.Duration) *network {
	return &network{net: net, latency: latency}
}

func (n *network) addHost(h *memnet.Host) {
	n.change(func() { n.hosts = append(n.hosts, h) })
}

func (n *network) removeHost(h *memnet.Host) {
	n.change(func() { n.hosts = without(n.hosts, []*memnet.Host{h}) })
}

// hostsExcept returns the hosts of all nodes and clients but the given ones.
func (n *network) hostsExcept(some []*memnet.Host) []*memnet.Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	return without(n.hosts, some)
}

func without[T comparable](all, some []T) []T {
	return slices.DeleteFunc(slices.Clone(all), func(x T) bool { return slices.Contains(some, x) })
}

// inject applies a fault in one direction until heal is called.
func (n *network) inject(from, to []*memnet.Host, link memnet.Link) (heal func()) {
	return n.add(&linkFault{from, to, link})
}

// injectBetween is inject in both directions.
func (n *network) injectBetween(a, b []*memnet.Host, link memnet.Link) (heal func()) {
	return n.add(&linkFault{a, b, link}, &linkFault{b, a, link})
}

func (n *network) add(faults ...*linkFault) (heal func()) {
	n.change(func() { n.faults = append(n.faults, faults...) })
	return func() { n.change(func() { n.faults = without(n.faults, faults) }) }
}

func (n *network) change(edit func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	edit()
	for _, from := range n.hosts {
		for _, to := range without(n.hosts, []*memnet.Host{from}) {
			sum := memnet.Link{Latency: n.latency, Jitter: n.latency / 2}
			for _, f := range n.faults {
				if slices.Contains(f.from, from) && slices.Contains(f.to, to) {
					sum.Latency += f.link.Latency
					sum.Jitter += f.link.Jitter
					sum.Loss = max(sum.Loss, f.link.Loss)
					sum.BytesPerSecond = cmp.Or(f.link.BytesPerSecond, sum.BytesPerSecond)
					sum.MaxPacket = cmp.Or(f.link.MaxPacket, sum.MaxPacket)
					sum.Cut = sum.Cut || f.link.Cut
					sum.Firewalled = sum.Firewalled || f.link.Firewalled
				}
			}
			n.net.ChangeLink(from, to, func(l *memnet.Link) { *l = sum })
		}
	}
}

type dialFunc = func(ctx context.Context, addr string) (net.Conn, error)

// withSlowCopies makes a Raft snapshot of fleetShardBytes take copyTime. The nodes' own rate limits let the first MiB pass at once,
// and shards above that size would cost too much CPU time.
func withSlowCopies(dial dialFunc, copyTime time.Duration) dialFunc {
	method := hpack.AppendHuffmanString(nil, pb.SnapshotService_Stream_FullMethodName)
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := dial(ctx, addr)
		if err != nil {
			return nil, err
		}
		return &slowCopyConn{Conn: conn, method: method, copyTime: copyTime}, nil
	}
}

// slowCopyConn is slow once it has carried a call for a Raft snapshot. Nodes use such a connection for nothing else.
type slowCopyConn struct {
	net.Conn
	method   []byte // as it appears in the headers of the first call
	copyTime time.Duration
	copies   bool
}

func (c *slowCopyConn) Write(b []byte) (int, error) {
	c.copies = c.copies || bytes.Contains(b, c.method)
	if c.copies {
		time.Sleep(c.copyTime * time.Duration(min(len(b), fleetShardBytes)) / fleetShardBytes)
	}
	return c.Conn.Write(b)
}
