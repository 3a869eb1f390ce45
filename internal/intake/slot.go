package intake

import (
	"fmt"
	"net"
	"time"
)

// Slot is the place among the clients of the main Listener that a connection of a Lobby has taken. It lasts until the connection is
// closed. Data clients of the HTTP address thus have the same limits as those of gRPC.
type Slot struct {
	l     *Listener
	place *conn // stands for the connection in the accounts of l
	addr  slotAddr
}

// slotAddr is the remote address of a connection with a suffix to its port. A client can use one port for connections to two
// listeners.
type slotAddr string

func (slotAddr) Network() string  { return "tcp" }
func (a slotAddr) String() string { return string(a) }

// Adopt moves the connection from an address into a client slot of the main Listener, and counts it for a principal. If the
// connection already has a slot, Adopt returns that. The error says why there is no room. Calls for one connection must not overlap.
func (l *Lobby) Adopt(from, principal string) (*Slot, error) {
	v, ok := l.open.Load(from)
	if !ok {
		return nil, net.ErrClosed
	}
	g, main := v.(*guest), l.cfg.Main
	if s := g.slot.Load(); s != nil {
		return s, nil
	}
	s := &Slot{l: main, place: &conn{Conn: g.Conn, born: time.Now(), other: Other{Principal: principal}}, addr: slotAddr(from + "/adopted")}
	s.place.large.all, s.place.large.owner = &main.messages, principal
	main.mu.Lock()
	ok = main.enterLocked(s.place)
	main.mu.Unlock()
	switch why := s.place.over; {
	case why != nil:
		main.cfg.Accounts.Refused(why, 0, "")
		return nil, why
	case !ok:
		main.turnedAway()
		return nil, fmt.Errorf("%w; %s", errTurnedAway, main.cfg.Remedy)
	}
	main.open.Store(s.addr.String(), s.place)
	l.mu.Lock()
	closed := g.in == nil
	if !closed {
		g.leaveLocked()
		g.slot.Store(s)
	}
	l.mu.Unlock()
	if closed {
		s.leave()
		return nil, net.ErrClosed
	}
	SetUserTimeout(g.Conn, main.cfg.UserTimeout)
	return s, nil
}

// Addr returns the address by which Listener.Gone knows the connection. Its host is that of the client.
func (s *Slot) Addr() net.Addr { return s.addr }

// Reserve counts a message of n bytes against Config.MessageBytes until Release, and reports whether there was room.
func (s *Slot) Reserve(n int64) bool { return n <= FreeMessage || s.place.large.take(0, n, false) }

// Release frees what Reserve has counted.
func (s *Slot) Release() { s.place.large.give(0) }

// leave frees the slot of a connection that is closed.
func (s *Slot) leave() {
	s.l.mu.Lock()
	s.l.leaveLocked(s.place)
	s.l.mu.Unlock()
	s.l.open.CompareAndDelete(s.addr.String(), s.place)
	s.place.large.close()
}
