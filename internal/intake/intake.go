package intake

import (
	"cmp"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/shardd/shardd/internal/budget"
)

// Config says how much there is to take.
type Config struct {
	// Conns is the number of connections that may be open at once, Kept how many of them are for nodes alone.
	Conns, Kept int
	// MessageBytes bounds the messages in flight from clients that are larger than a frame or so, all together, by the
	// lengths that they announce.
	MessageBytes int64
	// MaxMessage is the length up to which the server takes a message. Longer ones are its to refuse.
	MaxMessage int64
	// TooLarge, if set, replaces the server's status for a request that is longer.
	TooLarge error
	// Overload is the text with which a message is refused if MessageBytes is used up. It has at most 56 bytes of printable ASCII,
	// and no percent sign. The server's own limit must be exactly MaxMessage.
	Overload string
	// Node tells by the path of a connection's first request whether a node has opened it.
	Node func(path string) bool
	// UserTimeout is for how long the other side's kernel may leave bytes unacknowledged: gRPC sets it only on connections
	// that it knows. NodeUserTimeout replaces it once a connection turns out to be a node's.
	UserTimeout, NodeUserTimeout time.Duration
	// Remedy is what the log tells people to do when connections are refused.
	Remedy     string
	Logger     *slog.Logger
	Registerer prometheus.Registerer

	// Subsystem is the second word in the names of the metrics. Default: node.
	Subsystem string

	// Accounts bounds the connections of each client; nil: it does not.
	Accounts Accounts

	// Opened says that the server opens connections, as TLS does, before it reads requests; see Layer.
	Opened bool

	trialMost, trialLeast time.Duration // see the constants; tests shorten them
}

// Accounts counts the connections of clients. Enter and leave are called with the Listener's lock held.
type Accounts interface {
	// Enter counts a connection until leave is called: for a principal, or if none is named for all such callers at a host.
	// The error says why there may be no more.
	Enter(host, principal string) (leave func(), err error)
	// Refused is told with the error of Enter that a connection is closed for it. It returns the frames that answer the only
	// request that was looked at, which has the given stream and path. The stream is 0 if there is none.
	Refused(why error, stream uint32, path string) []byte
}

// Other is who is at the other end of a connection, as far as its opening shows.
type Other struct {
	MayBeNode bool
	Principal string
}

// Layer is an accepted connection of a Listener with Config.Opened.
type Layer interface {
	net.Conn
	// Open has everything go through the connection that open makes of the accepted one, so that what is looked at is what
	// that one carries. It is called once, before the first Read and Write.
	Open(open func(net.Conn) (net.Conn, Other, error)) error
}

const (
	// trialMost is for how long a connection beyond the room for clients may say nothing, trialLeast for how long none is
	// closed for another one. A node asks as soon as it is greeted.
	trialMost  = 2 * time.Second
	trialLeast = 250 * time.Millisecond
	// logEvery is the least time between two lines about the same.
	logEvery = 10 * time.Second
)

// Listener is a net.Listener for grpc.Server.Serve.
type Listener struct {
	net.Listener
	cfg Config

	mu struct {
		sync.Mutex
		clients, nodes int
		trials         []*conn // the oldest first
		refused        time.Time
		logged         time.Time
		unlogged       int
	}
	lobby    *Lobby   // borrows the free client slots; may be nil
	open     sync.Map // *conn by the address of its other end, as text
	messages messages
	metrics  metrics
}

// Listen returns the limited form of a listener.
func Listen(l net.Listener, cfg Config) *Listener {
	if cfg.trialMost == 0 {
		cfg.trialMost, cfg.trialLeast = trialMost, trialLeast
	}
	in := &Listener{Listener: l, cfg: cfg}
	in.messages.Pool = budget.New(cfg.MessageBytes, 0)
	in.messages.refusal = newRewording(cfg.MaxMessage, cmp.Or(cfg.Overload, "the node is overloaded with large requests: retry later"))
	in.messages.tooLarge = cfg.TooLarge
	in.metrics.init(in, cfg.Registerer)
	return in
}

