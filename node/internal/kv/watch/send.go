package watch

import (
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// sendTimeout is how long a reader may take nothing. Then its stream ends, and it goes on with its cursor.
	sendTimeout = 30 * time.Second
	// publicEvents and publicBytes end a response that is not packed. Its events are copies, which have no reservation of their own.
	publicEvents = 128
	publicBytes  = 32 << 10
	// packedEvents is the number of that field in WatchResponse, polledEvents in FollowChangesResponse, and sharedEvents in WatchesResponse.
	packedEvents, polledEvents, sharedEvents = 4, 1, 1
)

// outlet is the stream of some watches or a feed.
type outlet struct {
	stream  grpc.ServerStream
	address string        // of the reader; set by runStream
	allowed func() error  // see Caller; nil if the watches differ in it
	tooSlow *time.Timer   // ends the stream; see slowness
	blocked time.Duration // in all sends so far

	sending atomic.Pointer[time.Time] // since when; nil: it is not
	holds   atomic.Pointer[pool]      // of the response that a stream with one watch is sending; nil: that needs no memory
}

// slowness returns the error with which a blocked send ends the stream, or else arranges for another check.
func (o *outlet) slowness() error {
	since, pool := o.sending.Load(), o.holds.Load()
	switch {
	case since == nil:
	case time.Since(*since) >= sendTimeout:
		return errTooSlow
	case time.Since(*since) >= heartbeat && pool != nil && pool.othersWait(o.address):
		return errInTheWay
	default:
		o.tooSlow.Reset(heartbeat / 2)
	}
	return nil
}

func (o *outlet) send(resp any) (err error) {
	if o.allowed != nil {
		err = o.allowed()
	}
	if err == nil {
		began := time.Now()
		o.sending.Store(&began)
		o.tooSlow.Reset(heartbeat)
		err = o.stream.SendMsg(resp)
		o.tooSlow.Stop()
		o.sending.Store(nil)
		o.blocked += time.Since(began)
	}
	return err
}

// isBlocked reports whether a send has been waiting for the reader.
func (o *outlet) isBlocked() bool {
	since := o.sending.Load()
	return since != nil && time.Since(*since) > markEvery
}

// sendHeld sends a message that calls gone when gRPC is done with it, and keeps its reservations until then.
func (o *outlet) sendHeld(message func(gone func()) any, reservations ...*reservation) error {
	loan := lend(o.address, reservations...)
	err := o.send(message(loan.end))
	// If the client cancels the stream during the send, gRPC may accept the message and then drop it without releasing it.
	if err != nil || o.stream.Context().Err() != nil {
		loan.end()
	} else {
		loan.sent()
	}
	return err
}

// sendPublic sends events as those of WatchResponse. The last response gets the cursor.
func (o *outlet) sendPublic(parts [][]byte, r *reservation, cursor string) error {
	resp, size := &pb.WatchResponse{}, 0
	for i, part := range parts {
		for len(part) > 0 {
			var e feed.Event
			rest, err := e.Decode(part)
			if err != nil {
				return err
			}
			resp.Events, size, part = append(resp.Events, publicEvent(&e)), size+len(part)-len(rest), rest
			if last := len(part) == 0 && i == len(parts)-1; last {
				resp.Cursor = cursor
			} else if len(resp.Events) < publicEvents && size < publicBytes {
				continue
			}
			if size <= smallResponse {
				err = o.send(resp)
			} else {
				err = o.sendHeld(func(gone func()) any { return &rpc.Held{Message: resp, Gone: gone} }, r)
			}
			if err != nil {
				return err
			}
			resp, size = &pb.WatchResponse{}, 0
		}
	}
	return nil
}

// message is a batch as one encoded WatchResponse, whose cursor names some positions.
type message struct {
	of      *batch
	at      feed.Map[feed.Position]
	encoded *rpc.Encoded
}

