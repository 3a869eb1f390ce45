package transport

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/golang/snappy"
	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/raftwire"
)

// A frame is one gRPC message on a peer stream. All integers are big-endian.
//
//	header   0 u8 layout version | 1 u8 kind | 2 u8 flags | 3 u8 reserved (0) | 4 u32 count
//	         8 u32 length of records | 12 u32 length of body | 16 body
//	body     records | data             (as one snappy block if flagSnappy; the lengths are those before compression)
//
// Records are fixed headers, data is what they refer to, in the same order: so a sender writes all headers into one
// buffer and passes entry data by reference.
//
//	kindMessages    0 u8 type | 1 u8 flags | 2 u16 context | 4 u32 entries | 8 u64 shard | 16 u64 from | 24 u64 to
//	                32 u64 term | 40 u64 log term | 48 u64 index | 56 u64 commit | 64 u64 reject hint
//	                if msgHasAck: u64 epoch | u64 commit
//	                then the context
//	                then per entry: 0 u64 term | 8 u64 index | 16 u32 length of data | 20 u8 type | 21 u24 reserved (0)
//	kindHeartbeats  0 u64 shard | 8 u64 from | 16 u64 to | 24 u64 term | 32 u64 commit | 40 u8 flags
//	                if heartbeatHasAck: 41 u64 epoch | 49 u64 commit
//	kindLiveness    no records; the body is one store's word to another, which package shard/liveness lays out; count is 0
//	kindHello       see hello.go
//	kindRefusal     see hello.go
//	kindPing        tally of the sender, or empty (ping.go); kindPong: empty
//
// The stores of a message are those of the stream that carries it, as its two Hellos agreed.
const (
	frameVersion  = 1
	headerSize    = 16
	messageSize   = 72
	entrySize     = 24
	heartbeatSize = 41
	ackSize       = 16

	// maxBody bounds the body of a frame, and so what one decompression may allocate. It holds the largest entry (a
	// full pass of proposals, 4 MiB of batch) several times.
	maxBody = 32 << 20
	// splitBody is the size past which a sender starts the next frame, so that acknowledgements keep coming.
	splitBody = 1 << 20
	// snappy cannot expand a block by more than 64 bytes per 3: a frame that claims more is refused unread.
	maxExpansion = 22
	// MaxLiveness bounds the body of a liveness frame, in bytes.
	MaxLiveness = 256 << 10
)

type kind uint8

const (
	kindMessages   kind = 1
	kindHeartbeats kind = 2
	kindHello      kind = 3
	kindRefusal    kind = 4
	kindPing       kind = 5
	kindPong       kind = 6
	kindLiveness   kind = 7
)

const (
	flagSnappy uint8 = 1 << 0

	msgReject uint8 = 1 << 0
	msgHasAck uint8 = 1 << 1

	heartbeatResponse uint8 = 1 << 0
	heartbeatHasAck   uint8 = 1 << 1
)

// ErrFrame marks bytes that are not a frame of this protocol. The stream they came on is closed.
var ErrFrame = errors.New("malformed frame")

// frameHeader is the decoded fixed part of a frame.
type frameHeader struct {
	kind    kind
	flags   uint8
	count   uint32
	records uint32
	body    uint32
}

func putHeader(b []byte, h frameHeader) {
	b[0], b[1], b[2], b[3] = frameVersion, byte(h.kind), h.flags, 0
	binary.BigEndian.PutUint32(b[4:], h.count)
	binary.BigEndian.PutUint32(b[8:], h.records)
	binary.BigEndian.PutUint32(b[12:], h.body)
}

