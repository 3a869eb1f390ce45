package layout

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// PeerRecord is what a store remembers about another store: enough to find the peer and to reject its older incarnations.
type PeerRecord struct {
	Store       base.StoreID
	Addr        string // host:port, as it advertised itself; at most 1 KiB
	Incarnation uint64 // highest seen
}

// Ident identifies the store. Peers and Meta are enough to find the meta shard after a restart of the whole cluster.
type Ident struct {
	Cluster        base.ClusterID
	Store          base.StoreID
	Incarnation    uint64        // raised at every start, before the transport runs
	Format         uint32        // FormatVersion, plus one for each version of the cluster after the first; filled in by WriteIdent
	FormatMajor    uint32        // Pebble's format major version; filled in by WriteIdent
	LongestPromise time.Duration // longest lease support ever promised (rule V7)
	Peers          []PeerRecord  // by store id, ascending
	Meta           *base.Descriptor
	Fences         []Fence   // stores that are gone for good, by store id, ascending
	Recovery       *Recovery // the latest recovery from lost quorums; nil if there was none
	Tallies        []Tally   // write counters, including this store's own, by store id, ascending; read-only
}

// The encodings of the store's own records. Each ends in a CRC-32C of all preceding bytes, so that the store's identity does not
// depend on Pebble's checksums alone.
//
//	ident  u8 version | 16 cluster | u64 store | u64 incarnation | u32 format | u32 Pebble format | u64 promise in ns
//	       | u32 crc
//	peer   u8 version | u64 incarnation | u16 length | address | u32 crc      (the store is in the key)
//	meta   u8 version | descriptor | u32 crc
const (
	identLen     = 1 + 16 + 8 + 8 + 4 + 4 + 8 + 4
	peerFixedLen = 1 + 8 + 2 + 4
	MaxAddrLen   = 1 << 10
)

func AppendIdent(b []byte, id *Ident) []byte {
	start := len(b)
	b = append(b, V1)
	b = append(b, id.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(id.Store))
	b = binary.BigEndian.AppendUint64(b, id.Incarnation)
	b = binary.BigEndian.AppendUint32(b, id.Format)
	b = binary.BigEndian.AppendUint32(b, id.FormatMajor)
	b = binary.BigEndian.AppendUint64(b, uint64(id.LongestPromise))
	return append(b[:start], SealCRC(b[start:])...)
}

// DecodeIdent reads the fixed part; Peers and Meta are in their own records.
func DecodeIdent(b []byte) (Ident, error) {
	const what = "store ident"
	body, err := OpenCRC(what, b)
	if err != nil {
		return Ident{}, err
	}
	if len(body) > 0 && body[0] > V1 {
		return Ident{}, fmt.Errorf("%s: layout version %d: %w", what, body[0], base.ErrNewer)
	}
	if err := Check(what, body, identLen-CRCLen, true); err != nil {
		return Ident{}, err
	}
	id := Ident{
		Store: base.StoreID(U64At(body, 17)), Incarnation: U64At(body, 25),
		Format: binary.BigEndian.Uint32(body[33:]), FormatMajor: binary.BigEndian.Uint32(body[37:]),
		LongestPromise: time.Duration(U64At(body, 41)),
	}
	copy(id.Cluster[:], body[1:17])
	if id.Cluster.IsZero() || id.Store == 0 || id.LongestPromise < 0 {
		return Ident{}, fmt.Errorf("%s: cluster %s, store %s, promise %s: %w",
			what, id.Cluster, id.Store, id.LongestPromise, storeerr.ErrCorrupt)
	}
	return id, nil
}

func AppendPeer(b []byte, p *PeerRecord) []byte {
	start := len(b)
	b = append(b, V1)
	b = binary.BigEndian.AppendUint64(b, p.Incarnation)
	b = binary.BigEndian.AppendUint16(b, uint16(len(p.Addr)))
	b = append(b, p.Addr...)
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodePeer(store base.StoreID, b []byte) (PeerRecord, error) {
	const what = "peer record"
	body, err := OpenCRC(what, b)
	if err != nil {
		return PeerRecord{}, err
	}
	if err := Check(what, body, peerFixedLen-CRCLen, false); err != nil {
		return PeerRecord{}, err
	}
	n := int(binary.BigEndian.Uint16(body[9:]))
	if n > MaxAddrLen || len(body) != peerFixedLen-CRCLen+n {
		return PeerRecord{}, fmt.Errorf("%s of %s: %d bytes for an address of %d: %w",
			what, store, len(b), n, storeerr.ErrCorrupt)
	}
	return PeerRecord{Store: store, Addr: string(body[11:]), Incarnation: U64At(body, 1)}, nil
}

func AppendMeta(b []byte, d *base.Descriptor) []byte {
	start := len(b)
	b = d.Append(append(b, V1))
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodeMeta(b []byte) (*base.Descriptor, error) {
	const what = "meta descriptor"
	body, err := OpenCRC(what, b)
	if err != nil {
		return nil, err
	}
	if err := Check(what, body, 1, false); err != nil {
		return nil, err
	}
	d, rest, err := base.DecodeDescriptor(body[1:])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", what, err)
	}
	if len(rest) != 0 {
		return nil, fmt.Errorf("%s: %d bytes after the descriptor: %w", what, len(rest), storeerr.ErrCorrupt)
	}
	return d, nil
}

// MaxAccess is the largest access document, in bytes.
const MaxAccess = 512 << 10

// AppendAccess appends the record of an access document: u8 version | document | u32 crc.
func AppendAccess(b, doc []byte) []byte {
	start := len(b)
	b = append(append(b, V1), doc...)
	return append(b[:start], SealCRC(b[start:])...)
}

func DecodeAccess(b []byte) ([]byte, error) {
	const what = "access document"
	body, err := OpenCRC(what, b)
	if err != nil {
		return nil, err
	}
	if err := Check(what, body, 1, false); err != nil {
		return nil, err
	}
	return append([]byte{}, body[1:]...), nil
}
