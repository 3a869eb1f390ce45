package layout

import (
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// A request record holds the result of a write that had a request id (docs/design/atomic.md#request-ids). A shard may have
// millions of them. So they are stored under the lowest key of the write, its anchor, and carry no shard id. As with rows, a
// shard owns the records of its range, and a split or merge moves none.
//
//	key    0x01 'i' | u8 generation | escaped anchor | 0x00 0x01 | 16 bytes id
//	value  u8 version | bytes
//
// Escaping writes each 0x00 as 0x00 0xff, so the keys sort by anchor whatever their ids are. There are two generations, 0 and 1.
// One range deletion removes a whole generation of a shard.

// RequestGenerations is the number of generations of request records.
const RequestGenerations = 2

// MaxRequestKeyLen is the length of the longest key of a request record.
const MaxRequestKeyLen = 3 + 2*(base.MaxKeySize+1) + 2 + len(wire.RequestID{})

// AppendRequestKey appends the key of a request record to dst.
func AppendRequestKey(dst []byte, generation uint8, anchor []byte, id wire.RequestID) []byte {
	return append(append(appendRequestBound(dst, generation, anchor), 0x00, 0x01), id[:]...)
}

func appendRequestBound(dst []byte, generation uint8, key []byte) []byte {
	dst = append(dst, SpaceLocal, SpanRequest, generation)
	for _, c := range key {
		if dst = append(dst, c); c == 0x00 {
			dst = append(dst, 0xff)
		}
	}
	return dst
}

// RequestAnchor returns the anchor in the key of a request record. For a prefix of such a key, it returns a prefix of the anchor.
func RequestAnchor(key []byte) (anchor []byte) {
	for i := 3; i < len(key); i++ {
		c := key[i]
		if c == 0x00 {
			i++
			if i == len(key) || key[i] != 0xff {
				break
			}
		}
		anchor = append(anchor, c)
	}
	return anchor
}

// RequestSpans returns, for each generation, the keys of the request records whose anchors lie in [lo, hi). The spans ascend.
func RequestSpans(lo, hi []byte) (spans [RequestGenerations]wire.Span) {
	for g := range uint8(RequestGenerations) {
		spans[g] = wire.Span{Start: appendRequestBound(nil, g, lo), End: appendRequestBound(nil, g, hi)}
	}
	return spans
}

// RecordSpans returns the keys of the records that a Raft snapshot of a shard carries: its sessions and participants, and then its
// request records. The spans ascend.
func RecordSpans(d *base.Descriptor) []wire.Span {
	lo, hi := ShardSpan(SpanSession, d.Shard)
	requests := RequestSpans(d.Start, d.End)
	return append([]wire.Span{{Start: lo, End: hi}}, requests[:]...)
}
