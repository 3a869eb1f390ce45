package intake

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"golang.org/x/net/http2/hpack"

	"github.com/shardd/shardd/internal/rpc"
)

// gRPC refuses a message for which there is no room because of the false length that it was given (frames.go). Its code
// ResourceExhausted is right, but its text calls the message too large, and no client retries that. gRPC sends the status before any
// handler or interceptor could change it. So the text is replaced on its way out.
//
// Headers are compressed with a table that both ends keep (RFC 7541). The client stores the new text where the server stores the old
// one, so later references to that entry are right too. The new text is never longer. The client thus evicts no entry earlier than the
// server does, and since indexes count from the newest entry, its extra old ones do no harm.

// refusedLength is the false length. It is above any limit, and fits an int on every platform.
const refusedLength = math.MaxInt32

// rewording has the two texts as strings of HPACK.
type rewording struct{ from, to []byte }

func newRewording(maxMessage int64, overload string) rewording {
	tooLarge := fmt.Sprintf("grpc: received message larger than max (%d vs. %d)", refusedLength, maxMessage)
	return rewording{hpackString(tooLarge), hpackString(overload[:min(len(overload), len(tooLarge))])}
}

func hpackString(text string) []byte {
	var field bytes.Buffer
	_ = hpack.NewEncoder(&field).WriteField(hpack.HeaderField{Name: ":path", Value: text}) // a buffer takes everything
	return field.Bytes()[1:]                                                               // that name takes one byte
}

func payloadLength(head []byte) int { return int(head[0])<<16 | int(head[1])<<8 | int(head[2]) }

// A message that really is too large gets the right text from gRPC, but the same code, which tells clients to retry. The code cannot be
// replaced, because later responses refer to its entry in the table. So gRPC's only frame becomes the response's headers, in which
// clients ignore a status, and a further frame has the trailers.

// statusOK is the header ":status: 200" in HPACK, with which the first frame of a response begins.
const statusOK = 0x88

func (l *large) noteOversized(stream uint32) {
	if l.all.tooLarge != nil {
		l.oversized.Store(stream)
		l.hasRefused.Store(true)
	}
}

// reword returns the bytes to send in place of b, which must then go to scan. It does not modify b. It holds incomplete trailers back
// until the next call, which delays nothing, because the client cannot use a part of them.
func (a *responses) reword(b []byte, l *large) []byte {
	r := l.all.refusal
	if len(a.held) > 0 {
		b = append(a.held, b...)
		a.held = nil
	}
	at := a.left
	if a.have > 0 { // this frame began before the first refusal
		head := a.head
		copy(head[a.have:], b)
		at = frameHeader - a.have + payloadLength(head[:])
	}
	for at+frameHeader <= len(b) {
		start := at + frameHeader
		end := start + payloadLength(b[at:])
		if b[at+3] != frameHeaders {
			at = end
			continue
		}
		if end > len(b) {
			break
		}
		if before, after, found := bytes.Cut(b[start:end], r.from); found {
			size := len(before) + len(r.to) + len(after)
			b = slices.Concat(b[:start], before, r.to, after, b[end:])
			copy(b[at:], []byte{byte(size >> 16), byte(size >> 8), byte(size)})
			end = start + size
		}
		stream, ends := binary.BigEndian.Uint32(b[at+5:]), b[at+4] == flagEndStream|flagEndHeaders
		if ends && stream == l.oversized.Load() && end > start && b[start] == statusOK {
			trailers := rpc.StatusFrame(stream, l.all.tooLarge, false)
			b = slices.Concat(b[:end], trailers, b[end:])
			b[at+4] = flagEndHeaders
			end += len(trailers)
		}
		at = end
	}
	if at >= len(b) {
		return b
	}
	a.held = bytes.Clone(b[at:])
	return b[:at]
}
