package etcdapi

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/shardd/shardd/internal/budget"
	"github.com/shardd/shardd/keyspace/spool"
)

// A response that is too large for memory arrives at the port as an encoded message in a temporary file. gRPC takes a message only as
// a whole, but it takes it as a list of buffers, and looks at each buffer only when the client has room for it. The port therefore
// gives it buffers that read their block of the file at that moment. The JSON gateway converts the file one key at a time.

// spooledResponse is a response in a file, on its way to a client.
type spooledResponse struct {
	message *spool.Message
	unread  *budget.Unread
	conn    *conn
	call    context.Context
	// Unless gRPC can send lazy blocks, the response is read as a whole, if its memory could be reserved.
	lazy, reserved bool

	unfreed atomic.Int64 // the references that gRPC has to its blocks
	queued  atomic.Bool  // gRPC has given up the first of them

	mu sync.Mutex
	// recent holds the last even and the last odd block that gRPC has read, because one frame can span two blocks.
	recent [2]struct {
		index int64
		data  []byte
	}
}

// keepSpooled takes over a message, and returns what to pass to gRPC or to the gateway.
func (s *Server) keepSpooled(c *call, m *spool.Message) *spooledResponse {
	r := &spooledResponse{message: m, conn: c.conn, call: c.Context, lazy: s.sendsLazily()}
	memory := s.unread.Account("").Reservation()
	if !r.lazy {
		r.reserved = memory.Resize(m.Size())
	}
	r.unread = s.track(c, func() {
		m.Close()
		memory.Release()
	})
	return r
}

// sendUncompressed keeps gRPC from compressing the responses of a call, which it would do in memory. It must precede the first one.
func sendUncompressed(ctx context.Context) {
	_ = grpc.SetSendCompressor(ctx, encoding.Identity) // it fails only for the gateway, which never compresses
}

// ReadAt implements io.ReaderAt. A part of the response may have been sent already, and gRPC cannot be told of an error. So after
// an error, ReadAt closes the connection before it returns.
func (r *spooledResponse) ReadAt(p []byte, offset int64) (int, error) {
	r.unread.Progress()
	n, err := r.message.ReadAt(p, offset)
	if err != nil {
		_ = r.conn.Close() // it may be closed already
	}
	return n, err
}

// portCodec is the codec of the port's gRPC servers.
type portCodec struct{ encoding.CodecV2 }

// Marshal implements encoding.CodecV2.
func (c portCodec) Marshal(v any) (mem.BufferSlice, error) {
	r, ok := v.(*spooledResponse)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	switch size := r.message.Size(); {
	case r.lazy:
		blocks := lazyBlocks(r, size)
		r.unfreed.Store(int64(len(blocks)))
		return blocks, nil
	case !r.reserved:
		r.Release()
		return nil, fmt.Errorf("the response of %d MiB does not fit in memory, and gRPC %s cannot send it from a file: read fewer keys "+
			"at once, or build the program with the gRPC that Shardd requires", size>>20, grpc.Version)
	}
	data := make([]byte, r.message.Size(), max(r.message.Size(), spool.BlockBytes)) // gRPC would not give a small buffer back
	if _, err := r.ReadAt(data, 0); err != nil {
		r.Release()
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(&data, releasingPool{release: r.Release})}, nil
}

// releasingPool learns when gRPC has finished with a buffer.
type releasingPool struct {
	mem.NopBufferPool
	release func()
}

// Put implements mem.BufferPool.
func (p releasingPool) Put(*[]byte) { p.release() }

func (r *spooledResponse) block(index int64) []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	slot := &r.recent[index%2]
	if slot.data == nil || slot.index != index {
		slot.index, slot.data = index, make([]byte, min(spool.BlockBytes, r.message.Size()-index*spool.BlockBytes))
		_, _ = r.ReadAt(slot.data, index*spool.BlockBytes) // after an error, the connection is closed and sends nothing more
	}
	return slot.data
}

func (r *spooledResponse) ref() { r.unfreed.Add(1) }

// free deletes the file after the last reference. If the call has ended by the first Free, gRPC may have dropped the message
// without freeing it; see rpc.Held.
func (r *spooledResponse) free() {
	first := !r.queued.Swap(true)
	if first && r.call.Err() != nil {
		r.unread.Abandon()
	}
	if r.unfreed.Add(-1) == 0 {
		r.unread.Release()
	}
}

