package wire

import (
	"bytes"

	"github.com/shardd/shardd/internal/base"
)

// The routing keys below base.KeyspaceRoot.
const (
	keyspaceRootStart = string(rune(base.SpaceUser)) + base.KeyspaceRoot
	keyspaceRootEnd   = string(rune(base.SpaceUser)) + "_etcd0"
)

// KeyspaceRoot returns the span of all keys below base.KeyspaceRoot.
func KeyspaceRoot() Span { return Span{[]byte(keyspaceRootStart), []byte(keyspaceRootEnd)} }

// MeetsKeyspaceRoot reports whether the span has keys below base.KeyspaceRoot.
func (s Span) MeetsKeyspaceRoot() bool {
	return string(s.Start) < keyspaceRootEnd && string(s.End) > keyspaceRootStart
}

// NamesKeyspace reports whether all keys of the span lie below the prefix of one keyspace name, or in the catalog of keyspaces.
// Whoever asks for such a span means the rows of that keyspace. Any other span merely contains them.
func (s Span) NamesKeyspace() bool {
	prefix := base.KeyspaceOf(s.Start)
	return prefix != nil && bytes.Compare(s.End, base.PrefixEnd(prefix)) <= 0
}

// MeetsKeyspaceRoot reports whether a valid operation of a client reads or writes keys below base.KeyspaceRoot.
func (o *Op) MeetsKeyspaceRoot() bool {
	switch opTable[o.Code].operand {
	case rangeEnd:
		return Span{o.Key, o.Value}.MeetsKeyspaceRoot()
	case stepList, claimValue:
		for _, s := range Steps(o.Steps()) {
			if end := s.End(); end == nil && belowKeyspaceRoot(s.Key) || end != nil && (Span{s.Key, end}).MeetsKeyspaceRoot() {
				return true
			}
		}
		return false
	}
	return belowKeyspaceRoot(o.Key)
}

func belowKeyspaceRoot(key []byte) bool {
	return len(key) >= len(keyspaceRootStart) && string(key[:len(keyspaceRootStart)]) == keyspaceRootStart
}

// StepsNameKeyspace reports whether one of the steps deletes a range that names a keyspace.
func StepsNameKeyspace(steps []byte) bool {
	for _, s := range Steps(steps) {
		if s.Code == OpDeleteRange && s.Span().NamesKeyspace() {
			return true
		}
	}
	return false
}

// namedFlag returns the flag that stands for Op.Named, or 0 if the operation has none. It shares its bit with FlagSession in a scan,
// and with FlagTimestamps in a write.
//
// Like FlagLowPriority, the flag exists only on streams to nodes that have announced support for it, and the node removes it on
// arrival.
func (c OpCode) namedFlag() uint8 {
	switch c {
	case OpScan:
		return FlagSession
	case OpDeleteRange, OpBatch, OpTransact:
		return FlagTimestamps
	}
	return 0
}

// MarkNamed sets the flag for Op.Named in the encoded operation at the front of b.
func MarkNamed(b []byte) { b[5] |= codeOf(b).namedFlag() }

// TakeNamed moves the flag for Named out of a decoded operation and out of its encoding raw, and into o.Named.
func (o *Op) TakeNamed(raw []byte) {
	if flag := o.Code.namedFlag(); o.Flags&flag != 0 {
		o.Named, o.Flags = true, o.Flags&^flag
		raw[5] &^= codeOf(raw).namedFlag()
	}
}
