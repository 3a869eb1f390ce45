package layout

import (
	"encoding/binary"
	"errors"
	"fmt"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/engine/internal/storeerr"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
)

// The encodings of replica state. Numbers are big-endian, and the layout version comes first:
//
//	IDRecord        u8 version | u64 replica | u64 next replica
//	HardState       u8 version | u64 term | u64 vote | u64 commit
//	TruncatedState  u8 version 2 | u64 index | u64 term | conf      (version 1 had no conf)
//	AppliedState    u8 version 2 | u64 index | u64 term | u64 timestamp | u64 put bytes | u64 put ops | u64 delete ops
//	                u8 parts | freeze iff parts & 1 | merges iff parts & 2 | u64 end since iff parts & 4
//	                atomic iff parts & 8 | requests iff parts & 16 | conf
//	                (version 1 had no parts, and no byte for them)
//	freeze          u64 merge | u64 into | u64 into conf | u64 into version | u64 index
//	merges          u64 forgotten | u8 count | count x { u64 merge | u64 shard | u64 version | u8 committed }
//	atomic          u64 session floor | u64 seal floor | u32 sessions | u32 parts
//	requests        u32 rotations | u8 generations
//	conf            u8 auto leave | u8 voters | u8 learners | u8 outgoing voters | u8 next learners | u64 ids ...
//	log entry       u8 version | u8 type | u64 term | data            (the index is in the key)
//	value           u8 version | u8 flags | u64 timestamp | u64 expiry iff flags & 0x80 | user bytes
//
// Descriptors are encoded by package base. A decoder accepts only what an encoder writes or once wrote, so each value has one
// encoding per version.
const (
	V1 = 1
	V2 = 2

	IDRecordLen     = 1 + 8 + 8
	HardLen         = 1 + 8 + 8 + 8
	truncLenV1      = 1 + 8 + 8
	confFixedLen    = 5
	appliedFixedLen = 1 + 6*8
	freezeLen       = 5 * 8
	atomicLen       = 3 * 8
	requestsLen     = 4 + 1
	replayFixedLen  = 2*8 + 2*2 // both epochs, and the lengths of the closed span's bounds
	mergesFixedLen  = 8 + 1
	mergeLen        = 3*8 + 1
	EntryHeaderLen  = 1 + 1 + 8
	ValueHeaderLen  = 1 + 1 + 8
	valueExpiryLen  = 8

	FlagExpiry uint8 = 0x80

	partFreeze byte = 1
	partMerges byte = 2
	partEnd    byte = 4
	partAtomic byte = 8

	partRequests byte = 16
	partReplay   byte = 32
	partIntent   byte = 64 // stored before partReplay

	partRestoring byte = 128 // written from clusterversion.V8 on, and stored before partReplay
)

// Check verifies that b has layout version 1 and want bytes. If exact is false, b may be longer.
func Check(what string, b []byte, want int, exact bool) error {
	return checkVersion(what, b, V1, want, exact)
}

// checkVersion is checkLayout for the newest version of a layout that has several.
func checkVersion(what string, b []byte, version byte, want int, exact bool) error {
	if len(b) == 0 {
		return fmt.Errorf("%s: empty: %w", what, storeerr.ErrCorrupt)
	}
	if err := base.CheckLayout(what, b[0], version, version); err != nil {
		return err
	}
	if len(b) < want || (exact && len(b) != want) {
		return fmt.Errorf("%s: %d bytes, want %d: %w", what, len(b), want, storeerr.ErrCorrupt)
	}
	return nil
}

func U64At(b []byte, at int) uint64 { return binary.BigEndian.Uint64(b[at:]) }

func PutIDRecord(dst []byte, m IDRecord) {
	_ = dst[IDRecordLen-1]
	dst[0] = V1
	binary.BigEndian.PutUint64(dst[1:], uint64(m.ReplicaID))
	binary.BigEndian.PutUint64(dst[9:], uint64(m.NextReplicaID))
}

func DecodeIDRecord(b []byte) (IDRecord, error) {
	if err := Check("replica mark", b, IDRecordLen, true); err != nil {
		return IDRecord{}, err
	}
	m := IDRecord{ReplicaID: base.ReplicaID(U64At(b, 1)), NextReplicaID: base.ReplicaID(U64At(b, 9))}
	if err := CheckIDRecord(m); err != nil {
		return IDRecord{}, fmt.Errorf("%w: %w", err, storeerr.ErrCorrupt)
	}
	return m, nil
}

