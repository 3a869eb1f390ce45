package harness

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// Proxy is a TCP link to one address that a test can cut.
type Proxy struct {
	Addr   string // where it listens
	target string
	passed [2]atomic.Uint64
	test   context.Context // ends with the cleanup of the test

	mu struct {
		sync.Mutex
		intact context.Context // ends with the next Cut, or with the test
		cut    context.CancelFunc
	}
}

// Directions of a Proxy's counters.
const (
	ToTarget = iota
	FromTarget
)

// NewProxy listens on a free loopback port and passes connections on to target until the end of the test.
func NewProxy(t testing.TB, target string) *Proxy {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	test, end := context.WithCancel(context.Background())
	p := &Proxy{Addr: lis.Addr().String(), target: target, test: test}
	p.Heal()
	var running sync.WaitGroup
	running.Go(func() {
		for {
			in, err := lis.Accept()
			if err != nil {
				return
			}
			running.Go(func() { p.serve(in) })
		}
	})
	t.Cleanup(func() {
		lis.Close()
		end()
		running.Wait()
	})
	return p
}

// Cut closes every connection and refuses new ones until Heal.
func (p *Proxy) Cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.cut()
}

// Heal ends a Cut.
func (p *Proxy) Heal() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.intact == nil || p.mu.intact.Err() != nil {
		p.mu.intact, p.mu.cut = context.WithCancel(p.test)
	}
}

// Passed is how many bytes have gone in a direction.
func (p *Proxy) Passed(direction int) uint64 { return p.passed[direction].Load() }

// serve passes one connection on, until either end closes it or the link is cut.
func (p *Proxy) serve(in net.Conn) {
	p.mu.Lock()
	ctx, cancel := context.WithCancel(p.mu.intact)
	p.mu.Unlock()
	defer cancel()
	context.AfterFunc(ctx, func() { in.Close() })
	out, err := (&net.Dialer{Timeout: 5 * time.Second}).DialContext(ctx, "tcp", p.target)
	if err != nil {
		return
	}
	context.AfterFunc(ctx, func() { out.Close() })
	var both sync.WaitGroup
	both.Go(func() { p.copy(ctx, cancel, out, in, ToTarget) })
	both.Go(func() { p.copy(ctx, cancel, in, out, FromTarget) })
	both.Wait()
}

// copy passes one direction on until either end closes or ctx ends, and then closes both.
func (p *Proxy) copy(ctx context.Context, closeBoth func(), to io.Writer, from io.Reader, direction int) {
	defer closeBoth()
	buf := make([]byte, 32<<10)
	for {
		n, err := from.Read(buf)
		if n > 0 && ctx.Err() == nil {
			p.passed[direction].Add(uint64(n)) // first: whoever has received the bytes may look at the count
			if _, werr := to.Write(buf[:n]); werr != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}
