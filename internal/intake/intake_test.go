package intake

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/shardd/shardd/internal/budget"
)

// script writes what a gRPC client would.
type script struct {
	t testing.TB
	bytes.Buffer
	framer *http2.Framer
	enc    *hpack.Encoder
	block  bytes.Buffer
}

func newScript(t testing.TB) *script {
	s := &script{t: t}
	s.WriteString(preface)
	s.framer = http2.NewFramer(&s.Buffer, nil)
	s.enc = hpack.NewEncoder(&s.block)
	s.must(s.framer.WriteSettings())
	return s
}

func (s *script) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *script) ask(stream uint32, path string) *script {
	s.block.Reset()
	for _, h := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":path", path}, {"content-type", "application/grpc"}} {
		s.must(s.enc.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]}))
	}
	s.must(s.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: s.block.Bytes(), EndHeaders: true}))
	return s
}

// message begins a message of size bytes, of which sent are sent, in frames as gRPC cuts them.
func (s *script) message(stream uint32, size, sent int) *script {
	b := append([]byte{0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}, make([]byte, sent)...)
	for len(b) > 0 {
		n := min(len(b), 16<<10)
		s.must(s.framer.WriteData(stream, false, b[:n]))
		b = b[n:]
	}
	return s
}

func listen(t testing.TB, cfg Config) *Listener {
	t.Helper()
	raw, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg.Logger = slog.New(slog.DiscardHandler)
	cfg.Node = func(path string) bool { return strings.HasPrefix(path, "/node/") }
	l := Listen(raw, cfg)
	t.Cleanup(func() { l.Close() })
	return l
}

// serve reads what comes until the connections end.
func serve(l *Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			_, _ = io.Copy(io.Discard, c)
		}()
	}
}

// dial connects and says something; nil: nothing. The channel gives what came back once the connection is closed.
func dial(t testing.TB, l *Listener, s *script) <-chan string {
	t.Helper()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	if s != nil {
		if _, err := c.Write(s.Bytes()); err != nil && !errors.Is(err, net.ErrClosed) {
			t.Logf("write: %v", err) // it may be closed at once
		}
	}
	out := make(chan string, 1)
	go func() {
		b, _ := io.ReadAll(c)
		out <- string(b)
	}()
	return out
}

func (l *Listener) counts() [3]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return [3]int{l.mu.clients, l.mu.nodes, len(l.mu.trials)}
}

func (l *Listener) await(t testing.TB, clients, nodes, trials int) {
	t.Helper()
	want := [3]int{clients, nodes, trials}
	for end := time.Now().Add(time.Minute); l.counts() != want; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("clients, nodes, on trial: %v, want %v", l.counts(), want)
		}
	}
}

func TestAConnectionOnTrialThatSaysNothingIsClosed(t *testing.T) {
	l := listen(t, Config{Conns: 2, Kept: 2, trialMost: time.Millisecond})
	go serve(l)
	if got := <-dial(t, l, nil); !strings.HasSuffix(got, "too many connections") {
		t.Fatalf("it was told %q", got)
	}
	l.await(t, 0, 0, 0)
}

// Who is told that no request was looked at makes it again: it must not have been handed on.
func TestAConnectionIsGivenUpOrServedNeverBoth(t *testing.T) {
	l := listen(t, Config{Conns: 2, Kept: 2, trialMost: time.Minute})
	for _, late := range []bool{true, false} {
		dial(t, l, nil)
		in, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		c := in.(*conn)
		if late {
			if !l.giveUp(c) || l.asked(c, true) {
				t.Error("it is served after it was given up")
			}
		} else if !l.asked(c, true) || l.giveUp(c) {
			t.Error("it is given up though it is served")
		}
		c.Close()
	}
	l.await(t, 0, 0, 0)
}

// Hazard: clients had all connections, and other nodes and the store found no file descriptor.
func TestClientsLeaveRoomForNodes(t *testing.T) {
	l := listen(t, Config{Conns: 5, Kept: 3, trialMost: time.Minute})
	go serve(l)
	first := dial(t, l, newScript(t).ask(1, "/kv/Get"))
	dial(t, l, nil)
	l.await(t, 2, 0, 0)

	if got := <-dial(t, l, newScript(t).ask(1, "/kv/Get")); !strings.HasSuffix(got, "too many connections") {
		t.Fatalf("a client too many was told %q", got)
	}
	if l.Refused().IsZero() {
		t.Fatal("nobody was told of the refusal")
	}
	dial(t, l, newScript(t).ask(1, "/node/Report"))
	l.await(t, 2, 1, 0)

	// Connections that say nothing take what is left, but not for long.
	silent := dial(t, l, nil)
	l.await(t, 2, 1, 1)
	dial(t, l, nil)
	l.await(t, 2, 1, 2)
	dial(t, l, newScript(t).ask(1, "/node/Report"))
	l.await(t, 2, 2, 1)
	<-silent
	select {
	case <-first:
		t.Fatal("a client that was there lost its connection")
	default:
	}
}

