package layout

import (
	"cmp"
	"encoding/binary"
	"errors"

	"github.com/cockroachdb/pebble/v2"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
)

// The first bytes of the keys in the local key space. See the key map in doc.go.
const (
	SpaceLocal byte = 0x01

	SpanApplied  byte = 'a'
	SpanSession  byte = 'c'
	SpanDesc     byte = 'd'
	SpanExpiry   byte = 'e'
	SpanRequest  byte = 'i'
	SpanIDRecord byte = 'm'
	SpanRaft     byte = 'r'
	SpanStore    byte = 's'

	RaftHard      byte = 'h'
	RaftLog       byte = 'l'
	RaftTruncated byte = 't'

	storeAccess    byte = 'a'
	storeRecording byte = 'c'
	StoreFence     byte = 'f'
	storeIdent     byte = 'i'
	storeMeta      byte = 'm'
	StorePeer      byte = 'p'
	storeRecovery  byte = 'q'
	StoreTally     byte = 't'
	storeCeiling   byte = 'v'
)

const (
	ShardKeyLen = 2 + 8          // 0x01 span shard
	StateKeyLen = 2 + 8 + 1      // 0x01 'r' shard 'h' | 't'
	LogKeyLen   = 2 + 8 + 1 + 8  // 0x01 'r' shard 'l' index
	PeerKeyLen  = 3 + 8          // 0x01 's' 'p' | 'f' | 't' store
	DataStart   = base.SpaceUser // first byte of the lowest data family
	DataEnd     = base.SpaceSystem + 1
)

// PutShardKey writes the key of a shard in one of the small spans; dst has shardKeyLen bytes.
func PutShardKey(dst []byte, span byte, shard base.ShardID) {
	_ = dst[ShardKeyLen-1]
	dst[0], dst[1] = SpaceLocal, span
	binary.BigEndian.PutUint64(dst[2:], uint64(shard))
}

// PutStateKey writes the key of a shard's HardState or TruncatedState; dst has stateKeyLen bytes.
func PutStateKey(dst []byte, shard base.ShardID, kind byte) {
	PutShardKey(dst, SpanRaft, shard)
	dst[ShardKeyLen] = kind
}

// PutLogKey writes the key of a raft log entry; dst has logKeyLen bytes.
func PutLogKey(dst []byte, shard base.ShardID, index uint64) {
	PutStateKey(dst, shard, RaftLog)
	binary.BigEndian.PutUint64(dst[StateKeyLen:], index)
}

func ShardKey(span byte, shard base.ShardID) []byte {
	k := make([]byte, ShardKeyLen)
	PutShardKey(k, span, shard)
	return k
}

func StateKey(shard base.ShardID, kind byte) []byte {
	k := make([]byte, StateKeyLen)
	PutStateKey(k, shard, kind)
	return k
}

func LogKey(shard base.ShardID, index uint64) []byte {
	k := make([]byte, LogKeyLen)
	PutLogKey(k, shard, index)
	return k
}

func PeerKey(store base.StoreID) []byte { return storeKey(StorePeer, store) }

func FenceKey(store base.StoreID) []byte { return storeKey(StoreFence, store) }

func storeKey(kind byte, store base.StoreID) []byte {
	k := append(make([]byte, 0, PeerKeyLen), SpaceLocal, SpanStore, kind)
	return binary.BigEndian.AppendUint64(k, uint64(store))
}

func IdentKey() []byte    { return []byte{SpaceLocal, SpanStore, storeIdent} }
func MetaKey() []byte     { return []byte{SpaceLocal, SpanStore, storeMeta} }
func RecoveryKey() []byte { return []byte{SpaceLocal, SpanStore, storeRecovery} }

// SpanBounds returns the bounds of one span of the local space.
func SpanBounds(span byte) (lo, hi []byte) {
	return []byte{SpaceLocal, span}, []byte{SpaceLocal, span + 1}
}

// ShardSpan returns the bounds of everything that one shard has in a span of the local space.
func ShardSpan(span byte, shard base.ShardID) (lo, hi []byte) {
	lo, hi = ShardKey(span, shard), ShardKey(span, shard+1)
	if shard+1 == 0 {
		_, hi = SpanBounds(span)
	}
	return lo, hi
}

// IsDataKey reports whether the key is a row of a shard, as opposed to one of the engine's own records.
func IsDataKey(k []byte) bool {
	return len(k) > 0 && k[0] >= DataStart && k[0] < DataEnd
}

func TallyKey(s base.StoreID) []byte { return storeKey(StoreTally, s) }

func AccessKey() []byte { return []byte{SpaceLocal, SpanStore, storeAccess} }

// CeilingKey is the key of the store's ceiling of versions.
func CeilingKey() []byte { return []byte{SpaceLocal, SpanStore, storeCeiling} }

// RecordingKey is the key of the store's Recording.
func RecordingKey() []byte { return []byte{SpaceLocal, SpanStore, storeRecording} }

// OwnsData reports whether the range lies within the data families and is not inverted.
func OwnsData(d *base.Descriptor) bool {
	return IsDataKey(d.Start) && string(d.Start) < string(d.End) && string(d.End) <= string([]byte{DataEnd})
}

// Expiring is an entry of the expiry index.
type Expiring struct {
	Expiry uint64
	Key    []byte
}

const ExpiringFixedLen = 2 + 8

// ExpiryKey returns the key of x in the expiry index.
func ExpiryKey(x Expiring) []byte {
	k := append(make([]byte, 0, ExpiringFixedLen+len(x.Key)), SpaceLocal, SpanExpiry)
	return append(binary.BigEndian.AppendUint64(k, x.Expiry), x.Key...)
}

// ExpiryIncompleteKey returns the key whose presence means that the expiry index has lost entries to corruption.
func ExpiryIncompleteKey() []byte { return []byte{SpaceLocal, SpanExpiry} }

// GetRecord reads one small record; ok is false if it does not exist. The value is a copy.
func GetRecord(db pebble.Reader, key []byte) (value []byte, ok bool, err error) {
	v, closer, err := db.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, storeerr.FromPebble(err)
	}
	value = append(make([]byte, 0, len(v)), v...)
	return value, true, storeerr.FromPebble(closer.Close())
}

// Each calls f for every record in [lo, hi), in key order, until f fails. f must not keep its arguments.
func Each(db pebble.Reader, lo, hi []byte, f func(key, value []byte) error) error {
	it, err := db.NewIter(&pebble.IterOptions{LowerBound: lo, UpperBound: hi})
	if err != nil {
		return storeerr.FromPebble(err)
	}
	for ok := it.First(); ok; ok = err == nil && it.Next() {
		var value []byte
		if value, err = it.ValueAndErr(); err == nil {
			err = f(it.Key(), value)
		}
	}
	return storeerr.FromPebble(cmp.Or(err, it.Close()))
}
