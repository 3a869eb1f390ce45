package wire

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"

	"github.com/shardd/shardd/internal/base"
)

// Stamped puts (docs/design/atomic.md#stamped-keys). The key of such a step is a prefix and a stamp:
//
//	log/ 00117923401236480003 5f0c2a9e41d7b360
//	     version, in decimal  suffix, in hex
//
// The version is that of the commit, so nobody knows the key before. Until then the step carries a placeholder, which has the highest
// version that a stamp can show. The placeholder thus lies behind all rows of the prefix, in the shard that will get the next one. It is
// the same in every retry, so it can anchor a session or a request id like any other key.
//
// Commits in several shards can share a version. The suffix keeps their keys apart: the sender draws 63 random bits for a batch, and adds
// the number of the step. It can then compute the keys from the version alone, which is all that a session records.

const (
	// StampSize is the length of a stamp, in bytes.
	StampSize     = versionDigits + suffixDigits
	versionDigits = len(placeholder)
	suffixDigits  = 16

	// placeholder stands for the version until the commit. Its two zeros keep the stamps in a narrow range of keys.
	placeholder = "00999999999999999999"
	// MaxStamped is the highest version that a stamp can show. Clocks reach it in the year 2453.
	MaxStamped = 999_999_999_999_999_998
)

// Suffixes numbers the stamped puts of one batch.
type Suffixes struct{ last uint64 }

// NewSuffixes returns the suffixes that follow from a random number.
func NewSuffixes(random uint64) Suffixes { return Suffixes{random>>1 | 1} }

// Placeholder returns the Key of the next stamped put under a user's prefix. The error wraps ErrInvalid.
func (s *Suffixes) Placeholder(prefix []byte) ([]byte, error) {
	if most := base.MaxKeySize - StampSize; len(prefix) == 0 || len(prefix) > most {
		return nil, fmt.Errorf("the prefix of a stamped key has %d bytes, but must have 1 to %d: %w", len(prefix), most, ErrInvalid)
	}
	s.last++
	var suffix [suffixDigits / 2]byte
	binary.BigEndian.PutUint64(suffix[:], s.last)
	key := make([]byte, 0, 1+len(prefix)+StampSize)
	key = append(append(append(key, base.SpaceUser), prefix...), placeholder...)
	return hex.AppendEncode(key, suffix[:]), nil
}

// cutStamp divides a key that is long enough for a prefix and a stamp.
func cutStamp(key []byte) (prefix, version []byte, ok bool) {
	n := len(key) - StampSize
	if n < 2 {
		return nil, nil, false
	}
	return key[:n:n], key[n : n+versionDigits], true
}

func isPlaceholder(key []byte) bool {
	_, version, ok := cutStamp(key)
	return ok && string(version) == placeholder
}

// StampedKey returns a copy of a routing key that ends with a stamp or a placeholder, with another version in it.
func StampedKey(key []byte, version uint64) []byte {
	key = bytes.Clone(key)
	_, digits, _ := cutStamp(key)
	version = min(version, MaxStamped)
	for i := range slices.Backward(digits) {
		digits[i], version = '0'+byte(version%10), version/10
	}
	return key
}

// WithoutPlaceholder returns the prefix of a placeholder, and any other key as it is. Use it on candidates for a split key: a shard
// that began at a placeholder could store no row of its prefix.
func WithoutPlaceholder(key []byte) []byte {
	if isPlaceholder(key) {
		return key[:len(key)-StampSize]
	}
	return key
}

// StampsFrom returns the keys with the prefix of a stamped key or placeholder, and with a stamp from a version on. Placeholders lie
// behind them.
func StampsFrom(key []byte, version uint64) Span {
	prefix, _, _ := cutStamp(key)
	return Span{StampedKey(key, version)[:len(prefix)+versionDigits], append(prefix, placeholder...)}
}

// CutsStamps reports whether a shard that begins at bound would own the placeholders of a key's prefix, but not all its stamps from a
// version on.
func CutsStamps(bound, key []byte, version uint64) bool {
	stamps := StampsFrom(key, version)
	return string(stamps.Start) < string(bound) && string(bound) < string(base.PrefixEnd(stamps.End))
}

// WasStamped reports whether a row has got its key from a stamped put, and still has the version of that put.
func WasStamped(key []byte, version uint64) bool {
	_, digits, ok := cutStamp(key)
	n, err := strconv.ParseUint(string(digits), 10, 64)
	return ok && err == nil && n == version
}

// IsStamped reports whether the step is a stamped put.
func (s *Sub) IsStamped() bool { return s.Code.is(stamped) }

// IsIndex reports whether the step stores the key of a stamped put.
func (s *Sub) IsIndex() bool { return opTable[s.Code].operand == placeholderValue }

// ErrIndexUnknown is the error of a read or modification of a row that its own transaction has made an index of a stamped put.
var ErrIndexUnknown = fmt.Errorf("the row holds a stamped key, which is known only after the commit: %w", ErrInvalid)

// Committed returns the put that a valid stamped put or index becomes in a commit with a version, and any other step as it is.
func (s Sub) Committed(version uint64) Sub {
	switch s.Code {
	case OpStampFor:
		s.Code, s.Key = OpPutFor, StampedKey(s.Key, version)
	case OpStampUntil:
		s.Code, s.Key = OpPutUntil, StampedKey(s.Key, version)
	case OpIndexFor:
		s.Code, s.Value = OpPutFor, StampedKey(s.Value, version)[1:]
	case OpIndexUntil:
		s.Code, s.Value = OpPutUntil, StampedKey(s.Value, version)[1:]
	}
	return s
}

// Placeholders returns the keys of the stamped puts among valid steps. They point into the steps.
func Placeholders(steps []byte) (keys [][]byte) {
	for _, s := range Steps(steps) {
		if s.IsStamped() {
			keys = append(keys, s.Key)
		}
	}
	return keys
}

// StampedKeys returns the user keys that the stamped puts among valid steps have written in a commit with a version.
func StampedKeys(steps []byte, version uint64) [][]byte {
	keys := Placeholders(steps)
	for i, key := range keys {
		keys[i] = StampedKey(key, version)[1:]
	}
	return keys
}
