package memnet

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"
)

// pair is two hosts. Each listens, and a has dialled b.
type pair struct {
	net            *Network
	a, b           *Host
	atA, atB       net.Listener
	dialled, taken net.Conn
}

func newPair(t *testing.T) *pair {
	t.Helper()
	n := New(1)
	p := &pair{net: n, a: n.NewHost("a"), b: n.NewHost("b")}
	var errs [4]error
	p.atA, errs[0] = p.a.Listen("127.0.0.1:0")
	p.atB, errs[1] = p.b.Listen("127.0.0.1:0")
	p.dialled, errs[2] = p.a.Dial(t.Context(), p.atB.Addr().String())
	p.taken, errs[3] = p.atB.Accept()
	if err := errors.Join(errs[:]...); err != nil {
		t.Fatal(err)
	}
	return p
}

const never = time.Hour

// delay returns how long one byte takes from one end to the other, or never.
func delay(t *testing.T, from, to net.Conn) time.Duration {
	t.Helper()
	if _, err := from.Write([]byte{1}); err != nil {
		t.Fatal(err)
	}
	return receive(t, to)
}

func receive(t *testing.T, c net.Conn) time.Duration {
	t.Helper()
	began := time.Now()
	if err := c.SetReadDeadline(began.Add(never)); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Read(make([]byte, 1)); err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal(err)
	}
	return time.Since(began)
}

// dialTime returns how long a connection takes to be made, or never.
func dialTime(t *testing.T, from *Host, to net.Listener) time.Duration {
	t.Helper()
	began := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), never)
	defer cancel()
	if _, err := from.Dial(ctx, to.Addr().String()); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		t.Fatal(err)
	}
	return time.Since(began)
}

func TestAConnectionKeepsTheContractOfNetConn(t *testing.T) {
	nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
		p := newPair(t)
		return p.dialled, p.taken, func() { p.a.CloseConns(); p.b.CloseConns() }, nil
	})
}

func TestFaultsOfALink(t *testing.T) {
	const base, slow = BaseLatency, BaseLatency + time.Second
	for name, c := range map[string]struct {
		link                    Link
		there, back             time.Duration
		dialThere, dialFromBack time.Duration
	}{
		"none":       {Link{}, base, base, 2 * base, 2 * base},
		"latency":    {Link{Latency: time.Second}, slow, base, slow + base, slow + base},
		"cut":        {Link{Cut: true}, never, base, never, never},
		"firewalled": {Link{Firewalled: true}, never, never, never, 2 * base},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPair(t)
				p.net.ChangeLink(p.a, p.b, func(l *Link) { *l = c.link })
				got := [...]time.Duration{delay(t, p.dialled, p.taken), delay(t, p.taken, p.dialled), dialTime(t, p.a, p.atB), dialTime(t, p.b, p.atA)}
				if want := [...]time.Duration{c.there, c.back, c.dialThere, c.dialFromBack}; got != want {
					t.Errorf("there, back, and a dial each way take %v, want %v", got, want)
				}
				p.net.Heal()
				if c.there == never && receive(t, p.taken) != 0 {
					t.Error("the byte that was held back does not arrive when the link is healed")
				}
			})
		})
	}
}

func TestLossAndJitterDelayBytesAndKeepTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.net.ChangeLink(p.a, p.b, func(l *Link) { l.Loss, l.Jitter = 0.2, time.Millisecond })
		lost := 0
		for range 1000 {
			if delay(t, p.dialled, p.taken) >= RetransmitTimeout {
				lost++
			}
		}
		if lost < 150 || lost > 250 {
			t.Errorf("%d of 1000 packets were lost, want about 200", lost)
		}
		var sent []byte
		for i := range byte(200) {
			if _, err := p.dialled.Write([]byte{i}); err != nil {
				t.Fatal(err)
			}
			sent = append(sent, i)
		}
		p.a.CloseConns()
		if got, err := io.ReadAll(p.taken); err != nil || !bytes.Equal(got, sent) {
			t.Errorf("received %v: %v", got, err)
		}
	})
}

func TestAWriterWaitsForAReaderThatIsAWindowBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		if err := p.dialled.SetWriteDeadline(time.Now().Add(never)); err != nil {
			t.Fatal(err)
		}
		if n, err := p.dialled.Write(make([]byte, 2*windowBytes)); n != windowBytes || !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("wrote %d bytes: %v", n, err)
		}
	})
}

func TestAnUnpluggedHostEndsItsConnectionsSilently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.b.Unplug()
		p.b.CloseConns()
		if err := p.atB.Close(); err != nil {
			t.Fatal(err)
		}
		if delay(t, p.dialled, p.dialled) != never || dialTime(t, p.a, p.atB) != never {
			t.Error("the other host has heard from an unplugged one")
		}
		p.b.Plug()
		if _, err := p.dialled.Write([]byte{1}); !errors.Is(err, syscall.EPIPE) {
			t.Errorf("a write to a closed end: %v", err)
		}
		if _, err := p.a.Dial(t.Context(), p.atB.Addr().String()); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("a dial without a listener: %v", err)
		}
	})
}

func TestALinkThatRefusesDialsKeepsItsConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.net.ChangeLink(p.a, p.b, func(l *Link) { l.Refused = true })
		if _, err := p.a.Dial(t.Context(), p.atB.Addr().String()); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("a new connection: %v", err)
		}
		if delay(t, p.dialled, p.taken) != BaseLatency || dialTime(t, p.b, p.atA) != 2*BaseLatency {
			t.Error("an open connection or a dial in the other direction is affected")
		}
	})
}

func TestWritesFailNoEarlierThanReadsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		p.net.ChangeLink(p.b, p.a, func(l *Link) { l.Loss = 1 })
		if _, err := p.taken.Write([]byte{1}); err != nil {
			t.Fatal(err)
		}
		p.net.Heal()
		p.b.CloseConns()
		time.Sleep(RetransmitTimeout)
		if _, err := p.dialled.Write([]byte{1}); err != nil {
			t.Errorf("the end of the connection has overtaken a lost packet: %v", err)
		}
	})
}

func TestAnAddressHasOneListener(t *testing.T) {
	p := newPair(t)
	if _, err := p.a.Listen(p.atB.Addr().String()); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("a second listener: %v", err)
	}
	if err := p.atB.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := p.a.Listen(p.atB.Addr().String()); err != nil {
		t.Errorf("another host at an address that was given up: %v", err)
	}
}
