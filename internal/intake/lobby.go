package intake

import (
	"container/list"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Lobby is the listener of a node's HTTP address. It holds each connection until the connection is closed, or until Adopt gives it
// a client slot of the main Listener.
//
// Nobody knows what a new connection is for. It may be a probe, one of thousands that a pool opens before it uses them, or that of a
// stranger. So a Lobby never refuses a new connection. It has a few places of its own, and borrows the client slots that the main
// Listener does not use. When those are taken too, or the main Listener needs a slot back, the Lobby closes an old connection.
//
// No request for data is lost in that way, because such a request is served only after Adopt.
//
// A Lobby never holds its lock together with that of the main Listener.
type Lobby struct {
	net.Listener
	cfg   LobbyConfig
	freed chan struct{} // wakes Accept when a connection has left

	open sync.Map // *guest by the address of its other end, as text
	mu   struct {
		sync.Mutex
		waiting, serving list.List // of *guest, in the order in which they entered the list
		logged           time.Time
	}
}

// LobbyConfig is what a Lobby needs. All fields are required.
type LobbyConfig struct {
	// Main lends its free client slots, and takes over the connections that are adopted. It can have only one Lobby.
	Main *Listener
	// Conns is the number of connections for which there is room even if Main has no free slot.
	Conns  int
	Logger *slog.Logger
}

// grace is the time that a connection has to send its request, or to read its response, before it is closed for a newer one.
const grace = 100 * time.Millisecond

// NewLobby returns the limited form of a listener. Call it before cfg.Main accepts connections.
func NewLobby(l net.Listener, cfg LobbyConfig) *Lobby {
	lobby := &Lobby{Listener: l, cfg: cfg, freed: make(chan struct{}, 1)}
	cfg.Main.lobby = lobby
	return lobby
}

// guest is a connection that a Lobby has accepted.
type guest struct {
	net.Conn
	lobby *Lobby
	from  string
	slot  atomic.Pointer[Slot] // set by Adopt, under Lobby.mu

	// Guarded by Lobby.mu.
	in    *list.List // nil once the connection is adopted or closed
	at    *list.Element
	since time.Time // when it entered that list

	once sync.Once
	err  error
}

// Accept returns the next connection. If there is no room, it waits until it may close an old one. Further connections wait in the
// kernel's queue meanwhile.
func (l *Lobby) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	for {
		wait := l.makeRoom(1, grace)
		if wait == 0 {
			break
		}
		select {
		case <-l.freed:
		case <-time.After(wait):
		}
	}
	g := &guest{Conn: raw, lobby: l, from: raw.RemoteAddr().String()}
	l.open.Store(g.from, g)
	l.mu.Lock()
	defer l.mu.Unlock()
	g.enterLocked(&l.mu.waiting)
	return g, nil
}

// makeRoom closes connections until there is room for more new ones, and then returns 0. It closes no connection that is younger
// than minAge, but returns the time until it may.
func (l *Lobby) makeRoom(more int, minAge time.Duration) time.Duration {
	for {
		g, wait := l.takeOldest(l.cfg.Conns+l.cfg.Main.freeSlots()-more, minAge)
		if g == nil {
			return wait
		}
		_ = g.Close() // the server finds out
		l.logClosed()
	}
}

// takeOldest takes a connection out of the Lobby if there are more than most. It chooses from the longer list, so neither silent
// connections nor unread responses can crowd out the other kind.
func (l *Lobby) takeOldest(most int, minAge time.Duration) (_ *guest, wait time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	from, other := &l.mu.waiting, &l.mu.serving
	if from.Len()+other.Len() <= most {
		return nil, 0
	}
	if other.Len() > from.Len() {
		from = other
	}
	g := from.Front().Value.(*guest)
	if age := time.Since(g.since); age < minAge {
		return nil, minAge - age
	}
	g.leaveLocked()
	return g, 0
}

func (l *Lobby) logClosed() {
	l.mu.Lock()
	due := l.mu.logged.IsZero() || time.Since(l.mu.logged) >= logEvery
	if due {
		l.mu.logged = time.Now()
	}
	l.mu.Unlock()
	if due {
		l.cfg.Logger.Warn("the limit on client connections is reached, so the oldest HTTP connections that carry no data are closed",
			"remedy", l.cfg.Main.cfg.Remedy)
	}
}

// Serving says that the connection from an address is in use until done is called.
func (l *Lobby) Serving(from string) (done func()) {
	l.move(from, &l.mu.serving)
	return func() { l.move(from, &l.mu.waiting) }
}

func (l *Lobby) move(from string, to *list.List) {
	v, ok := l.open.Load(from)
	if !ok {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if g := v.(*guest); g.in != nil {
		g.in.Remove(g.at)
		g.enterLocked(to)
	}
}

func (g *guest) enterLocked(to *list.List) {
	g.in, g.at, g.since = to, to.PushBack(g), time.Now()
}

func (g *guest) leaveLocked() {
	if g.in == nil {
		return
	}
	g.in.Remove(g.at)
	g.in, g.at = nil, nil
	ctxutil.Poke(g.lobby.freed)
}

// Write records the progress of an adopted connection for Listener.Gone.
func (g *guest) Write(b []byte) (int, error) {
	n, err := g.Conn.Write(b)
	if s := g.slot.Load(); s != nil {
		s.place.wrote.Store(int64(time.Since(s.place.born)))
	}
	return n, err
}

// Close frees the place or the slot of the connection.
func (g *guest) Close() error {
	g.once.Do(func() {
		g.err = g.Conn.Close()
		g.lobby.mu.Lock()
		g.leaveLocked()
		g.lobby.mu.Unlock()
		g.lobby.open.CompareAndDelete(g.from, g)
		if s := g.slot.Load(); s != nil {
			s.leave()
		}
	})
	return g.err
}

// freeSlots returns how many more clients the Listener has room for.
func (l *Listener) freeSlots() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(l.cfg.Conns-l.mu.clients-max(l.cfg.Kept, l.mu.nodes+len(l.mu.trials)), 0)
}