// sharedMessage returns the message for a small batch of events, which the watchers of its tailer encode only once. It returns nil
// for any other response. Encoding a large one costs little more than copying it.
func (w *watcher) sharedMessage(item queued) *rpc.Encoded {
	b, f := item.batch, item.batch.tailer
	if item.own != &b.response || b.mark != nil || b.count == 0 || b.count > publicEvents || b.bytes > smallResponse {
		return nil
	}
	w.r.mu.Lock()
	defer w.r.mu.Unlock()
	if len(f.watchers) < 2 || len(w.at) > publicEvents {
		return nil
	}
	if f.message.of != b || !slices.Equal(f.message.at, w.at) {
		resp := &pb.WatchResponse{Cursor: w.cursorLocked()}
		for _, part := range b.parts {
			for len(part) > 0 {
				var e feed.Event
				var err error
				if part, err = e.Decode(part); err != nil {
					return nil // sendPublic reports it
				}
				resp.Events = append(resp.Events, publicEvent(&e))
			}
		}
		encoded, _ := rpc.Marshal(resp) // only a string that is not UTF-8 could fail
		f.message = message{b, slices.Clone(w.at), &rpc.Encoded{Message: resp, Bytes: encoded}}
	}
	return f.message.encoded
}

func publicEvent(e *feed.Event) *pb.WatchEvent {
	out := &pb.WatchEvent{Kind: pb.WatchEvent_Kind(e.Kind), Key: e.Key[1:], Value: e.Value, Version: e.Version}
	if e.IsRange() {
		out.End, out.Value = e.Value[1:], nil
	}
	if e.Expiry != 0 {
		out.ExpiresUnixMs = wire.TimeOf(e.Expiry).UnixMilli()
	}
	return out
}

// Rows are written into blocks that double from the first size to the last. One slice that grew would take twice its memory.
const (
	firstBlock = 512
	lastBlock  = 64 << 10
)

// events is the encoded events of a response.
type events struct {
	parts [][]byte // of whole events. Most are chunks of a history, which all its readers share.
	count uint32
	bytes int // in parts
	held  int // by parts: at least bytes
	spare int // of the last part, if that is a block
}

// builder collects events within their reservation.
type builder struct {
	events
	reservation *reservation
	most        int // bytes; 0: as many as the reservation gets
	need        int // bytes with which a refused poll would go on; 0: nothing was refused
	// refused is need if the budget has refused, and 0 if most has.
	refused int
}

// take reports whether the response may hold n more bytes, and counts them if so.
func (b *builder) take(n int) bool {
	if b.most == 0 || b.held+n <= b.most {
		if b.reservation.fit(b.held + n) {
			b.held += n
			return true
		}
		b.refused = b.held + max(n, pollBytes)
	}
	b.need = b.held + max(n, pollBytes)
	return false
}

// add appends a part whose bytes were taken.
func (b *builder) add(part []byte, count uint32) {
	b.parts, b.count, b.bytes, b.spare = append(b.parts, part), b.count+count, b.bytes+len(part), 0
}

// addRow encodes a row, if there is memory.
func (b *builder) addRow(e *feed.Event) bool {
	size := e.Size()
	if size > b.spare {
		block := max(size, min(max(b.held, firstBlock), lastBlock))
		if !b.take(block) {
			return false
		}
		b.parts, b.spare = append(b.parts, make([]byte, 0, block)), block
	}
	last := &b.parts[len(b.parts)-1]
	*last, b.count, b.bytes, b.spare = e.Append(*last), b.count+1, b.bytes+size, b.spare-size
	return true
}

// undo returns a function that takes back the events which are added from now on.
func (b *builder) undo() func() {
	before, last := b.events, []byte(nil)
	if n := len(b.parts); n > 0 {
		last = b.parts[n-1]
	}
	return func() {
		n := len(before.parts)
		clear(b.parts[n:])
		if before.parts = b.parts[:n]; n > 0 {
			before.parts[n-1] = last
		}
		b.events = before
	}
}
