// Package front is the protocol between the benchmark and its dragonboat nodes, since dragonboat is a library and has none for
// clients. It is as thin as it can be, so that what is measured is dragonboat: frames over TCP, any number of calls in flight
// on a connection, responses in any order, and one write for all frames that wait.
//
//	frame:  length of body (4) | call id (8) | shard (2) | kind (1) | body
package front

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"sync"

	"github.com/shardd/shardd/internal/ctxutil"
)

// Kind says what a frame asks or answers.
type Kind byte

// The kinds of frames, with their bodies.
const (
	Put    Kind = iota + 1 // a pair; answered once it is applied
	Get                    // a key; answered with its value
	Scan                   // a count (4) and the first key; answered with pairs of this shard
	Lead                   // nothing; fails until the node leads the shard, which it tries to
	OK                     // the response
	Failed                 // the text of an error
)

// Frame is one call or its response.
type Frame struct {
	ID    uint64
	Shard uint16
	Kind  Kind
	Body  []byte
}

const (
	headerSize = 15
	maxBody    = 16 << 20
)

// AppendPair appends a key and a value to b.
func AppendPair(b, key, value []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, uint32(len(key)))
	b = binary.BigEndian.AppendUint32(b, uint32(len(value)))
	return append(append(b, key...), value...)
}

// CutPair takes the first pair off b.
func CutPair(b []byte) (key, value, rest []byte, err error) {
	if len(b) >= 8 {
		k, v, b := uint64(binary.BigEndian.Uint32(b)), uint64(binary.BigEndian.Uint32(b[4:])), b[8:]
		if k+v <= uint64(len(b)) {
			return b[:k], b[k : k+v], b[k+v:], nil
		}
	}
	return nil, nil, nil, errors.New("a pair is cut short")
}

// Conn is either end of a connection. Any goroutine may send; one receives.
type Conn struct {
	conn   net.Conn
	in     *bufio.Reader
	wake   chan struct{} // capacity 1
	stop   context.CancelFunc
	writer sync.WaitGroup
	mu     struct {
		sync.Mutex
		out []byte // frames that wait: at most one for each call in flight
	}
}

// NewConn takes conn over until Close.
func NewConn(conn net.Conn) *Conn {
	ctx, stop := context.WithCancel(context.Background())
	c := &Conn{conn: conn, in: bufio.NewReaderSize(conn, 256<<10), wake: make(chan struct{}, 1), stop: stop}
	c.writer.Go(func() { c.write(ctx) })
	return c
}

// Send queues a copy of the frame. If it cannot be written, Receive fails.
func (c *Conn) Send(f Frame) {
	c.mu.Lock()
	b := binary.BigEndian.AppendUint32(c.mu.out, uint32(len(f.Body)))
	b = binary.BigEndian.AppendUint64(b, f.ID)
	b = binary.BigEndian.AppendUint16(b, f.Shard)
	c.mu.out = append(append(b, byte(f.Kind)), f.Body...)
	c.mu.Unlock()
	ctxutil.Poke(c.wake)
}

func (c *Conn) write(ctx context.Context) {
	var b []byte
	for ctxutil.Await(ctx, c.wake) {
		runtime.Gosched() // senders that are ready to run share this system call
		c.mu.Lock()
		b, c.mu.out = c.mu.out, b[:0]
		c.mu.Unlock()
		if len(b) == 0 {
			continue
		}
		if _, err := c.conn.Write(b); err != nil {
			_ = c.conn.Close() // the receiver reports it
			return
		}
	}
}

// Receive waits for the next frame, whose body is the caller's.
func (c *Conn) Receive() (Frame, error) {
	h, err := c.in.Peek(headerSize)
	if err != nil {
		return Frame{}, err
	}
	size := binary.BigEndian.Uint32(h)
	if size > maxBody {
		return Frame{}, fmt.Errorf("a frame of %d bytes: at most %d are allowed", size, maxBody)
	}
	f := Frame{ID: binary.BigEndian.Uint64(h[4:]), Shard: binary.BigEndian.Uint16(h[12:]), Kind: Kind(h[14]), Body: make([]byte, size)}
	_, _ = c.in.Discard(headerSize) // they are in the buffer
	_, err = io.ReadFull(c.in, f.Body)
	return f, err
}

// Close ends the connection and drops what was not written.
func (c *Conn) Close() error {
	c.stop()
	err := c.conn.Close()
	c.writer.Wait()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Client makes calls to one node, from any number of goroutines.
type Client struct {
	conn *Conn
	done chan struct{} // closed when the connection has ended, for the reason in err
	err  error
	mu   struct {
		sync.Mutex
		last  uint64
		calls map[uint64]chan Frame
	}
}

// NewClient takes conn over until Close.
func NewClient(conn net.Conn) *Client {
	c := &Client{conn: NewConn(conn), done: make(chan struct{})}
	c.mu.calls = map[uint64]chan Frame{}
	go c.receive()
	return c
}

func (c *Client) receive() {
	defer close(c.done)
	for {
		f, err := c.conn.Receive()
		if err != nil {
			c.err = fmt.Errorf("the connection has ended: %w", err)
			return
		}
		if response := c.take(f.ID); response != nil {
			response <- f
		}
	}
}

func (c *Client) take(id uint64) chan Frame {
	c.mu.Lock()
	defer c.mu.Unlock()
	response := c.mu.calls[id]
	delete(c.mu.calls, id)
	return response
}

// Call returns the body of the response.
func (c *Client) Call(ctx context.Context, kind Kind, shard uint16, body []byte) ([]byte, error) {
	response := make(chan Frame, 1)
	c.mu.Lock()
	c.mu.last++
	id := c.mu.last
	c.mu.calls[id] = response
	c.mu.Unlock()
	c.conn.Send(Frame{ID: id, Shard: shard, Kind: kind, Body: body})
	select {
	case f := <-response:
		if f.Kind != OK {
			return nil, fmt.Errorf("shard %d: %s", shard, f.Body)
		}
		return f.Body, nil
	case <-ctx.Done():
		c.take(id)
		return nil, ctx.Err()
	case <-c.done:
		c.take(id)
		return nil, c.err
	}
}

// Close fails the calls that are in flight.
func (c *Client) Close() error {
	err := c.conn.Close()
	<-c.done
	return err
}
