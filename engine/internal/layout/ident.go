package layout

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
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

func EncodeIdent(id *Ident) []byte {
	b := append([]byte{V1}, id.Cluster[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(id.Store))
	b = binary.BigEndian.AppendUint64(b, id.Incarnation)
	b = binary.BigEndian.AppendUint32(b, id.Format)
	b = binary.BigEndian.AppendUint32(b, id.FormatMajor)
	b = binary.BigEndian.AppendUint64(b, uint64(id.LongestPromise))
	return SealCRC(b)
}

// DecodeIdent reads the fixed part; Peers and Meta are in their own records.
func DecodeIdent(b []byte) (Ident, error) {
	const what = "store ident"
	body, err := OpenRecord(what, b, identLen-CRCLen, true)
	if err != nil {
		return Ident{}, err
	}
	id := Ident{
		Store: base.StoreID(U64At(body, 17)), Incarnation: U64At(body, 25),
		Format: binary.BigEndian.Uint32(body[33:]), FormatMajor: binary.BigEndian.Uint32(body[37:]),
		LongestPromise: time.Duration(U64At(body, 41)),
	}
	copy(id.Cluster[:], body[1:17])
	if id.Cluster.IsZero() || id.Store == 0 || id.LongestPromise < 0 {
		return Ident{}, fmt.Errorf("%s: invalid cluster id %s, store id %s or lease support period %s: %w",
			what, id.Cluster, id.Store, id.LongestPromise, storeerr.ErrCorrupt)
	}
	return id, nil
}

func EncodePeer(p *PeerRecord) []byte {
	b := binary.BigEndian.AppendUint64([]byte{V1}, p.Incarnation)
	b = binary.BigEndian.AppendUint16(b, uint16(len(p.Addr)))
	b = append(b, p.Addr...)
	return SealCRC(b)
}

func DecodePeer(store base.StoreID, b []byte) (PeerRecord, error) {
	const what = "peer record"
	body, err := OpenRecord(what, b, peerFixedLen-CRCLen, false)
	if err != nil {
		return PeerRecord{}, err
	}
	n := int(binary.BigEndian.Uint16(body[9:]))
	if n > MaxAddrLen || len(body) != peerFixedLen-CRCLen+n {
		return PeerRecord{}, fmt.Errorf("%s of %s: a length of %d bytes is invalid for a %d-byte address: %w",
			what, store, len(b), n, storeerr.ErrCorrupt)
	}
	return PeerRecord{Store: store, Addr: string(body[11:]), Incarnation: U64At(body, 1)}, nil
}

func EncodeMeta(d *base.Descriptor) []byte {
	return SealCRC(d.Append([]byte{V1}))
}

func DecodeMeta(b []byte) (*base.Descriptor, error) {
	const what = "meta descriptor"
	body, err := OpenRecord(what, b, 1, false)
	if err != nil {
		return nil, err
	}
	d, rest, err := base.DecodeDescriptor(body[1:])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", what, err)
	}
	if len(rest) != 0 {
		return nil, fmt.Errorf("%s: %d unexpected bytes after the descriptor: %w", what, len(rest), storeerr.ErrCorrupt)
	}
	return d, nil
}

// MaxAccess is the largest access document, in bytes.
const MaxAccess = 512 << 10

// EncodeAccess returns the record of an access document: u8 version | document | u32 crc.
func EncodeAccess(doc []byte) []byte {
	return SealCRC(append([]byte{V1}, doc...))
}

func DecodeAccess(b []byte) ([]byte, error) {
	const what = "access document"
	body, err := OpenRecord(what, b, 1, false)
	if err != nil {
		return nil, err
	}
	return append([]byte{}, body[1:]...), nil
}

// EncodeCeiling returns the record of a store's ceiling of versions: u8 version | u64 ceiling | u32 crc.
func EncodeCeiling(ceiling uint64) []byte {
	return SealCRC(binary.BigEndian.AppendUint64([]byte{V1}, ceiling))
}

func DecodeCeiling(b []byte) (uint64, error) {
	body, err := OpenRecord("ceiling of versions", b, 1+8, true)
	if err != nil {
		return 0, err
	}
	return U64At(body, 1), nil
}

// Recording says for which archive a store writes change records.
type Recording struct {
	Timeline   uint64 // is never 0
	Start, End string // the routing keys that the archive covers
}

// EncodeRecording returns the record: u8 version | u64 timeline | u16 length of start | start | end | u32 crc.
func EncodeRecording(r *Recording) []byte {
	b := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint64([]byte{V1}, r.Timeline), uint16(len(r.Start)))
	return SealCRC(append(append(b, r.Start...), r.End...))
}

func DecodeRecording(b []byte) (*Recording, error) {
	const what, fixed = "recording for an archive", 1 + 8 + 2
	body, err := OpenRecord(what, b, fixed, false)
	if err != nil {
		return nil, err
	}
	keys, n := body[fixed:], int(binary.BigEndian.Uint16(body[9:]))
	if n > len(keys) {
		return nil, fmt.Errorf("%s is truncated: %w", what, storeerr.ErrCorrupt)
	}
	return &Recording{Timeline: U64At(body, 1), Start: string(keys[:n]), End: string(keys[n:])}, nil
}