// Accept returns the next connection that there is room for.
func (l *Listener) Accept() (net.Conn, error) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		c := &conn{Conn: raw, l: l, born: time.Now(), other: Other{MayBeNode: true}}
		if !l.cfg.Opened {
			c.inner = raw
		}
		c.large.all = &l.messages
		c.frames.large, c.frames.most = &c.large, l.cfg.MaxMessage
		from := raw.RemoteAddr().String()
		l.open.Store(from, c)
		out, ok := l.admit(c)
		if out != nil {
			go out.turnAway(0, "", trialLeast) // Accept must not wait for a client that does not read
		}
		if !ok {
			l.open.CompareAndDelete(from, c)
			l.turnedAway()
			raw.Close() // it has nothing to lose
			continue
		}
		if l.lobby != nil {
			l.lobby.makeRoom(0, 0) // it may have borrowed this slot
		}
		SetUserTimeout(raw, l.cfg.UserTimeout)
		return c, nil
	}
}

// Gone reports whether the connection from an address is closed, which it is now if for so long nothing that was sent to it
// has got away.
func (l *Listener) Gone(from string, still time.Duration) bool {
	v, ok := l.open.Load(from)
	if !ok {
		return true
	}
	c := v.(*conn)
	if time.Since(c.born)-time.Duration(c.wrote.Load()) < still {
		return false
	}
	_ = c.Conn.Close() // the server finds out, and closes the rest
	return true
}

// Received returns how many bytes have arrived on the connection from an address, or 0 if it is closed. A gRPC handler sees only
// whole messages, which may take long on a thin link.
func (l *Listener) Received(from string) uint64 {
	v, ok := l.open.Load(from)
	if !ok {
		return 0
	}
	return v.(*conn).received.Load()
}

// Confirm is for an accepted connection that carries other requests than gRPC's, and that nobody reads yet. It
// returns why the client may not have the connection. The server then tells the client, and closes the connection.
func (l *Listener) Confirm(accepted net.Conn) error {
	c := accepted.(*conn)
	if l.asked(c, false) {
		return nil
	}
	l.giveUp(c)
	c.frames.off = true // Read would refuse a request over HTTP/2 in the manner of gRPC, which is with the HTTP status 200
	l.mu.Lock()
	why := c.over
	l.mu.Unlock()
	if why == nil {
		l.turnedAway()
		return errTurnedAway
	}
	l.cfg.Accounts.Refused(why, 0, "")
	return why
}

// admit finds room for a connection. The one that it returns has to make way.
func (l *Listener) admit(c *conn) (out *conn, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := &l.mu
	if m.clients+m.nodes+len(m.trials) >= l.cfg.Conns {
		if len(m.trials) == 0 || time.Since(m.trials[0].born) < l.cfg.trialLeast {
			return nil, false
		}
		out = m.trials[0]
		l.leaveLocked(out)
		out.over = nil // it goes for lack of room
	}
	if !l.enterLocked(c) {
		l.tryLocked(c)
	}
	return out, true
}

// enterLocked makes a connection one of a client if there is room, and the client may have one more.
func (l *Listener) enterLocked(c *conn) bool {
	if c.over = nil; l.mu.clients >= l.cfg.Conns-l.cfg.Kept {
		return false
	}
	if a := l.cfg.Accounts; a != nil {
		host, _, _ := net.SplitHostPort(c.Conn.RemoteAddr().String())
		if c.count, c.over = a.Enter(host, c.other.Principal); c.over != nil {
			return false
		}
	}
	c.kind = client
	l.mu.clients++
	return true
}

// tryLocked puts a connection on trial.
func (l *Listener) tryLocked(c *conn) {
	c.kind = onTrial
	l.mu.trials = append(l.mu.trials, c)
	c.late = time.AfterFunc(l.cfg.trialMost, c.expire)
}