func PutHard(dst []byte, h raftpb.HardState) {
	_ = dst[HardLen-1]
	dst[0] = V1
	binary.BigEndian.PutUint64(dst[1:], h.Term)
	binary.BigEndian.PutUint64(dst[9:], h.Vote)
	binary.BigEndian.PutUint64(dst[17:], h.Commit)
}

func DecodeHard(b []byte) (raftpb.HardState, error) {
	if err := Check("hard state", b, HardLen, true); err != nil {
		return raftpb.HardState{}, err
	}
	return raftpb.HardState{Term: U64At(b, 1), Vote: U64At(b, 9), Commit: U64At(b, 17)}, nil
}

func TruncLen(t *TruncatedState) int { return truncLenV1 + confLen(&t.Conf) }

// PutTruncated fills dst, which has truncLen bytes.
func PutTruncated(dst []byte, t *TruncatedState) {
	_ = dst[truncLenV1-1]
	dst[0] = V2
	binary.BigEndian.PutUint64(dst[1:], t.Index)
	binary.BigEndian.PutUint64(dst[9:], t.Term)
	putConf(dst[truncLenV1:], &t.Conf)
}

func DecodeTruncated(b []byte) (TruncatedState, error) {
	const what = "truncated state"
	v1 := len(b) > 0 && b[0] == V1
	var err error
	if v1 {
		err = Check(what, b, truncLenV1, true)
	} else {
		err = checkVersion(what, b, V2, truncLenV1, false)
	}
	if err != nil {
		return TruncatedState{}, err
	}
	t := TruncatedState{Index: U64At(b, 1), Term: U64At(b, 9)}
	if !v1 {
		t.Conf, err = decodeConf(what, b[truncLenV1:])
	}
	return t, err
}

// maxConfIDs bounds each list of a ConfState, so that a count fits its byte.
const maxConfIDs = 255

func CheckConf(c *raftpb.ConfState) error {
	for _, ids := range [][]uint64{c.Voters, c.Learners, c.VotersOutgoing, c.LearnersNext} {
		if len(ids) > maxConfIDs {
			return fmt.Errorf("configuration with %d replicas in one list; the limit is %d", len(ids), maxConfIDs)
		}
	}
	return nil
}

func confLen(c *raftpb.ConfState) int {
	return confFixedLen + 8*(len(c.Voters)+len(c.Learners)+len(c.VotersOutgoing)+len(c.LearnersNext))
}

// putConf fills dst, which has confLen bytes.
func putConf(dst []byte, c *raftpb.ConfState) {
	_ = dst[confFixedLen-1]
	dst[0] = 0
	if c.AutoLeave {
		dst[0] = 1
	}
	at := 1
	lists := [...][]uint64{c.Voters, c.Learners, c.VotersOutgoing, c.LearnersNext}
	for _, ids := range lists {
		dst[at] = byte(len(ids))
		at++
	}
	for _, ids := range lists {
		for _, id := range ids {
			binary.BigEndian.PutUint64(dst[at:], id)
			at += 8
		}
	}
}

// decodeConf reads a configuration that takes all of b.
func decodeConf(what string, b []byte) (c raftpb.ConfState, err error) {
	if len(b) < confFixedLen {
		return c, fmt.Errorf("%s: %d bytes of configuration, want %d: %w", what, len(b), confFixedLen, storeerr.ErrCorrupt)
	}
	if b[0] > 1 {
		return c, fmt.Errorf("%s: the auto-leave flag is %d, want 0 or 1: %w", what, b[0], storeerr.ErrCorrupt)
	}
	counts := b[1:confFixedLen]
	total := int(counts[0]) + int(counts[1]) + int(counts[2]) + int(counts[3])
	if want := confFixedLen + 8*total; len(b) != want {
		return c, fmt.Errorf("%s: %d bytes of configuration, want %d: %w", what, len(b), want, storeerr.ErrCorrupt)
	}
	c.AutoLeave = b[0] == 1
	at := confFixedLen
	lists := [...]*[]uint64{&c.Voters, &c.Learners, &c.VotersOutgoing, &c.LearnersNext}
	for i, ids := range lists {
		for range counts[i] {
			*ids = append(*ids, U64At(b, at))
			at += 8
		}
	}
	return c, nil
}