// writeJSON writes the response as the gateway would write a message of that type.
func (r *spooledResponse) writeJSON(w io.Writer, kind protoreflect.MessageType) error {
	const buffer = 32 << 10
	c := jsonConverter{
		in: bufio.NewReaderSize(io.NewSectionReader(r, 0, r.message.Size()), buffer), out: bufio.NewWriterSize(w, buffer),
	}
	if err := c.convert(kind.New(), r.message.Size()); err != nil {
		return err
	}
	return c.out.Flush()
}

// jsonConverter turns an encoded message of any size into JSON. The items of each list must be adjacent in the encoding.
type jsonConverter struct {
	in     *bufio.Reader
	offset int64 // of the next byte of in
	out    *bufio.Writer
}

// wholeJSONBytes is the size up to which a message is converted in one piece.
const wholeJSONBytes = 64 << 10

// convert converts the next size bytes, which encode a message of the type of empty. It converts the nested messages of a large
// message one by one, and then all other fields together.
func (c *jsonConverter) convert(empty protoreflect.Message, size int64) error {
	if size <= wholeJSONBytes {
		encoded, err := c.read(nil, size)
		if err != nil {
			return err
		}
		text, err := toJSON(empty, encoded)
		if err == nil {
			_, err = c.out.Write(text)
		}
		return err
	}
	// out remembers an error, and the last write returns it.
	var others []byte
	var last protoreflect.FieldDescriptor
	_ = c.out.WriteByte('{')
	for end := c.offset + size; c.offset < end; {
		field, length, err := c.nextNested(empty.Descriptor(), &others)
		if err != nil {
			return err
		} else if field == nil {
			continue
		}
		c.separate(last, field)
		last = field
		nested := empty.NewField(field)
		if field.IsList() {
			nested = nested.List().NewElement()
		}
		if err := c.convert(nested.Message(), length); err != nil {
			return err
		}
	}
	text, err := toJSON(empty, others)
	if err != nil {
		return err
	}
	if last != nil && last.IsList() {
		_ = c.out.WriteByte(']')
	}
	if last != nil && len(others) > 0 {
		_ = c.out.WriteByte(',')
	}
	_, err = c.out.Write(text[1:]) // without its opening brace
	return err
}

// separate writes what stands between the value of the last field, which may be nil, and that of the next one.
func (c *jsonConverter) separate(last, next protoreflect.FieldDescriptor) {
	if last != nil && last != next && last.IsList() {
		_ = c.out.WriteByte(']')
	}
	if last != nil {
		_ = c.out.WriteByte(',')
	}
	if last == next {
		return
	}
	fmt.Fprintf(c.out, "%q:", next.Name())
	if next.IsList() {
		_ = c.out.WriteByte('[')
	}
}

// nextNested reads the beginning of the next field. If that is a nested message, nextNested returns the field and the length of its
// value. Otherwise it appends the whole field to others, and returns nil. etcd's responses have no numbers of a fixed width.
func (c *jsonConverter) nextNested(of protoreflect.MessageDescriptor, others *[]byte) (protoreflect.FieldDescriptor, int64, error) {
	tag, err := c.readVarint()
	if err != nil {
		return nil, 0, err
	}
	value, err := c.readVarint()
	if err != nil {
		return nil, 0, err
	}
	number, wireType := protowire.DecodeTag(tag)
	if field := of.Fields().ByNumber(number); field != nil && field.Message() != nil {
		return field, int64(value), nil
	}
	*others = protowire.AppendVarint(protowire.AppendVarint(*others, tag), value)
	if wireType == protowire.BytesType {
		*others, err = c.read(*others, int64(value))
	}
	return nil, 0, err
}

func (c *jsonConverter) readVarint() (uint64, error) {
	v, err := binary.ReadUvarint(c.in)
	c.offset += int64(protowire.SizeVarint(v))
	return v, err
}

// read appends the next n bytes to b.
func (c *jsonConverter) read(b []byte, n int64) ([]byte, error) {
	b = append(b, make([]byte, n)...)
	_, err := io.ReadFull(c.in, b[len(b)-int(n):])
	c.offset += n
	return b, err
}

func toJSON(empty protoreflect.Message, encoded []byte) ([]byte, error) {
	m := empty.Interface()
	if err := proto.Unmarshal(encoded, m); err != nil {
		return nil, err
	}
	return jsonFormat.Marshal(m)
}
