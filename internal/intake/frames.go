package intake

import (
	"encoding/binary"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2/hpack"

	"github.com/shardd/shardd/internal/budget"
)

// HTTP/2 as far as it matters here (RFC 9113): a client begins with a fixed text, and all that follows are frames with a
// header of nine bytes. gRPC puts a flag and a length of four bytes before each message.
const (
	preface     = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	frameHeader = 9
	messageHead = 5

	frameData      = 0x0
	frameHeaders   = 0x1
	frameRSTStream = 0x3

	flagEndStream  = 0x1
	flagEndHeaders = 0x4
	flagPadded     = 0x8
	flagPriority   = 0x20

	// maxHeaders bounds the first request's headers; no node's are that long.
	maxHeaders = 16 << 10
)

// goAway says that no request was looked at (last stream 0), and why.
var goAway = func() []byte {
	const text, enhanceYourCalm = "too many connections", 0xb
	f := make([]byte, frameHeader+8, frameHeader+8+len(text))
	f[2], f[3] = byte(8+len(text)), 0x7
	f[frameHeader+7] = enhanceYourCalm
	return append(f, text...)
}()

// frames follows what a client sends. Whoever sends anything but HTTP/2 is left to the server.
type frames struct {
	off   bool // looks no more
	large *large
	most  int64 // longer messages are refused by the server

	begun   int // bytes of the preface that have come
	head    [frameHeader]byte
	have    int // bytes of head
	left    int // of the frame's payload
	kind    byte
	flags   byte
	stream  uint32
	asked   bool   // the first request is known
	first   uint32 // its stream
	block   []byte // its headers
	message message
	open    map[uint32]message // by stream: those whose end is not in the last frame of their stream
}

// message is what has come of one.
type message struct {
	head  [messageHead]byte
	have  int   // bytes of head
	left  int64 // bytes of it to come
	taken bool  // it is in large
}

func (m *message) whole() bool { return m.have == 0 && m.left == 0 }

// scan looks at the next bytes. first is true once, when the path of the first request is known.
func (f *frames) scan(b []byte) (path string, first bool) {
	for len(b) > 0 && !f.off {
		switch {
		case f.begun < len(preface):
			n := min(len(b), len(preface)-f.begun)
			if string(b[:n]) != preface[f.begun:f.begun+n] {
				f.off = true
				return "", false
			}
			f.begun += n
			b = b[n:]
		case f.have < frameHeader:
			n := copy(f.head[f.have:], b)
			f.have += n
			b = b[n:]
			if f.have == frameHeader {
				f.begin()
			}
		default:
			n := min(len(b), f.left)
			part := b[:n]
			if f.kind == frameData {
				f.data(part)
			} else if f.kind == frameHeaders && !f.asked && len(f.block)+n <= maxHeaders {
				f.block = append(f.block, part...)
			}
			f.left -= n
			b = b[n:]
		}
		if f.have == frameHeader && f.left == 0 {
			if f.kind == frameHeaders && !f.asked {
				f.asked, f.first = true, f.stream
				path, first = f.path(), true
				f.block = nil
			}
			f.done()
		}
	}
	return path, first
}

// begin starts with a frame whose header is there.
func (f *frames) begin() {
	f.left = payloadLength(f.head[:])
	f.kind, f.flags = f.head[3], f.head[4]
	f.stream = binary.BigEndian.Uint32(f.head[5:]) &^ (1 << 31)
	if f.kind == frameData && len(f.open) > 0 {
		f.message = f.open[f.stream]
	}
}

// done ends a frame.
func (f *frames) done() {
	f.have = 0
	switch f.kind {
	case frameData:
		m := &f.message
		switch {
		case m.whole() && len(f.open) == 0:
		case m.whole() || f.flags&flagEndStream != 0:
			f.drop(f.stream, m)
		default:
			if f.open == nil {
				f.open = make(map[uint32]message)
			}
			f.open[f.stream] = *m
		}
		f.message = message{}
	case frameRSTStream:
		if m, ok := f.open[f.stream]; ok {
			f.drop(f.stream, &m)
		}
	}
}

func (f *frames) drop(stream uint32, m *message) {
	if m.taken {
		f.large.give(stream)
	}
	delete(f.open, stream)
}