func parseHeader(b []byte) (frameHeader, error) {
	if len(b) < headerSize {
		return frameHeader{}, fmt.Errorf("%d bytes, a frame has at least %d: %w", len(b), headerSize, ErrFrame)
	}
	if b[0] != frameVersion {
		return frameHeader{}, fmt.Errorf("layout version %d, but this binary supports %d: %w", b[0], frameVersion, ErrFrame)
	}
	h := frameHeader{
		kind: kind(b[1]), flags: b[2], count: binary.BigEndian.Uint32(b[4:]),
		records: binary.BigEndian.Uint32(b[8:]), body: binary.BigEndian.Uint32(b[12:]),
	}
	switch {
	case h.flags&^flagSnappy != 0 || b[3] != 0:
		return h, fmt.Errorf("unknown frame flags %#x: %w", h.flags, ErrFrame)
	case h.body > maxBody:
		return h, fmt.Errorf("body of %d bytes, at most %d: %w", h.body, maxBody, ErrFrame)
	case h.records > h.body:
		return h, fmt.Errorf("records of %d bytes in a body of %d: %w", h.records, h.body, ErrFrame)
	case h.flags&flagSnappy == 0 && uint64(len(b)) != headerSize+uint64(h.body):
		return h, fmt.Errorf("frame of %d bytes names a body of %d: %w", len(b), h.body, ErrFrame)
	}
	return h, nil
}

// recordSize is the length of a message's records, dataSize that of its entries' data, in bytes.
func recordSize(m *raftwire.RaftMessage) int {
	return messageSize + ackLen(m) + len(m.Msg.Context) + entrySize*len(m.Msg.Entries)
}

// heartbeatLen is the length of a message's compact record; isHeartbeat holds.
func heartbeatLen(m *raftwire.RaftMessage) int { return heartbeatSize + ackLen(m) }

func ackLen(m *raftwire.RaftMessage) int {
	if m.LeaseAck.Epoch != 0 {
		return ackSize
	}
	return 0
}

func appendAck(b []byte, s raftwire.LeaseAck) []byte {
	if s.Epoch == 0 {
		return b
	}
	b = binary.BigEndian.AppendUint64(b, s.Epoch)
	return binary.BigEndian.AppendUint64(b, s.Commit)
}

// parseAck reads a lease ack that its flag announces; b has room for it.
func parseAck(b []byte) (raftwire.LeaseAck, error) {
	s := raftwire.LeaseAck{Epoch: binary.BigEndian.Uint64(b), Commit: binary.BigEndian.Uint64(b[8:])}
	if s.Epoch == 0 {
		return s, fmt.Errorf("a timestamp has epoch 0: %w", ErrFrame)
	}
	return s, nil
}

func dataSize(m *raftwire.RaftMessage) int {
	n := 0
	for i := range m.Msg.Entries {
		n += len(m.Msg.Entries[i].Data)
	}
	return n
}

// appendRecord encodes a message without its entries' data.
func appendRecord(b []byte, m *raftwire.RaftMessage) []byte {
	msg := &m.Msg
	var flags uint8
	if msg.Reject {
		flags |= msgReject
	}
	if m.LeaseAck.Epoch != 0 {
		flags |= msgHasAck
	}
	b = append(b, byte(msg.Type), flags)
	b = binary.BigEndian.AppendUint16(b, uint16(len(msg.Context)))
	b = binary.BigEndian.AppendUint32(b, uint32(len(msg.Entries)))
	b = binary.BigEndian.AppendUint64(b, uint64(m.Shard))
	b = binary.BigEndian.AppendUint64(b, uint64(m.From))
	b = binary.BigEndian.AppendUint64(b, uint64(m.To))
	b = binary.BigEndian.AppendUint64(b, msg.Term)
	b = binary.BigEndian.AppendUint64(b, msg.LogTerm)
	b = binary.BigEndian.AppendUint64(b, msg.Index)
	b = binary.BigEndian.AppendUint64(b, msg.Commit)
	b = binary.BigEndian.AppendUint64(b, msg.RejectHint)
	b = appendAck(b, m.LeaseAck)
	b = append(b, msg.Context...)
	for i := range msg.Entries {
		e := &msg.Entries[i]
		b = binary.BigEndian.AppendUint64(b, e.Term)
		b = binary.BigEndian.AppendUint64(b, e.Index)
		b = binary.BigEndian.AppendUint32(b, uint32(len(e.Data)))
		b = append(b, byte(e.Type), 0, 0, 0)
	}
	return b
}