func TestAConnectionThatLeavesMakesRoom(t *testing.T) {
	l := listen(t, Config{Conns: 3, Kept: 2})
	for range 10 {
		done := make(chan struct{})
		go func() {
			defer close(done)
			c, err := l.Accept()
			if err != nil {
				t.Error(err)
				return
			}
			c.Close()
			c.Close()
		}()
		dial(t, l, nil)
		<-done
	}
	l.await(t, 0, 0, 0)
}

// What the server reads must not depend on how the bytes were cut, and be changed only where a message is refused.
func TestMessagesAreCountedHoweverTheyAreCut(t *testing.T) {
	const big = 300 << 10
	for _, cut := range []int{1, 2, 3, 7, 100, 16 << 10, 1 << 22} {
		all := &messages{Pool: budget.New(5*big/2, 0)}
		mine := &large{all: all}
		f := &frames{large: mine, most: 64 << 20}
		paths := 0
		feed := func(s *script) (changed int) {
			b := s.Bytes()
			for len(b) > 0 {
				part := bytes.Clone(b[:min(cut, len(b))])
				if path, first := f.scan(part); first {
					if paths++; path != "/kv/Put" {
						t.Fatalf("cut at %d: path %q", cut, path)
					}
				}
				for i := range part {
					if part[i] != b[i] {
						changed++
					}
				}
				b = b[len(part):]
			}
			return changed
		}
		s := newScript(t).ask(1, "/kv/Put").message(1, 10, 10).message(1, 0, 0).message(1, 100<<10, 1000).ask(3, "/kv/Put").
			message(3, big, 1000).ask(5, "/kv/Put").message(5, big, big-1)
		if n := feed(s); n != 0 || paths != 1 || all.Used() != 2*big {
			t.Fatalf("cut at %d: %d bytes changed, %d first requests, %d bytes counted", cut, n, paths, all.Used())
		}

		s.Reset()
		n := feed(s.ask(7, "/kv/Put").message(7, big, 100))
		if whole := cut >= 100; whole && (n != 4 || all.Used() != 2*big || all.refused.Load() != 1) {
			t.Fatalf("cut at %d: %d bytes changed, %d bytes counted, %d refused", cut, n, all.Used(), all.refused.Load())
		}

		s.Reset()
		s.must(s.framer.WriteData(5, false, []byte{0})) // the last byte, of a stream that goes on
		s.must(s.framer.WriteRSTStream(3, http2.ErrCodeCancel))
		s.must(s.framer.WriteRSTStream(7, http2.ErrCodeCancel))
		if feed(s); all.Used() != 0 {
			t.Fatalf("cut at %d: %d bytes are still counted", cut, all.Used())
		}
	}
}

// Hazard: an upload that met its deadline kept its share of the room until its client hung up.
func TestWhatTheServerGivesUpIsNotCounted(t *testing.T) {
	all := &messages{Pool: budget.New(1<<30, 0)}
	mine := &large{all: all}
	f := &frames{large: mine, most: 64 << 20}
	f.scan(newScript(t).ask(1, "/kv/Put").message(1, 1<<20, 10).Bytes())
	if all.Used() != 1<<20 {
		t.Fatalf("%d bytes counted", all.Used())
	}
	var out bytes.Buffer
	w := http2.NewFramer(&out, nil)
	if err := errors.Join(w.WriteSettings(), w.WriteData(1, false, make([]byte, 100)), w.WriteRSTStream(1, http2.ErrCodeCancel)); err != nil {
		t.Fatal(err)
	}
	var a responses
	for b := out.Bytes(); len(b) > 0; b = b[min(5, len(b)):] {
		a.scan(b[:min(5, len(b))], mine)
	}
	if all.Used() != 0 {
		t.Fatalf("%d bytes are still counted", all.Used())
	}
}