// leaveLocked takes a connection out of the accounts.
func (l *Listener) leaveLocked(c *conn) {
	switch c.kind {
	case client:
		l.mu.clients--
		if c.count != nil {
			c.count()
			c.count = nil
		}
	case node:
		l.mu.nodes--
	case onTrial:
		l.mu.trials = slices.DeleteFunc(l.mu.trials, func(o *conn) bool { return o == c })
		c.late.Stop()
	}
	c.kind = gone
}

// asked is told of a connection's first request. It reports whether the connection stays.
func (l *Listener) asked(c *conn, isNode bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	was := c.kind
	switch {
	case was == gone:
		return false
	case isNode:
		l.leaveLocked(c)
		c.kind = node
		l.mu.nodes++
	case was == onTrial:
		if !l.enterLocked(c) { // somebody may have left since
			return false
		}
		l.mu.trials = slices.DeleteFunc(l.mu.trials, func(o *conn) bool { return o == c })
		c.late.Stop()
	}
	return true
}

// turnedAway counts a connection that was closed for lack of room, and says so once in a while.
func (l *Listener) turnedAway() {
	l.metrics.refused.Inc()
	l.mu.Lock()
	m := &l.mu
	m.refused = time.Now()
	m.unlogged++
	n, clients := m.unlogged, m.clients
	speak := m.logged.IsZero() || time.Since(m.logged) >= logEvery
	if speak {
		m.logged, m.unlogged = m.refused, 0
	}
	l.mu.Unlock()
	if speak {
		l.cfg.Logger.Warn("connections refused: the limit on client connections is reached",
			"refused", n, "clients", clients, "most_clients", l.cfg.Conns-l.cfg.Kept, "remedy", l.cfg.Remedy)
	}
}

// Refused returns when a connection was last closed for lack of room; the zero time if none was.
func (l *Listener) Refused() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.refused
}

type kind uint8

const (
	gone kind = iota
	client
	node
	onTrial
)

// conn is an accepted connection. Read belongs to one goroutine, and so does Write; the rest may be called from anywhere.
type conn struct {
	net.Conn
	l    *Listener
	born time.Time
	late *time.Timer // ends a trial

	// Guarded by Listener.mu.
	kind  kind
	count func() // ends its count among those of its client; nil: it is not counted
	over  error  // why its client may not have it; nil: there is no room for anybody's

	// inner is what requests are read from. Others than the reader and the writer take Listener.mu to look at it: it is nil
	// until the connection is open.
	inner net.Conn
	other Other

	frames    frames
	responses responses
	large     large
	isNode    atomic.Bool
	wrote     atomic.Int64  // when the last bytes got away, in nanoseconds since born; of clients only
	received  atomic.Uint64 // bytes

	once sync.Once
	err  error
}

// Open implements Layer.
func (c *conn) Open(open func(net.Conn) (net.Conn, Other, error)) error {
	inner, other, err := open(c.Conn)
	if err != nil {
		return err
	}
	c.l.mu.Lock()
	defer c.l.mu.Unlock()
	c.inner, c.other = inner, other
	c.large.owner = other.Principal
	if other == (Other{}) { // only a token will name the caller
		host, _, _ := net.SplitHostPort(c.Conn.RemoteAddr().String())
		c.large.owner = "\x00" + host // no principal has such a name
	}
	if other.Principal != "" && c.kind == client { // it was counted for its host
		if c.l.leaveLocked(c); !c.l.enterLocked(c) {
			c.l.tryLocked(c)
		}
	}
	return nil
}

var errTurnedAway = errors.New("too many client connections")

// Read looks at what it hands on: at everything from clients, and from nodes at nothing behind the first request.
func (c *conn) Read(b []byte) (int, error) {
	n, err := c.inner.Read(b)
	c.received.Add(uint64(n))
	if n == 0 || c.frames.off {
		return n, err
	}
	path, first := c.frames.scan(b[:n])
	if first {
		isNode := c.other.MayBeNode && c.l.cfg.Node(path)
		if !c.l.asked(c, isNode) {
			c.turnAway(c.frames.first, path, trialMost)
			return 0, errTurnedAway
		}
		if isNode {
			SetUserTimeout(c.Conn, c.l.cfg.NodeUserTimeout)
			c.isNode.Store(true)
			c.frames.off = true
			c.large.close()
		}
	}
	return n, err
}