func AppliedLen(a *AppliedState) int {
	n := appliedFixedLen + 1 + confLen(&a.Conf)
	if a.Freeze != nil {
		n += freezeLen
	}
	if hasMerges(a) {
		n += mergesFixedLen + len(a.Merges)*mergeLen
	}
	if a.EndSince > 0 {
		n += 8
	}
	if hasAtomic(&a.Atomic) {
		n += atomicLen
	}
	if hasRequests(&a.Atomic) {
		n += requestsLen
	}
	if a.Atomic.OpenIntent != 0 {
		n += 8
	}
	if a.Atomic.Restoring != "" {
		n += 4 + len(a.Atomic.Restoring)
	}
	if t := &a.Atomic; t.ReplayEpoch != 0 {
		n += replayFixedLen + len(t.Closed.Start) + len(t.Closed.End)
	}
	return n
}

func hasAtomic(t *Atomic) bool {
	return t.SessionFloor|t.SealFloor != 0 || t.Sessions|t.Participants != 0
}

func hasRequests(t *Atomic) bool { return t.Rotations != 0 || t.Generations != 0 }

func hasMerges(a *AppliedState) bool { return len(a.Merges) > 0 || a.MergesForgotten > 0 }

func CheckApplied(a *AppliedState) error {
	if len(a.Merges) > MaxMerges {
		return fmt.Errorf("%d decided merges; the limit is %d", len(a.Merges), MaxMerges)
	}
	return CheckConf(&a.Conf)
}

// PutApplied fills dst, which has appliedLen bytes.
func PutApplied(dst []byte, a *AppliedState) {
	_ = dst[appliedFixedLen]
	dst[0] = V2
	at := 1
	put := func(vs ...uint64) {
		for _, v := range vs {
			binary.BigEndian.PutUint64(dst[at:], v)
			at += 8
		}
	}
	put(a.Index, a.Term, a.Timestamp, a.Stats.PutBytes, a.Stats.PutOps, a.Stats.DeleteOps)
	parts := &dst[at]
	*parts = 0
	at++
	if f := a.Freeze; f != nil {
		*parts |= partFreeze
		put(f.ID, uint64(f.Into), f.IntoEpoch.ConfVer, f.IntoEpoch.Version, f.Index)
	}
	if hasMerges(a) {
		*parts |= partMerges
		put(a.MergesForgotten)
		dst[at] = byte(len(a.Merges))
		at++
		for _, m := range a.Merges {
			put(m.ID, uint64(m.Shard), m.Version)
			dst[at] = 0
			if m.Committed {
				dst[at] = 1
			}
			at++
		}
	}
	if a.EndSince > 0 {
		*parts |= partEnd
		put(a.EndSince)
	}
	if t := &a.Atomic; hasAtomic(t) {
		*parts |= partAtomic
		put(t.SessionFloor, t.SealFloor, uint64(t.Sessions)<<32|uint64(t.Participants))
	}
	if t := &a.Atomic; hasRequests(t) {
		*parts |= partRequests
		binary.BigEndian.PutUint32(dst[at:], t.Rotations)
		dst[at+4] = t.Generations
		at += requestsLen
	}
	if a.Atomic.OpenIntent != 0 {
		*parts |= partIntent
		put(a.Atomic.OpenIntent)
	}
	if keys := a.Atomic.Restoring; keys != "" {
		*parts |= partRestoring
		binary.BigEndian.PutUint32(dst[at:], uint32(len(keys)))
		at += 4 + copy(dst[at+4:], keys)
	}
	if t := &a.Atomic; t.ReplayEpoch != 0 {
		*parts |= partReplay
		put(t.ReplayEpoch, t.Closed.Epoch)
		for _, bound := range [...]string{t.Closed.Start, t.Closed.End} {
			binary.BigEndian.PutUint16(dst[at:], uint16(len(bound)))
			at += 2 + copy(dst[at+2:], bound)
		}
	}
	putConf(dst[at:], &a.Conf)
}

