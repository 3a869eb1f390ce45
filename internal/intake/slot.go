package intake

import (
	"fmt"
	"net"
)

// Slot is the place among the clients of one Listener that a connection of another Listener has taken. It lasts until the
// connection is closed. The HTTP address has few connections of its own, for probes and scrapes. Its data clients take slots of the
// gRPC address, so that both protocols have the same limits, and probes always find room.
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

// Adopt moves the connection that other has accepted from an address into a client slot of l, and counts it for a principal. If the
// connection already has a slot, Adopt returns that. The error says why there is no room. Calls for one connection must not overlap.
func (l *Listener) Adopt(other *Listener, from, principal string) (*Slot, error) {
	v, ok := other.open.Load(from)
	if !ok {
		return nil, net.ErrClosed
	}
	c := v.(*conn)
	if s := c.slot.Load(); s != nil {
		return s, nil
	}
	s := &Slot{l: l, place: &conn{Conn: c.Conn, other: Other{Principal: principal}}, addr: slotAddr(from + "/adopted")}
	s.place.large.all, s.place.large.owner.principal = &l.messages, principal
	l.mu.Lock()
	ok = l.enterLocked(s.place)
	l.mu.Unlock()
	switch why := s.place.over; {
	case why != nil:
		l.cfg.Accounts.Refused(why, 0)
		return nil, why
	case !ok:
		l.turnedAway()
		return nil, fmt.Errorf("%w; %s", errTurnedAway, l.cfg.Remedy)
	}
	l.open.Store(s.addr.String(), c)
	other.mu.Lock()
	closed := c.kind == gone
	if !closed {
		other.leaveLocked(c)
		c.slot.Store(s)
	}
	other.mu.Unlock()
	if closed {
		s.leave(c)
		return nil, net.ErrClosed
	}
	SetUserTimeout(c.Conn, l.cfg.UserTimeout)
	return s, nil
}

// Addr returns the address by which Listener.Gone knows the connection. Its host is that of the client.
func (s *Slot) Addr() net.Addr { return s.addr }

// Reserve counts a message of n bytes against Config.MessageBytes until Release, and reports whether there was room.
func (s *Slot) Reserve(n int64) bool { return n <= FreeMessage || s.place.large.take(0, n, false) }

// Release frees what Reserve has counted.
func (s *Slot) Release() { s.place.large.give(0) }

// leave frees the slot of a connection that is closed.
func (s *Slot) leave(c *conn) {
	s.l.mu.Lock()
	s.l.leaveLocked(s.place)
	s.l.mu.Unlock()
	s.l.open.CompareAndDelete(s.addr.String(), c)
	s.place.large.close()
}
