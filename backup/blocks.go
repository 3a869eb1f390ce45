package backup

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"runtime"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/s2"

	"github.com/shardd/shardd/internal/base"
)

// An object is a sequence of blocks. Fixed numbers are big-endian.
//
//	block  u32 length of the body | u32 CRC-32C of the body | body: rows, compressed as one S2 block
//	row    uvarints: bytes shared with the key before, other bytes of the key, bytes of the value, version, expiry | key | value

const (
	blockHeader = 8
	blockBytes  = 60 << 10 // ends a block; S2 is fastest up to 64 KiB
	maxBlock    = 2 * base.MaxValueSize
)

// Row is a row of a backup.
type Row struct {
	Key, Value []byte
	Version    uint64 // 0 only inside a diff: the row was deleted
	Expiry     uint64 // a timestamp; 0: none
}

func (r Row) totals() Totals { return Totals{1, int64(len(r.Key) + len(r.Value)), r.Version} }

func crc(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

func hexSum(sum uint64) string { return fmt.Sprintf("%016x", sum) }

// encoder builds an object in memory.
type encoder struct {
	out, block, key []byte
	size            int // before compression
}

func (e *encoder) reset() { *e = encoder{out: e.out[:0], block: e.block[:0], key: e.key[:0]} }

func (e *encoder) add(r Row) {
	shared := base.CommonPrefix(e.key, r.Key)
	b := e.block
	for _, n := range [...]uint64{uint64(shared), uint64(len(r.Key) - shared), uint64(len(r.Value)), r.Version, r.Expiry} {
		b = binary.AppendUvarint(b, n)
	}
	b = append(append(b, r.Key[shared:]...), r.Value...)
	e.size += len(b) - len(e.block)
	e.block, e.key = b, append(e.key[:shared], r.Key[shared:]...)
	if len(b) >= blockBytes {
		e.endBlock()
	}
}

func (e *encoder) endBlock() {
	if len(e.block) > 0 {
		e.writeBlock()
	}
}

func (e *encoder) writeBlock() {
	if need := blockHeader + s2.MaxEncodedLen(len(e.block)); cap(e.out)-len(e.out) < need {
		more := max(need, min(3*len(e.out), FileBytes+maxBlock-len(e.out)))
		e.out = appendInSteps(make([]byte, 0, len(e.out)+more), e.out)
	}
	room := e.out[len(e.out):cap(e.out)]
	body := s2.Encode(room[blockHeader:], e.block) //lint:ignore SA1019 S2 is the stored format, which its successor does not write
	binary.BigEndian.PutUint32(room, uint32(len(body)))
	binary.BigEndian.PutUint32(room[4:], crc(body))
	e.out, e.block, e.key = e.out[:len(e.out)+blockHeader+len(body)], e.block[:0], e.key[:0]
}

// finish completes e.out, and describes it.
func (e *encoder) finish(path string) Object {
	e.endBlock()
	hash := xxhash.New()
	for step := range slices.Chunk(e.out, writeChunk) {
		_, _ = hash.Write(step) // never fails
		runtime.Gosched()
	}
	return Object{Path: path, Size: int64(len(e.out)), XXH64: hexSum(hash.Sum64())}
}

// appendInSteps is append for a whole file. Go cannot preempt one large copy, so a GC cycle would stop all requests until its end.
func appendInSteps(to, from []byte) []byte {
	for step := range slices.Chunk(from, writeChunk) {
		to = append(to, step...)
		runtime.Gosched()
	}
	return to
}

// decoder reads an object. Each block is checked before its rows are used, and the whole at its end.
type decoder struct {
	row   Row
	valid bool
	err   error

	object            Object
	in                io.ReadCloser
	hash              *xxhash.Digest
	read              int64
	body, block, rest []byte
}

// openObject returns a decoder at the first row. The zero Object has no rows.
func openObject(ctx context.Context, s Storage, o Object) *decoder {
	d := &decoder{object: o, hash: xxhash.New()}
	if o.Path == "" {
		return d
	}
	switch in, err := s.Get(ctx, o.Path); {
	case errors.Is(err, fs.ErrNotExist):
		d.damaged("it is missing")
	case err != nil:
		d.err = err
	default:
		d.in = in
		d.next()
	}
	return d
}

func (d *decoder) close() {
	if d.in != nil {
		_ = d.in.Close() // it was only read
	}
}

func (d *decoder) damaged(format string, args ...any) bool {
	d.err = damaged(d.object.Path, format, args...)
	return false
}

func (d *decoder) next() { d.valid = (len(d.rest) > 0 || d.nextBlock()) && d.nextRow() }

func (d *decoder) nextRow() bool {
	var fields [5]uint64
	b := d.rest
	for i := range fields {
		v, n := binary.Uvarint(b)
		if n <= 0 {
			return d.damaged("a row before byte %d is truncated", d.read)
		}
		fields[i], b = v, b[n:]
	}
	shared, key, value := fields[0], fields[1], fields[2]
	if shared > uint64(len(d.row.Key)) || key > base.MaxKeySize-shared || value > base.MaxValueSize || key+value > uint64(len(b)) {
		return d.damaged("a row before byte %d has invalid lengths", d.read)
	}
	d.row = Row{Key: append(d.row.Key[:shared], b[:key]...), Value: b[key : key+value : key+value], Version: fields[3], Expiry: fields[4]}
	d.rest = b[key+value:]
	return true
}

func (d *decoder) nextBlock() bool {
	at := d.read
	if at >= d.object.Size {
		if more, err := d.in.Read(make([]byte, 1)); errors.Is(err, ErrDamaged) {
			d.err = err
		} else if more > 0 || hexSum(d.hash.Sum64()) != d.object.XXH64 {
			return d.damaged("it does not match the size and checksum in the manifest")
		}
		return false
	}
	if !d.fill(blockHeader) {
		return false
	}
	length, sum := binary.BigEndian.Uint32(d.body), binary.BigEndian.Uint32(d.body[4:])
	if length > maxBlock {
		return d.damaged("the block at byte %d has an invalid length", at)
	}
	if !d.fill(int(length)) {
		return false
	}
	return d.decodeBlock(d.body, sum, at)
}

// decodeBlock checks and decompresses the body of the block at an offset.
func (d *decoder) decodeBlock(body []byte, sum uint32, at int64) bool {
	n, err := s2.DecodedLen(body)
	if err != nil || n > maxBlock || crc(body) != sum {
		return d.damaged("the block at byte %d does not match its checksum", at)
	}
	if d.block, err = s2.Decode(slices.Grow(d.block[:0], n), body); err != nil {
		return d.damaged("the block at byte %d: %v", at, err)
	}
	d.rest = d.block
	return true
}

// fill reads the next n bytes into d.body.
func (d *decoder) fill(n int) bool {
	d.body = slices.Grow(d.body[:0], n)[:n]
	n, err := io.ReadFull(d.in, d.body)
	if d.read += int64(n); err == io.EOF || err == io.ErrUnexpectedEOF {
		return d.damaged("it ends inside a block, after %d of %d bytes", d.read, d.object.Size)
	} else if errors.Is(err, ErrDamaged) {
		d.err = err
		return false
	} else if err != nil {
		d.err = fmt.Errorf("read %s: %w", d.object.Path, err)
		return false
	}
	_, _ = d.hash.Write(d.body) // never fails
	return true
}

// BlockEncoder builds the blocks of a bulk import, which belong to no object. Its zero value is ready for use.
type BlockEncoder struct{ e encoder }

// Add adds a row, and returns the size of the blocks that are complete.
func (b *BlockEncoder) Add(r Row) int {
	b.e.add(r)
	return len(b.e.out)
}

// Take returns the blocks with all rows since its last call. They are valid until the next Add.
func (b *BlockEncoder) Take() []byte {
	b.e.endBlock()
	blocks := b.e.out
	b.e.reset()
	return blocks
}

// EndBlock completes a block, even if that has no rows.
func (b *BlockEncoder) EndBlock() { b.e.writeBlock() }

// BlockDecoder reads the blocks of a BlockEncoder. Its zero value has no rows.
type BlockDecoder struct{ d decoder }

// Load decodes the first of some blocks into the decoder's own memory, and returns the others.
func (b *BlockDecoder) Load(blocks []byte) (others []byte, _ error) {
	b.d.object.Path, b.d.rest, b.d.err = "a batch of rows", nil, nil
	if len(blocks) < blockHeader || int64(binary.BigEndian.Uint32(blocks)) > int64(len(blocks)-blockHeader) {
		return nil, damaged(b.d.object.Path, "it ends inside a block")
	}
	end := blockHeader + int(binary.BigEndian.Uint32(blocks))
	b.d.decodeBlock(blocks[blockHeader:end], binary.BigEndian.Uint32(blocks[4:]), 0)
	return blocks[end:], b.d.err
}

// Next returns the next row of the block, which is valid until the next call, or nil at its end.
func (b *BlockDecoder) Next() (*Row, error) {
	if len(b.d.rest) == 0 || !b.d.nextRow() {
		return nil, b.d.err
	}
	return &b.d.row, nil
}
