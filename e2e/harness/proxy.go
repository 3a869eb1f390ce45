package harness

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
	"github.com/shardd/shardd/internal/testutil"
)

// Proxy is a TCP link to one address that a test can cut and slow down. Its two directions are paced apart, each over
// all connections together, as on a line between two machines.
type Proxy struct {
	Addr   string // where it listens
	target string
	lis    net.Listener
	life   context.Context // ends with the test
	rate   atomic.Int64    // bytes per second in each direction; 0: as fast as it goes
	passed [2]atomic.Uint64
	pace   [2]pacer
	wg     sync.WaitGroup

	mu struct {
		sync.Mutex
		open context.Context // the connections end with it, and new ones are refused once it has ended
		cut  context.CancelFunc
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
	testutil.Must(t, err)
	p := &Proxy{Addr: lis.Addr().String(), target: target, lis: lis, life: t.Context()}
	p.Mend()
	p.wg.Go(p.accept)
	t.Cleanup(func() {
		lis.Close()
		p.wg.Wait()
	})
	return p
}

// Cut closes every connection and refuses new ones until Mend.
func (p *Proxy) Cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.cut()
}

// Mend ends a Cut.
func (p *Proxy) Mend() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.open == nil || p.mu.open.Err() != nil {
		p.mu.open, p.mu.cut = context.WithCancel(p.life)
	}
}

// Throttle limits each direction to so many bytes per second from now on; 0 lifts the limit.
func (p *Proxy) Throttle(bytesPerSecond int64) { p.rate.Store(bytesPerSecond) }

// Passed is how many bytes have gone in a direction.
func (p *Proxy) Passed(direction int) uint64 { return p.passed[direction].Load() }

func (p *Proxy) accept() {
	for {
		in, err := p.lis.Accept()
		if err != nil {
			return
		}
		p.wg.Go(func() { p.serve(in) })
	}
}

// serve passes one connection on until either end closes, and then closes both.
func (p *Proxy) serve(in net.Conn) {
	defer in.Close()
	p.mu.Lock()
	ctx, cancel := context.WithCancel(p.mu.open)
	p.mu.Unlock()
	defer cancel()
	out, err := (&net.Dialer{Timeout: 5 * time.Second}).DialContext(ctx, "tcp", p.target)
	if err != nil {
		return
	}
	defer out.Close()
	p.wg.Go(func() { p.copy(ctx, out, in, ToTarget); cancel() })
	p.wg.Go(func() { p.copy(ctx, in, out, FromTarget); cancel() })
	<-ctx.Done()
}

// copy passes one direction on until a read or a write fails, or ctx ends.
func (p *Proxy) copy(ctx context.Context, to io.Writer, from io.Reader, direction int) {
	buf := make([]byte, 32<<10)
	for {
		read := buf
		if rate := p.rate.Load(); rate > 0 {
			read = buf[:max(1, min(int64(len(buf)), rate/20))] // pieces of a twentieth of a second
		}
		n, err := from.Read(read)
		if n > 0 {
			if !p.pace[direction].wait(ctx, n, p.rate.Load()) {
				return
			}
			p.passed[direction].Add(uint64(n)) // first: whoever has received the bytes may look at the count
			if _, werr := to.Write(read[:n]); werr != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}

// pacer gives out the time of a line: each piece takes its size over the rate, one after the other.
type pacer struct {
	mu   sync.Mutex
	next time.Time // when the line is free
}

// wait returns when a piece of n bytes has passed the line; false if ctx ended before.
func (p *pacer) wait(ctx context.Context, n int, rate int64) bool {
	if rate <= 0 {
		return ctx.Err() == nil
	}
	p.mu.Lock()
	now := time.Now()
	if p.next.Before(now) {
		p.next = now
	}
	p.next = p.next.Add(time.Duration(float64(n) / float64(rate) * float64(time.Second)))
	until := p.next.Sub(now)
	p.mu.Unlock()
	return ctxutil.Sleep(ctx, until)
}