func DecodeApplied(b []byte) (AppliedState, error) {
	const what = "applied state"
	v1 := len(b) > 0 && b[0] == V1
	var err error
	if v1 {
		err = Check(what, b, appliedFixedLen, false)
	} else {
		err = checkVersion(what, b, V2, appliedFixedLen+1, false)
	}
	if err != nil {
		return AppliedState{}, err
	}
	a := AppliedState{
		Index: U64At(b, 1), Term: U64At(b, 9), Timestamp: U64At(b, 17),
		Stats: Stats{PutBytes: U64At(b, 25), PutOps: U64At(b, 33), DeleteOps: U64At(b, 41)},
	}
	rest := b[appliedFixedLen:]
	if !v1 {
		if rest, err = decodeParts(what, &a, rest); err != nil {
			return AppliedState{}, err
		}
	}
	if a.Conf, err = decodeConf(what, rest); err != nil {
		return AppliedState{}, err
	}
	return a, nil
}

// decodeParts reads the parts that most shards do not have, and returns what follows them. All bits of the first byte are
// taken, so another part needs a new layout version.
func decodeParts(what string, a *AppliedState, b []byte) (rest []byte, err error) {
	fail := func(why string) ([]byte, error) { return nil, fmt.Errorf("%s: %s: %w", what, why, storeerr.ErrCorrupt) }
	parts, b := b[0], b[1:]
	if parts&partFreeze != 0 {
		if len(b) < freezeLen {
			return fail("the freeze record is truncated")
		}
		a.Freeze = &Freeze{
			ID: U64At(b, 0), Into: base.ShardID(U64At(b, 8)),
			IntoEpoch: base.Epoch{ConfVer: U64At(b, 16), Version: U64At(b, 24)}, Index: U64At(b, 32),
		}
		b = b[freezeLen:]
	}
	if parts&partMerges != 0 {
		if b, err = decodeMerges(a, b); err != nil {
			return fail(err.Error())
		}
	}
	if parts&partEnd != 0 {
		if len(b) < 8 || U64At(b, 0) == 0 {
			return fail("the EndSince field is truncated or zero")
		}
		a.EndSince, b = U64At(b, 0), b[8:]
	}
	if parts&partAtomic != 0 {
		if len(b) < atomicLen || U64At(b, 0)|U64At(b, 8)|U64At(b, 16) == 0 {
			return fail("the counts of sessions and participants are truncated or zero")
		}
		counts := U64At(b, 16)
		a.Atomic = Atomic{SessionFloor: U64At(b, 0), SealFloor: U64At(b, 8), Sessions: uint32(counts >> 32), Participants: uint32(counts)}
		b = b[atomicLen:]
	}
	if parts&partRequests != 0 {
		if len(b) >= requestsLen {
			a.Atomic.Rotations, a.Atomic.Generations = binary.BigEndian.Uint32(b), b[4]
		}
		if !hasRequests(&a.Atomic) || a.Atomic.Generations >= 1<<RequestGenerations {
			return fail("the generations of request records are truncated, zero or unknown")
		}
		b = b[requestsLen:]
	}
	if parts&partIntent != 0 {
		if len(b) < 8 || U64At(b, 0) == 0 {
			return fail("the version of the open intent is truncated or zero")
		}
		a.Atomic.OpenIntent, b = U64At(b, 0), b[8:]
	}
	if parts&partRestoring != 0 {
		in := wire.Reader{Rest: b}
		keys := wire.PackedSpans(in.Take(int(in.Fixed(4))))
		if in.Err != nil || keys == "" || keys.Unpack().Pack() != keys {
			return fail("the keys of unfinished restores are truncated or empty")
		}
		a.Atomic.Restoring, b = keys, in.Rest
	}
	if parts&partReplay == 0 {
		return b, nil
	}
	in := wire.Reader{Rest: b}
	bound := func() string { return string(in.Take(int(in.Fixed(2)))) }
	a.Atomic.ReplayEpoch, a.Atomic.Closed = in.Fixed(8), ClosedSpan{Epoch: in.Fixed(8), Start: bound(), End: bound()}
	if in.Err != nil || a.Atomic.ReplayEpoch == 0 {
		return fail("the state of replays is truncated or zero")
	}
	return in.Rest, nil
}

func decodeMerges(a *AppliedState, b []byte) (rest []byte, err error) {
	if len(b) < mergesFixedLen || b[8] > MaxMerges || len(b) < mergesFixedLen+int(b[8])*mergeLen {
		return nil, errors.New("the list of merges is truncated or too long")
	}
	n := int(b[8])
	a.MergesForgotten = U64At(b, 0)
	if n == 0 && a.MergesForgotten == 0 {
		return nil, errors.New("the list of merges is present but empty")
	}
	b = b[mergesFixedLen:]
	for ; n > 0; n-- {
		if b[24] > 1 {
			return nil, errors.New("a merge is neither committed nor aborted")
		}
		a.Merges = append(a.Merges, MergeRecord{
			ID: U64At(b, 0), Shard: base.ShardID(U64At(b, 8)), Version: U64At(b, 16), Committed: b[24] == 1,
		})
		b = b[mergeLen:]
	}
	return b, nil
}