// data follows the messages in the payload of a frame.
func (f *frames) data(b []byte) {
	if f.flags&flagPadded != 0 { // no gRPC client pads; without this, padding would pass for a message
		f.off = true
		return
	}
	m := &f.message
	for len(b) > 0 {
		if m.left > 0 {
			n := min(m.left, int64(len(b)))
			m.left -= n
			b = b[n:]
			if m.left == 0 && m.taken {
				if f.flags&flagEndStream == 0 {
					f.large.give(f.stream)
				} // else it is a whole request, and counts until it is answered
				m.taken = false
			}
			continue
		}
		n := copy(m.head[m.have:], b)
		m.have += n
		if m.have == messageHead {
			m.have = 0
			m.left = int64(binary.BigEndian.Uint32(m.head[1:]))
			if m.left > f.most {
				f.large.noteOversized(f.stream)
			} else if m.left > FreeMessage {
				f.begins(m, b[:n])
			}
		}
		b = b[n:]
	}
}

// begins finds room for a large message of which b is the end of the header, or has the server refuse it.
func (f *frames) begins(m *message, b []byte) {
	// A header in two pieces is rare, and the byte that counts may be gone already: it is taken whatever there is.
	m.taken = f.large.take(f.stream, m.left, len(b) < messageHead)
	if !m.taken {
		f.large.hasRefused.Store(true)
		binary.BigEndian.PutUint32(b[1:], refusedLength)
	}
}

// path decodes the headers of the first request. Those that go on in a further frame are no node's.
func (f *frames) path() (path string) {
	b := f.block
	if f.flags&flagEndHeaders == 0 {
		return ""
	}
	if f.flags&flagPadded != 0 {
		if len(b) == 0 || int(b[0]) >= len(b) {
			return ""
		}
		b = b[1 : len(b)-int(b[0])]
	}
	if f.flags&flagPriority != 0 {
		b = b[min(5, len(b)):]
	}
	d := hpack.NewDecoder(4096, func(h hpack.HeaderField) {
		if h.Name == ":path" {
			path = h.Value
		}
	})
	if _, err := d.Write(b); err != nil {
		return ""
	}
	return path
}

// FreeMessage is the length up to which a message is not counted. Frames of operations are far shorter, and so are almost
// all requests.
const FreeMessage = 256 << 10

// messages is the sum of the lengths of larger messages whose last byte has not come, of all connections. What ends a
// request counts until it is answered: whoever works on it holds it, and perhaps a copy.
//
// gRPC collects a message before anybody above it hears of it, and widens the window of its stream for it at once. It has
// no hook in between. But a message that is too long it refuses by its length, which is answered at once, for this one
// request, and with a code that says that nothing was done. So what finds no room gets such a length.
type messages struct {
	*budget.Pool
	refused  atomic.Uint64
	refusal  rewording
	tooLarge error // see Config
}

// large is the part of messages that one connection holds. It is locked for large messages only.
type large struct {
	all   *messages
	owner string // whose share the messages count against, or ""; set before the first message

	hasRefused atomic.Bool   // the responses need rewording from now on
	oversized  atomic.Uint32 // the last stream with a message above the server's limit

	mu     sync.Mutex
	taken  map[uint32]budget.Reservation // by stream
	closed bool
}

// take reserves n bytes for a message, and reports whether it could. With force, it ignores the limit.
func (l *large) take(stream uint32, n int64, force bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return true // nobody waits for it any more
	}
	r, ok := l.taken[stream]
	if !ok {
		r = l.all.Account(l.owner).Reservation()
	}
	if force {
		r.Force(r.Size() + n)
	} else if !r.Resize(r.Size() + n) {
		l.all.refused.Add(1)
		return false
	}
	if l.taken == nil {
		l.taken = make(map[uint32]budget.Reservation)
	}
	l.taken[stream] = r
	return true
}

// give releases the message of a stream, if there is one.
func (l *large) give(stream uint32) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r, ok := l.taken[stream]; ok {
		r.Release()
		delete(l.taken, stream)
	}
}

// close releases all messages. Later ones do not count.
func (l *large) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, r := range l.taken {
		r.Release()
	}
	l.taken, l.closed = nil, true
}

// responses follows what the server sends, for the one thing that is of interest: where requests end, with a response, or
// because the server gives them up while the client still sends.
type responses struct {
	head [frameHeader]byte
	have int
	left int
	held []byte // see reword
}

func (a *responses) scan(b []byte, l *large) {
	for len(b) > 0 {
		if a.left > 0 {
			n := min(a.left, len(b))
			a.left -= n
			b = b[n:]
			continue
		}
		n := copy(a.head[a.have:], b)
		a.have += n
		b = b[n:]
		if a.have == frameHeader {
			a.have = 0
			a.left = payloadLength(a.head[:])
			if kind := a.head[3]; kind == frameRSTStream || kind == frameHeaders && a.head[4]&flagEndStream != 0 {
				l.give(binary.BigEndian.Uint32(a.head[5:]))
			}
		}
	}
}