// isHeartbeat reports whether a message fits a compact heartbeat record: a heartbeat or its response without context.
func isHeartbeat(m *raftpb.Message) bool {
	return (m.Type == raftpb.MsgHeartbeat || m.Type == raftpb.MsgHeartbeatResp) && len(m.Context) == 0 &&
		len(m.Entries) == 0 && m.Index == 0 && m.LogTerm == 0 && m.RejectHint == 0 && !m.Reject
}

// appendHeartbeat encodes the compact form; isHeartbeat holds.
func appendHeartbeat(b []byte, m *raftwire.RaftMessage) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(m.Shard))
	b = binary.BigEndian.AppendUint64(b, uint64(m.From))
	b = binary.BigEndian.AppendUint64(b, uint64(m.To))
	b = binary.BigEndian.AppendUint64(b, m.Msg.Term)
	b = binary.BigEndian.AppendUint64(b, m.Msg.Commit)
	var flags uint8
	if m.Msg.Type == raftpb.MsgHeartbeatResp {
		flags |= heartbeatResponse
	}
	if m.LeaseAck.Epoch != 0 {
		flags |= heartbeatHasAck
	}
	return appendAck(append(b, flags), m.LeaseAck)
}

// checkMessage says why a message can not be encoded, or nil.
func checkMessage(m *raftwire.RaftMessage) error {
	switch {
	case !raftwire.Sendable(m.Msg.Type):
		return fmt.Errorf("%s of %s must not be sent between stores", m.Msg.Type, base.ReplicaName(m.Shard, m.From))
	case len(m.Msg.Context) > 1<<16-1:
		return fmt.Errorf("%s of %s: context of %d bytes, at most %d", m.Msg.Type, base.ReplicaName(m.Shard, m.From),
			len(m.Msg.Context), 1<<16-1)
	case recordSize(m)+dataSize(m) > maxBody:
		return fmt.Errorf("%s of %s: %d bytes, at most %d", m.Msg.Type, base.ReplicaName(m.Shard, m.From),
			recordSize(m)+dataSize(m), maxBody)
	}
	return nil
}

// AppendFrame encodes messages into one contiguous, uncompressed frame at the end of buf, as the transport would put
// them on the wire. For simulated networks and tools; the transport itself passes entry data by reference. It fails
// on message types that must not travel and on messages past the frame limit.
func AppendFrame(buf []byte, msgs []raftwire.RaftMessage) ([]byte, error) {
	at := len(buf)
	var header [headerSize]byte
	buf = append(buf, header[:]...)
	heartbeats := len(msgs) > 0
	for i := range msgs {
		if err := checkMessage(&msgs[i]); err != nil {
			return nil, err
		}
		heartbeats = heartbeats && isHeartbeat(&msgs[i].Msg)
	}
	h := frameHeader{kind: kindMessages, count: uint32(len(msgs))}
	if heartbeats {
		h.kind = kindHeartbeats
		for i := range msgs {
			buf = appendHeartbeat(buf, &msgs[i])
		}
		h.records = uint32(len(buf) - at - headerSize)
	} else {
		for i := range msgs {
			buf = appendRecord(buf, &msgs[i])
		}
		h.records = uint32(len(buf) - at - headerSize)
		for i := range msgs {
			for j := range msgs[i].Msg.Entries {
				buf = append(buf, msgs[i].Msg.Entries[j].Data...)
			}
		}
	}
	if n := len(buf) - at - headerSize; n > maxBody {
		return nil, fmt.Errorf("frame of %d messages has %d bytes, at most %d", len(msgs), n, maxBody)
	}
	h.body = uint32(len(buf) - at - headerSize)
	putHeader(buf[at:], h)
	return buf, nil
}