func PutEntryHeader(dst []byte, typ raftpb.EntryType, term uint64) {
	_ = dst[EntryHeaderLen-1]
	dst[0], dst[1] = V1, byte(typ)
	binary.BigEndian.PutUint64(dst[2:], term)
}

// DecodeEntry reads a log entry; its Data points into b.
func DecodeEntry(index uint64, b []byte) (raftpb.Entry, error) {
	if err := Check("log entry", b, EntryHeaderLen, false); err != nil {
		return raftpb.Entry{}, err
	}
	if b[1] > byte(raftpb.EntryConfChangeV2) {
		return raftpb.Entry{}, fmt.Errorf("log entry %d has the unknown type %d: %w", index, b[1], base.ErrNewer)
	}
	e := raftpb.Entry{Index: index, Type: raftpb.EntryType(b[1]), Term: U64At(b, 2)}
	if len(b) > EntryHeaderLen {
		e.Data = b[EntryHeaderLen:]
	}
	return e, nil
}

func ValueLen(h ValueHeader, user int) int {
	if h.Expiry != 0 {
		return ValueHeaderLen + valueExpiryLen + user
	}
	return ValueHeaderLen + user
}

// PutValue fills dst, which has valueLen bytes.
func PutValue(dst []byte, h ValueHeader, user []byte) {
	_ = dst[ValueHeaderLen-1]
	dst[0], dst[1] = V1, h.Flags&^FlagExpiry
	binary.BigEndian.PutUint64(dst[2:], h.Version)
	at := ValueHeaderLen
	if h.Expiry != 0 {
		dst[1] |= FlagExpiry
		binary.BigEndian.PutUint64(dst[at:], h.Expiry)
		at += valueExpiryLen
	}
	copy(dst[at:], user)
}

// DecodeValue splits a stored value; user points into b.
func DecodeValue(b []byte) (h ValueHeader, user []byte, err error) {
	if err := Check("value", b, ValueHeaderLen, false); err != nil {
		return ValueHeader{}, nil, err
	}
	h = ValueHeader{Flags: b[1] &^ FlagExpiry, Version: U64At(b, 2)}
	user = b[ValueHeaderLen:]
	if b[1]&FlagExpiry != 0 {
		if len(user) < valueExpiryLen {
			return ValueHeader{}, nil, fmt.Errorf("value: %d bytes, too short for its expiry: %w", len(b), storeerr.ErrCorrupt)
		}
		h.Expiry = U64At(user, 0)
		if h.Expiry == 0 {
			return ValueHeader{}, nil, fmt.Errorf("the value is flagged as expiring, but its expiry time is 0: %w", storeerr.ErrCorrupt)
		}
		user = user[valueExpiryLen:]
	}
	return h, user, nil
}

// damagedMarker is the first byte of the record that replaces the TruncatedState of a replica that has lost records. A binary that
// does not know this record refuses the store, just as it would refuse the damage itself.
const damagedMarker = 0xff

// maxDamageText bounds the reason in it, in bytes.
const maxDamageText = 500

// DamageRecord returns the record that replaces a damaged replica's TruncatedState.
func DamageRecord(why string) []byte {
	return append([]byte{damagedMarker}, why[:min(len(why), maxDamageText)]...)
}

// DamageOf returns the reason stored in a DamageRecord. It returns false for any other record.
func DamageOf(truncated []byte) (string, bool) {
	if len(truncated) == 0 || truncated[0] != damagedMarker {
		return "", false
	}
	return "its records are damaged: " + string(truncated[1:]), true
}

func DecodeDescriptor(shard base.ShardID, b []byte) (*base.Descriptor, error) {
	d, rest, err := base.DecodeDescriptor(b)
	if err == nil && (len(rest) != 0 || d.Shard != shard) {
		err = fmt.Errorf("descriptor of %s is for another shard, or has %d trailing bytes: %w", d.Shard, len(rest), storeerr.ErrCorrupt)
	}
	return d, err
}
