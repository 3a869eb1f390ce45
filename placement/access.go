package placement

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

const (
	// MaxAccess bounds the text of the access document, in bytes.
	MaxAccess = 256 << 10
	maxAuthor = 1024
)

// Access is the record of the access document, as people wrote it. Package access knows what it means. Nodes keep the same
// bytes on their disks.
type Access struct {
	// Version rises with each change. 0 means that there is no document.
	Version uint64
	YAML    string
	// By says who applied it, and UnixMS when, by the clock of the meta leader. Both are only shown to people.
	By     string
	UnixMS uint64
}

// Append encodes: u8 version | u64 version | u64 unix ms | text by | u32 length | yaml.
func (a *Access) Append(buf []byte) []byte {
	buf = binary.BigEndian.AppendUint64(append(buf, recordVersion), a.Version)
	buf = appendText(binary.BigEndian.AppendUint64(buf, a.UnixMS), a.By)
	return append(binary.BigEndian.AppendUint32(buf, uint32(len(a.YAML))), a.YAML...)
}

// DecodeAccess is the reverse of Append; errors wrap base.ErrCorrupt.
func DecodeAccess(b []byte) (Access, error) {
	r := newReader("access record", b)
	a := Access{Version: r.u64(), UnixMS: r.u64(), By: r.text()}
	a.YAML = string(r.Take(r.u32()))
	if err := r.end(); err != nil {
		return Access{}, err
	}
	if a.Version == 0 || len(a.YAML) > MaxAccess {
		return Access{}, fmt.Errorf("access record has the invalid version %d or size of %d bytes: %w",
			a.Version, len(a.YAML), base.ErrCorrupt)
	}
	return a, nil
}

// Access returns the access document; version 0 if there is none.
func (d *Directory) Access(ctx context.Context) (Access, error) {
	a, _, err := getRecord(ctx, d.kv, accessKey(), DecodeAccess)
	return a, err
}

// UpdateAccess replaces the access document by what change makes of the present one, which has version 0 if there is none.
// change sets the next version. If it returns an equal record, nothing is written.
func (d *Directory) UpdateAccess(ctx context.Context, change func(now Access) (Access, error)) (Access, error) {
	var out Access
	err := d.retry(ctx, "change the access document", func() ([]wire.Sub, error) {
		now, ver, err := getRecord(ctx, d.kv, accessKey(), DecodeAccess)
		if err != nil {
			return nil, err
		}
		if out, err = change(now); err != nil || out == now {
			return nil, err
		}
		if out.Version <= now.Version || len(out.YAML) > MaxAccess || len(out.By) > maxAuthor {
			return nil, fmt.Errorf("cannot store access document version %d after version %d with a size of %d bytes: %w",
				out.Version, now.Version, len(out.YAML), ErrInvalid)
		}
		return replace(accessKey(), ver, out.Append(nil)), nil
	})
	return out, err
}