// A fence is the tombstone of a store that is permanently gone: all its messages are ignored. A recovery rebuilds the shards that
// have lost their quorum from the surviving replicas. Every store keeps both records itself, because the meta shard may be among
// the lost shards.
//
//	fence     u8 version | u64 recovery | [u64 issued] | u32 crc        (the store is in the key; recovery 0: it was removed)
//	recovery  u8 version | u64 id | u64 coordinator | u8 stage | 32 token | u16 failed | u16 survivors
//	          | u64 stores ... | u32 crc

// RecoveryStage is the progress of a recovery. The numbers are part of the format.
type RecoveryStage uint8

// The stages, in order. The last three are final. During RecoveryFence a recovery can be cancelled without any effect.
const (
	RecoveryFence     RecoveryStage = 1 // the failed stores are being fenced, on every survivor
	RecoveryMeta      RecoveryStage = 2 // the meta shard is being rebuilt
	RecoveryShards    RecoveryStage = 3 // the other shards
	RecoveryDone      RecoveryStage = 4
	RecoveryCancelled RecoveryStage = 5 // cancelled; the fences are lifted
	RecoveryStopped   RecoveryStage = 6 // stopped part of the way; the fences stay
)

// String returns the word that the API uses.
func (s RecoveryStage) String() string {
	names := [...]string{RecoveryFence: "fence", RecoveryMeta: "meta", RecoveryShards: "shards", RecoveryDone: "done",
		RecoveryCancelled: "cancelled", RecoveryStopped: "stopped"}
	if s >= RecoveryFence && int(s) < len(names) {
		return names[s]
	}
	return fmt.Sprintf("stage(%d)", uint8(s))
}

// Ended reports whether nothing is left to do.
func (s RecoveryStage) Ended() bool { return s >= RecoveryDone }

// Recovery is the record of a recovery from lost quorums. A recovery with a higher ID replaces an earlier recovery, whose
// requests are then rejected.
type Recovery struct {
	ID          uint64
	Coordinator base.StoreID // the store that runs the recovery
	Stage       RecoveryStage
	Token       [32]byte       // of the plan that was confirmed
	Failed      []base.StoreID // ascending
	Survivors   []base.StoreID // ascending
}

func CheckRecovery(r *Recovery) error {
	switch {
	case r.ID == 0 || r.Coordinator == 0:
		return fmt.Errorf("invalid recovery id %d or coordinator %s", r.ID, r.Coordinator)
	case r.Stage < RecoveryFence || r.Stage > RecoveryStopped:
		return fmt.Errorf("recovery %d has the invalid stage %s", r.ID, r.Stage)
	case len(r.Failed) == 0 || len(r.Survivors) == 0:
		return fmt.Errorf("recovery %d has %d failed stores and %d survivors, and needs at least one of each",
			r.ID, len(r.Failed), len(r.Survivors))
	case len(r.Failed) > maxFences || len(r.Survivors) > maxFences:
		return fmt.Errorf("recovery %d lists more than %d stores", r.ID, maxFences)
	}
	for _, list := range [][]base.StoreID{r.Failed, r.Survivors} {
		for i, s := range list {
			if s == 0 || i > 0 && s <= list[i-1] {
				return fmt.Errorf("recovery %d: the store ids are out of order", r.ID)
			}
		}
	}
	return nil
}

// Fence says that a store is gone for good.
type Fence struct {
	Store    base.StoreID
	Recovery uint64 // the recovery that gave the store up; 0 if the store was removed from the cluster
	// Issued shuts out the certificates of the store's pod that were issued until this time, in Unix seconds. It is 0 if the store
	// had no such certificate.
	Issued uint64
}

const (
	fenceLen      = 1 + 8 + CRCLen
	recoveryFixed = 1 + 8 + 8 + 1 + 32 + 2 + 2
	maxFences     = 1 << 12 // stores in one list
)

func EncodeFence(f Fence) []byte {
	b := binary.BigEndian.AppendUint64([]byte{V1}, f.Recovery)
	if f.Issued != 0 {
		b = binary.BigEndian.AppendUint64(b, f.Issued)
	}
	return SealCRC(b)
}

func DecodeFence(store base.StoreID, b []byte) (Fence, error) {
	const what = "fence"
	want, hasIssued := fenceLen-CRCLen, len(b) == fenceLen+8
	if hasIssued {
		want += 8
	}
	body, err := OpenRecord(what, b, want, true)
	if err != nil {
		return Fence{}, err
	}
	f := Fence{Store: store, Recovery: U64At(body, 1)}
	if hasIssued {
		f.Issued = U64At(body, 9)
	}
	return f, nil
}

func EncodeRecovery(r *Recovery) []byte {
	b := binary.BigEndian.AppendUint64([]byte{V1}, r.ID)
	b = binary.BigEndian.AppendUint64(b, uint64(r.Coordinator))
	b = append(b, byte(r.Stage))
	b = append(b, r.Token[:]...)
	b = binary.BigEndian.AppendUint16(b, uint16(len(r.Failed)))
	b = binary.BigEndian.AppendUint16(b, uint16(len(r.Survivors)))
	for _, list := range [][]base.StoreID{r.Failed, r.Survivors} {
		for _, s := range list {
			b = binary.BigEndian.AppendUint64(b, uint64(s))
		}
	}
	return SealCRC(b)
}