// DecodeFrame appends the messages of a frame to msgs, addressed from one store to another. Entry data and contexts
// point into the frame (or, if it was compressed, into one new buffer). Messages of a type that must not travel are
// left out and counted in refused. Anything else that is not as it should be is an error that wraps ErrFrame.
func DecodeFrame(frame []byte, from, to base.StoreID, msgs []raftwire.RaftMessage) (
	out []raftwire.RaftMessage, refused int, err error) {
	h, err := parseHeader(frame)
	if err != nil {
		return msgs, 0, err
	}
	body, err := frameBody(h, frame)
	if err != nil {
		return msgs, 0, err
	}
	return decodeBody(h, body, from, to, msgs)
}

// frameBody returns the body as it was before compression.
func frameBody(h frameHeader, frame []byte) ([]byte, error) {
	b := frame[headerSize:]
	if h.flags&flagSnappy == 0 {
		return b, nil
	}
	if uint64(h.body) > maxExpansion*uint64(len(b)) {
		return nil, fmt.Errorf("%d compressed bytes claim %d: %w", len(b), h.body, ErrFrame)
	}
	if n, err := snappy.DecodedLen(b); err != nil || n != int(h.body) {
		return nil, fmt.Errorf("compressed body of %d bytes (%v), header says %d: %w", n, err, h.body, ErrFrame)
	}
	body, err := snappy.Decode(make([]byte, h.body), b)
	if err != nil {
		return nil, fmt.Errorf("decompress body: %w: %w", err, ErrFrame)
	}
	return body, nil
}

func decodeBody(h frameHeader, body []byte, from, to base.StoreID, msgs []raftwire.RaftMessage) (
	[]raftwire.RaftMessage, int, error) {
	switch h.kind {
	case kindHeartbeats:
		out, err := decodeHeartbeats(h, body, from, to, msgs)
		return out, 0, err
	case kindMessages:
		return decodeMessages(h, body, from, to, msgs)
	}
	return msgs, 0, fmt.Errorf("kind %d carries no raft messages: %w", h.kind, ErrFrame)
}

func decodeHeartbeats(h frameHeader, body []byte, from, to base.StoreID, msgs []raftwire.RaftMessage) (
	[]raftwire.RaftMessage, error) {
	if uint64(h.count)*heartbeatSize > uint64(len(body)) || h.records != h.body {
		return msgs, fmt.Errorf("%d heartbeats in %d bytes: %w", h.count, len(body), ErrFrame)
	}
	u64 := binary.BigEndian.Uint64
	for range h.count {
		if len(body) < heartbeatSize {
			return msgs, fmt.Errorf("heartbeat of %d bytes: %w", len(body), ErrFrame)
		}
		size := heartbeatSize
		var ack raftwire.LeaseAck
		switch flags := body[40]; {
		case flags&^(heartbeatResponse|heartbeatHasAck) != 0:
			return msgs, fmt.Errorf("unknown heartbeat flags %#x: %w", flags, ErrFrame)
		case flags&heartbeatHasAck != 0:
			size += ackSize
			if len(body) < size {
				return msgs, fmt.Errorf("stamped heartbeat of %d bytes: %w", len(body), ErrFrame)
			}
			var err error
			if ack, err = parseAck(body[heartbeatSize:]); err != nil {
				return msgs, err
			}
		}
		t := raftpb.MsgHeartbeat
		if body[40]&heartbeatResponse != 0 {
			t = raftpb.MsgHeartbeatResp
		}
		msgs = append(msgs, raftwire.RaftMessage{
			Shard: base.ShardID(u64(body)), From: base.ReplicaID(u64(body[8:])), To: base.ReplicaID(u64(body[16:])),
			FromStore: from, ToStore: to,
			Msg: raftpb.Message{
				Type: t, From: u64(body[8:]), To: u64(body[16:]), Term: u64(body[24:]), Commit: u64(body[32:]),
			},
			LeaseAck: ack,
		})
		body = body[size:]
	}
	if len(body) != 0 {
		return msgs, fmt.Errorf("%d bytes after the last heartbeat: %w", len(body), ErrFrame)
	}
	return msgs, nil
}

