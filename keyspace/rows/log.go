package rows

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/internal/wire"
)

// The log of a keyspace is a stream of bytes, which package tail explains. Each group of writes appends a record, which is a sequence of
// puts and deletes of rows:
//
//	length of the key | key | 0 for a delete, or 1 + length of the value | value
//
// The lengths are unsigned varints. The keys lack the keyspace's prefix, because a restore may change that. A record takes one or more
// rows. Each has its offset in the stream in its key, and one of the following bytes before its part of the record.
const (
	logOfData   = 'd'
	logOfUpkeep = 'u' // the record adds no version of a key and no lease; see Upkeep
)

const (
	checkpointSuffix = "yc"
	logSuffix        = "yl"
	// IndexedEnd is the end of the keys that the log may write, without the prefix.
	IndexedEnd = string(rune(tableBirth))
)

// FullKey returns the routing key of a row whose key lacks the prefix.
func (r Tables) FullKey(suffix string) []byte {
	return append(append(make([]byte, 0, len(r.Prefix)+len(suffix)+8), r.Prefix...), suffix...)
}

// ShortSpan returns the part of a span that the log may write, without the prefix.
func (r Tables) ShortSpan(s wire.Span) (start, end string) {
	if suffix, ok := bytes.CutPrefix(s.Start, r.Prefix); ok {
		start = min(string(suffix), IndexedEnd)
	}
	if suffix, ok := bytes.CutPrefix(s.End, r.Prefix); ok {
		return start, min(string(suffix), IndexedEnd)
	}
	return start, IndexedEnd
}

func (r Tables) CheckpointKey() []byte { return r.FullKey(checkpointSuffix) }

// LogKey returns the key of the row that begins at an offset.
func (r Tables) LogKey(offset int64) []byte {
	return binary.BigEndian.AppendUint64(r.FullKey(logSuffix), uint64(offset))
}

// DecodeLogRow returns the offset of a row of the log, and its part of a record.
func (r Tables) DecodeLogRow(row wire.Row) (offset int64, part []byte, err error) {
	number := row.Key[len(r.Prefix)+len(logSuffix):]
	if len(number) != 8 || len(row.Value) < 2 {
		return 0, nil, Damage("a row of the log cannot be decoded")
	}
	return int64(binary.BigEndian.Uint64(number)), row.Value[1:], nil
}

// NewRecord returns a batch whose Steps are a record for PutRecord. It takes only puts and deletes, and cannot be run.
func (r Tables) NewRecord() *Batch { return &Batch{Rows: r, record: true} }

// PutRecord appends a record to the log of h, and returns the offsets of its rows.
func (b *Batch) PutRecord(h *Head, record []byte, addsData bool) (offsets []int64) {
	kind := byte(logOfUpkeep)
	if addsData {
		kind = logOfData
	}
	for part := range slices.Chunk(record, chunkBytes) {
		b.scratch = append(append(b.scratch[:0], kind), part...)
		b.Put(b.Rows.LogKey(h.LogEnd), b.scratch)
		offsets = append(offsets, h.LogEnd)
		h.LogEnd += int64(len(part))
	}
	return offsets
}

// Recycle takes over the buffers of a batch that is no longer used. That batch may be nil.
func (b *Batch) Recycle(old *Batch) {
	if old != nil {
		b.Steps = append(old.Steps[:0], b.Steps...)
		b.scratch = old.scratch
	}
}

func appendWrite(b, key, value []byte, deletes bool) []byte {
	b = append(binary.AppendUvarint(b, uint64(len(key))), key...)
	if deletes {
		return append(b, 0)
	}
	return append(binary.AppendUvarint(b, uint64(len(value)+1)), value...)
}

// DecodeRecords calls visit for the writes of some records, until it meets damage. The value of a delete is nil. Keys and values share
// memory with the records.
func DecodeRecords(records []byte, visit func(key, value []byte)) error {
	d := decode(records)
	for len(d.Rest) > 0 && d.Err == nil {
		key := d.Bytes()
		var value []byte
		if size := d.Uvarint(); size == 1 {
			value = []byte{}
		} else if size > 1 {
			value = slices.Clip(d.Take(int(size - 1)))
		}
		if len(key) == 0 || key[0] >= tableBirth {
			d.Fail("has a key outside the tables")
		}
		if d.Err == nil {
			visit(key, value)
		}
	}
	return d.err("log")
}

// Checkpoint says how far the log is indexed. A checkpoint that others can see is never modified.
type Checkpoint struct {
	// Start is the offset up to which the shards have all writes of the log. The rows of the log begin there.
	Start int64
	// FencingToken is the highest fencing token that an indexer may have used.
	FencingToken uint64
	// Timestamps tiles the keys up to IndexedEnd. A replica that has reached the timestamp of a key has its writes up to Start. 0 is unknown.
	Timestamps feed.Map[uint64]

	RowVersion uint64 // the version of the row itself; not stored
}

// maxCheckpointBytes has room for the timestamps of about a thousand shards. Those of further shards are left out.
const maxCheckpointBytes = 64 << 10

// UnknownTimestamps returns the timestamps of a new checkpoint.
func UnknownTimestamps() feed.Map[uint64] { return feed.Map[uint64]{{End: IndexedEnd}} }

// PutCheckpoint replaces the checkpoint, provided that it has the version in c.
func (b *Batch) PutCheckpoint(c *Checkpoint) {
	value := appendInts(nil, c.Start, int64(c.FencingToken))
	for _, p := range c.Timestamps {
		longer := append(appendInts(value, int64(p.Value), int64(len(p.End))), p.End...)
		if len(longer) > maxCheckpointBytes {
			break
		}
		value = longer
	}
	b.Require(b.Rows.CheckpointKey(), c.RowVersion)
	b.Put(b.Rows.CheckpointKey(), value)
}

// DecodeCheckpoint decodes the row of a checkpoint. If the row is absent or damaged, it returns an empty checkpoint with the error.
func DecodeCheckpoint(row wire.Row) (*Checkpoint, error) {
	d := decode(row.Value)
	c := &Checkpoint{Start: d.Varint(), FencingToken: uint64(d.Varint()), RowVersion: row.Version}
	from := ""
	for len(d.Rest) > 0 && d.Err == nil {
		timestamp := uint64(d.Varint())
		to := string(d.Take(int(d.Varint())))
		if to <= from || to > IndexedEnd {
			d.Fail("has keys out of order")
		}
		c.Timestamps = c.Timestamps.Add(from, to, timestamp)
		from = to
	}
	if c.Start < 0 {
		d.Fail("has a negative offset")
	}
	if d.Err != nil {
		return &Checkpoint{Timestamps: UnknownTimestamps(), RowVersion: row.Version}, d.err("checkpoint")
	}
	c.Timestamps = c.Timestamps.Add(from, IndexedEnd, 0)
	return c, nil
}