func DecodeRecovery(b []byte) (*Recovery, error) {
	const what = "recovery record"
	body, err := OpenRecord(what, b, recoveryFixed, false)
	if err != nil {
		return nil, err
	}
	r := &Recovery{
		ID: U64At(body, 1), Coordinator: base.StoreID(U64At(body, 9)), Stage: RecoveryStage(body[17]),
		Token: [32]byte(body[18:50]),
	}
	failed, survivors := int(binary.BigEndian.Uint16(body[50:])), int(binary.BigEndian.Uint16(body[52:]))
	if len(body) != recoveryFixed+8*(failed+survivors) {
		return nil, fmt.Errorf("%s: a length of %d bytes is invalid for %d stores: %w", what, len(b), failed+survivors, storeerr.ErrCorrupt)
	}
	for i := range failed + survivors {
		s := base.StoreID(U64At(body, recoveryFixed+8*i))
		if i < failed {
			r.Failed = append(r.Failed, s)
		} else {
			r.Survivors = append(r.Survivors, s)
		}
	}
	if err := CheckRecovery(r); err != nil {
		return nil, fmt.Errorf("%s: %w: %w", what, err, storeerr.ErrCorrupt)
	}
	return r, nil
}

// A tally is a store's write counter. It grows while the store accepts Raft entries or votes, and the other stores remember it. A
// directory whose counter is behind what a peer remembers is an old copy that has forgotten acknowledgements. The old copy's
// counter may have grown too, so the record also lists, by random id, the process runs in which the counter grew.
//
//	tally  u8 version | u64 count | u16 incarnations | incarnations times: u64 id, u64 count before it | u32 crc      (the store is in the key)

// Tally is a store's write counter, as far as the holder of the record knows it.
type Tally struct {
	Store base.StoreID
	Count uint64
	// Incarnations lists the latest process runs in which the counter grew, oldest first. For another store it has only the latest run.
	Incarnations []Incarnation
}

// Incarnation is one process run of a store, during which the write counter grew starting at From.
type Incarnation struct{ ID, From uint64 }

const (
	tallyFixed      = 1 + 8 + 2 + CRCLen
	incarnationLen  = 8 + 8
	MaxIncarnations = 64
)

// Has reports whether a store's own counter t includes everything that a peer remembers of it. Counts from before the oldest
// listed run cannot be checked, and pass.
func (t *Tally) Has(remembered *Tally) bool {
	if remembered.Count == 0 || len(remembered.Incarnations) == 0 {
		return true
	}
	id := remembered.Incarnations[len(remembered.Incarnations)-1].ID
	i := slices.IndexFunc(t.Incarnations, func(l Incarnation) bool { return l.ID == id })
	switch {
	case i < 0:
		return len(t.Incarnations) >= MaxIncarnations && remembered.Count <= t.Incarnations[0].From
	case i+1 < len(t.Incarnations):
		return remembered.Count <= t.Incarnations[i+1].From
	}
	return remembered.Count <= t.Count
}

func EncodeTally(t *Tally) []byte {
	b := binary.BigEndian.AppendUint64([]byte{V1}, t.Count)
	b = binary.BigEndian.AppendUint16(b, uint16(len(t.Incarnations)))
	for _, l := range t.Incarnations {
		b = binary.BigEndian.AppendUint64(b, l.ID)
		b = binary.BigEndian.AppendUint64(b, l.From)
	}
	return SealCRC(b)
}

func DecodeTally(store base.StoreID, b []byte) (Tally, error) {
	const what = "tally"
	body, err := OpenRecord(what, b, tallyFixed-CRCLen, false)
	if err != nil {
		return Tally{}, err
	}
	t := Tally{Store: store, Count: U64At(body, 1)}
	n := int(binary.BigEndian.Uint16(body[9:]))
	if len(body) != tallyFixed-CRCLen+n*incarnationLen {
		return Tally{}, fmt.Errorf("%s of %s: a length of %d bytes is invalid for %d process runs: %w", what, store, len(b), n, storeerr.ErrCorrupt)
	}
	for i := range n {
		at := tallyFixed - CRCLen + i*incarnationLen
		t.Incarnations = append(t.Incarnations, Incarnation{U64At(body, at), U64At(body, at+8)})
	}
	return t, nil
}

// TallyOf returns what is on record for a store; its Count is 0 if nothing is. Incarnations must not be changed.
func (id *Ident) TallyOf(s base.StoreID) Tally {
	if i, ok := FindTally(id.Tallies, s); ok {
		return id.Tallies[i]
	}
	return Tally{Store: s}
}

func FindTally(all []Tally, s base.StoreID) (int, bool) {
	return slices.BinarySearchFunc(all, s, func(t Tally, s base.StoreID) int { return cmp.Compare(t.Store, s) })
}