// Write looks for requests that the server gives up.
func (c *conn) Write(b []byte) (int, error) {
	if c.isNode.Load() {
		return c.inner.Write(b)
	}
	out := b
	if c.large.hasRefused.Load() {
		out = c.responses.reword(b, &c.large)
	}
	c.responses.scan(out, &c.large)
	n, err := c.inner.Write(out)
	c.wrote.Store(int64(time.Since(c.born)))
	if err != nil {
		return min(n, len(b)), err
	}
	return len(b), nil
}

// Close gives everything back.
func (c *conn) Close() error {
	c.once.Do(c.leave)
	return c.err
}

func (c *conn) leave() {
	c.l.mu.Lock()
	c.l.leaveLocked(c)
	c.l.mu.Unlock()
	c.l.open.CompareAndDelete(c.Conn.RemoteAddr().String(), c)
	c.large.close()
	c.err = c.Conn.Close()
}

// turnAway ends a connection none of whose requests was handed on, and says that, so that they can be made elsewhere. A client
// that has too many of them is told so in response to the request on stream, its first one; 0: it has made none.
//
// The write may take as long as wait. That must be far longer than a busy machine delays a goroutine, because the write is not
// even tried once its deadline has passed.
func (c *conn) turnAway(stream uint32, path string, wait time.Duration) {
	c.once.Do(func() {
		c.l.mu.Lock()
		inner, why := c.inner, c.over
		c.l.mu.Unlock()
		last := goAway
		if why == nil {
			c.l.turnedAway()
		} else if response := c.l.cfg.Accounts.Refused(why, stream, path); stream != 0 {
			last = response
		}
		if err := c.Conn.SetWriteDeadline(time.Now().Add(wait)); err == nil && inner != nil {
			_, _ = inner.Write(last) // it is closed in any case
		}
		c.leave()
	})
}

// expire ends a trial that has brought nothing.
func (c *conn) expire() {
	if c.l.giveUp(c) {
		c.turnAway(0, "", trialMost)
	}
}

// giveUp takes a connection out that still is on trial. From then on none of its requests is handed to the server: the other
// side is told that none was, and makes them again.
func (l *Listener) giveUp(c *conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.kind != onTrial {
		return false
	}
	l.leaveLocked(c)
	return true
}

type metrics struct{ refused prometheus.Counter }

func (m *metrics) init(l *Listener, reg prometheus.Registerer) {
	prefix := "shardd_" + cmp.Or(l.cfg.Subsystem, "node")
	m.refused = prometheus.NewCounter(prometheus.CounterOpts{
		Name: prefix + "_refused_connections_total", Help: "Connections closed because the limit on client connections was reached.",
	})
	if reg == nil {
		return
	}
	connections := func(from string, n func() int) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: prefix + "_connections", Help: "Open connections to the node, by kind of caller.",
			ConstLabels: prometheus.Labels{"from": from},
		}, func() float64 {
			l.mu.Lock()
			defer l.mu.Unlock()
			return float64(n())
		})
	}
	if l.cfg.Subsystem == "" { // other ports are not for nodes
		reg.MustRegister(connections("nodes", func() int { return l.mu.nodes }))
	}
	reg.MustRegister(m.refused,
		connections("clients", func() int { return l.mu.clients + len(l.mu.trials) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: prefix + "_unfinished_message_bytes", Help: "Total declared size of the large messages that are still " +
				"being received.",
		}, func() float64 { return float64(l.messages.Used()) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: prefix + "_refused_messages_total", Help: "Large messages refused because too many others were being received.",
		}, func() float64 { return float64(l.messages.refused.Load()) }))
}
