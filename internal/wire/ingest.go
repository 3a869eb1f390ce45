package wire

import (
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
)

const (
	ingestVersion = 1
	ingestFixed   = 1 + 5*8 + 4
)

// Ingest fills an empty span with rows that each replica has staged as tables. Without rows it only raises the shard's stamp.
type Ingest struct {
	ID          uint64 // of the staged tables
	Version     uint64 // of all rows
	Now         uint64 // the time of the proposal, as a stamp; the shard's stamp rises to it too
	Rows, Bytes uint64 // Bytes of keys and values
	Span        Span
}

// Append encodes the body at the end of buf: u8 layout version | the five numbers as u64 | u32 length of start | start | end.
func (c *Ingest) Append(buf []byte) []byte {
	buf = append(buf, ingestVersion)
	for _, n := range [...]uint64{c.ID, c.Version, c.Now, c.Rows, c.Bytes} {
		buf = binary.BigEndian.AppendUint64(buf, n)
	}
	buf = binary.BigEndian.AppendUint32(buf, uint32(len(c.Span.Start)))
	return append(append(buf, c.Span.Start...), c.Span.End...)
}

// DecodeIngest reads the whole body of an EntryIngest. The result points into it. Errors wrap base.ErrCorrupt or base.ErrNewer.
func DecodeIngest(body []byte) (c Ingest, _ error) {
	if len(body) > 0 && body[0] > ingestVersion {
		return c, fmt.Errorf("ingest of layout %d: %w", body[0], base.ErrNewer)
	}
	if len(body) < ingestFixed || body[0] != ingestVersion {
		return c, fmt.Errorf("ingest of %d bytes has no header: %w", len(body), base.ErrCorrupt)
	}
	for i, n := range [...]*uint64{&c.ID, &c.Version, &c.Now, &c.Rows, &c.Bytes} {
		*n = binary.BigEndian.Uint64(body[1+8*i:])
	}
	n, keys := uint64(binary.BigEndian.Uint32(body[ingestFixed-4:])), body[ingestFixed:]
	if n > uint64(len(keys)) || c.Rows > 0 && string(keys[:n]) >= string(keys[n:]) {
		return c, fmt.Errorf("ingest without a span: %w", base.ErrCorrupt)
	}
	c.Span = Span{keys[:n:n], keys[n:]}
	return c, nil
}