func decodeMessages(h frameHeader, body []byte, from, to base.StoreID, msgs []raftwire.RaftMessage) (
	[]raftwire.RaftMessage, int, error) {
	rec, data := body[:h.records], body[h.records:]
	entries, err := countEntries(h.count, rec)
	if err != nil {
		return msgs, 0, err
	}
	// One slab for the entries of all messages: an allocation per frame, not per message.
	var slab []raftpb.Entry
	if entries > 0 {
		slab = make([]raftpb.Entry, 0, entries)
	}
	refused := 0
	u64 := binary.BigEndian.Uint64
	for range h.count {
		ctx, n := int(binary.BigEndian.Uint16(rec[2:])), int(binary.BigEndian.Uint32(rec[4:]))
		m := raftwire.RaftMessage{
			Shard: base.ShardID(u64(rec[8:])), From: base.ReplicaID(u64(rec[16:])), To: base.ReplicaID(u64(rec[24:])),
			FromStore: from, ToStore: to,
			Msg: raftpb.Message{
				Type: raftpb.MessageType(rec[0]), From: u64(rec[16:]), To: u64(rec[24:]), Term: u64(rec[32:]),
				LogTerm: u64(rec[40:]), Index: u64(rec[48:]), Commit: u64(rec[56:]), RejectHint: u64(rec[64:]),
				Reject: rec[1]&msgReject != 0,
			},
		}
		if rec[1]&^(msgReject|msgHasAck) != 0 {
			return msgs, refused, fmt.Errorf("unknown message flags %#x: %w", rec[1], ErrFrame)
		}
		at := messageSize
		if rec[1]&msgHasAck != 0 {
			var err error
			if m.LeaseAck, err = parseAck(rec[at:]); err != nil {
				return msgs, refused, err
			}
			at += ackSize
		}
		if ctx > 0 {
			m.Msg.Context = rec[at : at+ctx : at+ctx]
		}
		rec = rec[at+ctx:]
		first := len(slab)
		for range n {
			size := binary.BigEndian.Uint32(rec[16:])
			if uint64(size) > uint64(len(data)) {
				return msgs, refused, fmt.Errorf("entry of %d bytes, %d left: %w", size, len(data), ErrFrame)
			}
			if rec[20] > byte(raftpb.EntryConfChangeV2) || rec[21]|rec[22]|rec[23] != 0 {
				return msgs, refused, fmt.Errorf("unknown entry type %d: %w", rec[20], ErrFrame)
			}
			e := raftpb.Entry{Term: u64(rec), Index: u64(rec[8:]), Type: raftpb.EntryType(rec[20])}
			if size > 0 {
				e.Data = data[:size:size]
			}
			slab, rec, data = append(slab, e), rec[entrySize:], data[size:]
		}
		if n > 0 {
			m.Msg.Entries = slab[first:len(slab):len(slab)]
		}
		if !raftwire.Sendable(m.Msg.Type) {
			refused++
			continue
		}
		msgs = append(msgs, m)
	}
	if len(data) != 0 {
		return msgs, refused, fmt.Errorf("%d bytes of data belong to no entry: %w", len(data), ErrFrame)
	}
	return msgs, refused, nil
}

// countEntries walks the records of count messages, checks that they fill rec exactly, and returns how many entries
// they name in all.
func countEntries(count uint32, rec []byte) (entries int, err error) {
	for i := range count {
		if len(rec) < messageSize {
			return 0, fmt.Errorf("message %d of %d: %d bytes left, want %d: %w", i, count, len(rec), messageSize, ErrFrame)
		}
		n := binary.BigEndian.Uint32(rec[4:])
		need := messageSize + uint64(binary.BigEndian.Uint16(rec[2:])) + entrySize*uint64(n)
		if rec[1]&msgHasAck != 0 {
			need += ackSize
		}
		if need > uint64(len(rec)) {
			return 0, fmt.Errorf("message %d of %d: %d bytes left, want %d: %w", i, count, len(rec), need, ErrFrame)
		}
		entries += int(n)
		rec = rec[need:]
	}
	if len(rec) != 0 {
		return 0, fmt.Errorf("%d bytes after the last message: %w", len(rec), ErrFrame)
	}
	return entries, nil
}