// Hazard: requests that had come counted no more, and a thousand writers of large values took the memory of a node.
func TestAWholeRequestCountsUntilItIsAnswered(t *testing.T) {
	all := &messages{Pool: budget.New(1<<30, 0)}
	mine := &large{all: all}
	f := &frames{large: mine, most: 64 << 20}
	s := newScript(t).ask(1, "/kv/Put")
	s.must(s.framer.WriteData(1, true, append([]byte{0, 0, 8, 0, 0}, make([]byte, 512<<10)...)))
	f.scan(s.Bytes())
	if all.Used() != 512<<10 {
		t.Fatalf("%d bytes counted", all.Used())
	}
	var out bytes.Buffer
	w := http2.NewFramer(&out, nil)
	header := http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x88}, EndHeaders: true}
	s.must(w.WriteHeaders(header))
	var a responses
	if a.scan(out.Bytes(), mine); all.Used() == 0 {
		t.Fatal("the beginning of a response was taken for its end")
	}
	out.Reset()
	header.EndStream = true
	s.must(w.WriteHeaders(header))
	if a.scan(out.Bytes(), mine); all.Used() != 0 {
		t.Fatalf("%d bytes are still counted", all.Used())
	}
}

func TestAConnectionOnWhichNothingMovesIsClosedWhenAsked(t *testing.T) {
	l := listen(t, Config{Conns: 3, Kept: 1})
	go serve(l)
	closed := dial(t, l, newScript(t).ask(1, "/kv/Get"))
	l.await(t, 1, 0, 0)
	from := ""
	l.open.Range(func(k, _ any) bool { from = k.(string); return false })
	if l.Gone(from, time.Hour) {
		t.Fatal("a connection that moves is gone")
	}
	if !l.Gone(from, 0) {
		t.Fatal("a connection on which nothing moves stays")
	}
	<-closed
	l.await(t, 0, 0, 0)
	if !l.Gone(from, time.Hour) {
		t.Fatal("a closed connection is there")
	}
}

// turned is a connection that carries every byte upside down, in the place of TLS.
type turned struct{ net.Conn }

func (c turned) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	turn(b[:n])
	return n, err
}

func (c turned) Write(b []byte) (int, error) { return c.Conn.Write(turn(bytes.Clone(b))) }

func turn(b []byte) []byte {
	for i := range b {
		b[i] = ^b[i]
	}
	return b
}

// What is inside of a connection that the server has to open counts as that of a plain one does, and who is no node by its
// certificate gets no place of a node's.
func TestWhatIsLookedAtIsInsideOfTheLayer(t *testing.T) {
	l := listen(t, Config{Conns: 10, Kept: 2, MessageBytes: 1 << 20, MaxMessage: 64 << 20, Opened: true})
	nodes := make(chan bool, 1)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				if c.(Layer).Open(func(in net.Conn) (net.Conn, Other, error) { return turned{in}, Other{MayBeNode: <-nodes}, nil }) == nil {
					_, _ = io.Copy(io.Discard, c)
				}
			}()
		}
	}()
	say := func(s *script) {
		turn(s.Bytes())
		dial(t, l, s)
	}
	nodes <- true
	say(newScript(t).ask(1, "/node/x"))
	l.await(t, 0, 1, 0)
	nodes <- false
	say(newScript(t).ask(1, "/node/x"))
	l.await(t, 1, 1, 0)
	nodes <- true
	say(newScript(t).ask(1, "/client/x").message(1, 700<<10, 1))
	l.await(t, 2, 1, 0)
	for end := time.Now().Add(time.Minute); l.messages.Used() != 700<<10; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("%d bytes of messages are counted", l.messages.Used())
		}
	}
}

func TestOneOwnerLeavesRoomForTheMessagesOfOthers(t *testing.T) {
	const size = 1 << 20
	for _, greedy := range []Other{{Principal: "greedy"}, {}} {
		l := listen(t, Config{Conns: 10, MessageBytes: 4 * size, MaxMessage: 8 * size, Opened: true})
		// begin opens a connection and announces a large message on it.
		begin := func(who Other) net.Conn {
			dial(t, l, nil)
			c, err := l.Accept()
			if err == nil {
				err = c.(Layer).Open(func(c net.Conn) (net.Conn, Other, error) { return c, who, nil })
			}
			if err != nil {
				t.Fatal(err)
			}
			c.(*conn).frames.scan(newScript(t).ask(1, "/kv/Put").message(1, size, 10).Bytes())
			return c
		}
		var conns []net.Conn
		for range 5 {
			conns = append(conns, begin(greedy))
		}
		conns = append(conns, begin(Other{Principal: "modest"}))
		if m := &l.messages; m.refused.Load() != 2 || m.Account("modest").Held() != size {
			t.Errorf("%+v: %d refused, %d bytes counted", greedy, m.refused.Load(), m.Used())
		}
		for _, c := range conns {
			c.Close()
		}
		if m := &l.messages; m.Used() != 0 {
			t.Errorf("%+v: %d bytes are still counted", greedy, m.Used())
		}
	}
}
