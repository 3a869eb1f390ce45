package layout

import (
	"bytes"
	"encoding/binary"
	"flag"
	"reflect"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/raft/v3/raftpb"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/basetest"
	"github.com/shardd/shardd/internal/test/golden"
)

func enc(n int, put func([]byte)) []byte {
	b := make([]byte, n)
	put(b)
	return b
}

var goldenConf = raftpb.ConfState{
	Voters: []uint64{1, 2, 7}, Learners: []uint64{4}, VotersOutgoing: []uint64{1, 2, 3}, LearnersNext: []uint64{3},
	AutoLeave: true,
}

// truncatedV1 is the first layout of a TruncatedState, which is only read any more.
func truncatedV1(t TruncatedState) []byte {
	b := binary.BigEndian.AppendUint64([]byte{V1}, t.Index)
	return binary.BigEndian.AppendUint64(b, t.Term)
}

// appliedV1 is the first layout of an AppliedState, which is only read any more.
func appliedV1(a AppliedState) []byte {
	b := []byte{V1}
	for _, v := range [...]uint64{a.Index, a.Term, a.Timestamp, a.Stats.PutBytes, a.Stats.PutOps, a.Stats.DeleteOps} {
		b = binary.BigEndian.AppendUint64(b, v)
	}
	return append(b, enc(confLen(&a.Conf), func(d []byte) { putConf(d, &a.Conf) })...)
}

// goldenValues holds one value of every stored layout: its bytes, and the value that must come back from them.
func goldenValues() map[string]struct {
	bytes  []byte
	value  any
	decode func(b []byte) (any, error)
} {
	type row = struct {
		bytes  []byte
		value  any
		decode func(b []byte) (any, error)
	}
	ident := testIdent()
	ident.Format, ident.FormatMajor = 1, uint32(FormatMajor)
	fixed := ident
	fixed.Peers, fixed.Meta = nil, nil
	peer := PeerRecord{Store: 2, Addr: "node2.example:7400", Incarnation: 9}
	mark := IDRecord{ReplicaID: 3, NextReplicaID: 9}
	hard := raftpb.HardState{Term: 7, Vote: 3, Commit: 0x0102030405060708}
	trunc, truncV1 := TruncatedState{Index: 11, Term: 6, Conf: goldenConf}, TruncatedState{Index: 11, Term: 6}
	applied := AppliedState{
		Index: 0x1112131415161718, Term: 7, Timestamp: 0x2122232425262728, Conf: goldenConf,
		Stats: Stats{PutBytes: 1 << 40, PutOps: 77, DeleteOps: 5},
	}
	locking := applied
	locking.Atomic = Atomic{SessionFloor: 0x71, SealFloor: 0x72, Sessions: 3, Participants: 4}
	rotating := locking
	rotating.Atomic.Rotations, rotating.Atomic.Generations = 0x73, 2
	overtaken := rotating
	overtaken.Atomic.OpenIntent, overtaken.Atomic.ReplayEpoch = 0x7475767778797a7b, 9
	restoring := overtaken
	restoring.Atomic.Restoring = "\x02\x02a\x02\x02c"
	born := Session{ID: 5, Sequence: 6, Born: 0x73, Data: []byte{}}
	merging := applied
	merging.Freeze = &Freeze{ID: 0x51, Into: 6, IntoEpoch: base.Epoch{ConfVer: 2, Version: 9}, Index: 0x52}
	merging.Merges = []MergeRecord{
		{ID: 0x61, Shard: 8, Version: 7, Committed: true}, {ID: 0x62, Shard: 9, Version: 8},
	}
	merging.MergesForgotten = 5
	tally := Tally{Store: 9, Count: 0x0102, Incarnations: []Incarnation{{ID: 0x81828384, From: 3}, {ID: 0x91929394, From: 0x0101}}}
	ending := merging
	ending.EndSince = 0x53
	sess := Session{ID: 9, Sequence: 0x71, Data: []byte("data")}
	entry := raftpb.Entry{Type: raftpb.EntryConfChangeV2, Term: 0x0a0b, Index: 12, Data: []byte("data")}
	type value struct {
		H ValueHeader
		V string
	}
	decValue := func(b []byte) (any, error) {
		h, v, err := DecodeValue(b)
		return value{h, string(v)}, err
	}
	plain := ValueHeader{Flags: 0x05, Version: 0x3132333435363738}
	expiring := plain
	expiring.Expiry = 0x4142434445464748
	return map[string]row{
		"mark": {enc(IDRecordLen, func(b []byte) { PutIDRecord(b, mark) }), mark,
			func(b []byte) (any, error) { return DecodeIDRecord(b) }},
		"hard": {enc(HardLen, func(b []byte) { PutHard(b, hard) }), hard,
			func(b []byte) (any, error) { return DecodeHard(b) }},
		"truncated_v2": {enc(TruncLen(&trunc), func(b []byte) { PutTruncated(b, &trunc) }), trunc,
			func(b []byte) (any, error) { return DecodeTruncated(b) }},
		"truncated": {truncatedV1(truncV1), truncV1, func(b []byte) (any, error) { return DecodeTruncated(b) }},
		"applied":   {appliedV1(applied), applied, func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2": {enc(AppliedLen(&applied), func(b []byte) { PutApplied(b, &applied) }), applied,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_merge": {enc(AppliedLen(&merging), func(b []byte) { PutApplied(b, &merging) }), merging,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_end": {enc(AppliedLen(&ending), func(b []byte) { PutApplied(b, &ending) }), ending,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_atomic": {enc(AppliedLen(&locking), func(b []byte) { PutApplied(b, &locking) }), locking,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_requests": {enc(AppliedLen(&rotating), func(b []byte) { PutApplied(b, &rotating) }), rotating,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_intent": {enc(AppliedLen(&overtaken), func(b []byte) { PutApplied(b, &overtaken) }), overtaken,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"applied_v2_restoring": {enc(AppliedLen(&restoring), func(b []byte) { PutApplied(b, &restoring) }), restoring,
			func(b []byte) (any, error) { return DecodeApplied(b) }},
		"session_v2": {enc(SessionLen(born), func(b []byte) { PutSession(b, born) }), born,
			func(b []byte) (any, error) { return DecodeSession(sessionKey(7, int(born.ID)), b) }},
		"session": {enc(SessionFixedLen+4, func(b []byte) { PutSession(b, sess) }), sess,
			func(b []byte) (any, error) { return DecodeSession(sessionKey(7, int(sess.ID)), b) }},
		"entry": {enc(EntryHeaderLen+4, func(b []byte) {
			PutEntryHeader(b, entry.Type, entry.Term)
			copy(b[EntryHeaderLen:], entry.Data)
		}), entry, func(b []byte) (any, error) { return DecodeEntry(12, b) }},
		"value": {enc(ValueLen(plain, 3), func(b []byte) { PutValue(b, plain, []byte("abc")) }),
			value{plain, "abc"}, decValue},
		"value_expiry": {enc(ValueLen(expiring, 3), func(b []byte) { PutValue(b, expiring, []byte("abc")) }),
			value{expiring, "abc"}, decValue},
		"ident": {EncodeIdent(&ident), fixed, func(b []byte) (any, error) { return DecodeIdent(b) }},
		"peer":  {EncodePeer(&peer), peer, func(b []byte) (any, error) { return DecodePeer(2, b) }},
		"fence": {EncodeFence(Fence{Store: 9, Recovery: 0x0102}), Fence{Store: 9, Recovery: 0x0102},
			func(b []byte) (any, error) { return DecodeFence(9, b) }},
		"fence_issued": {EncodeFence(Fence{Store: 9, Issued: 0x0304}), Fence{Store: 9, Issued: 0x0304},
			func(b []byte) (any, error) { return DecodeFence(9, b) }},
		"tally":   {EncodeTally(&tally), tally, func(b []byte) (any, error) { return DecodeTally(9, b) }},
		"ceiling": {EncodeCeiling(0x0102030405060708), uint64(0x0102030405060708), func(b []byte) (any, error) { return DecodeCeiling(b) }},
		"access": {EncodeAccess([]byte("document")), []byte("document"),
			func(b []byte) (any, error) { return DecodeAccess(b) }},
		"recovery": {EncodeRecovery(testRecovery()), testRecovery(),
			func(b []byte) (any, error) { return DecodeRecovery(b) }},
		"meta": {EncodeMeta(ident.Meta), ident.Meta, func(b []byte) (any, error) { return DecodeMeta(b) }},
		"marker": {EncodeMarker(Marker{1, MarkerReady, false}), Marker{1, MarkerReady, false},
			func(b []byte) (any, error) { return DecodeMarker(b) }},
		"marker_encrypted": {EncodeMarker(Marker{1, MarkerReady, true}), Marker{1, MarkerReady, true},
			func(b []byte) (any, error) { return DecodeMarker(b) }},
	}
}

func checkGolden(t *testing.T, name string, got []byte) {
	t.Helper()
	golden.Compare(t, "testdata/"+name+".hex", golden.Hex(got), *update)
}

func TestStoredLayoutsMatchTheGoldenFiles(t *testing.T) {
	for name, g := range goldenValues() {
		t.Run(name, func(t *testing.T) {
			checkGolden(t, name, g.bytes)
			got, err := g.decode(g.bytes)
			if err != nil || !reflect.DeepEqual(got, g.value) {
				t.Fatalf("decoded %+v, %v, want %+v", got, err, g.value)
			}
			for n := range g.bytes { // no prefix passes for the whole, unless the rest is the user's
				if name == "value" || name == "value_expiry" || name == "entry" || name == "session" {
					n = min(n, SessionFixedLen-1) // the shortest header
				}
				if v, err := g.decode(g.bytes[:n:n]); err == nil {
					t.Fatalf("%d of %d bytes decode to %+v", n, len(g.bytes), v)
				}
			}
			other := bytes.Clone(g.bytes)
			at := 0
			if strings.HasPrefix(name, "marker") {
				at = len(MarkerMagic)
			}
			other[at]++
			if v, err := g.decode(other); err == nil {
				t.Fatalf("another layout version decodes to %+v", v)
			}
		})
	}
}

func TestKeysMatchTheGoldenFile(t *testing.T) {
	const shard = base.ShardID(0x0102030405060708)
	var all []byte
	for _, k := range [][]byte{
		IdentKey(), MetaKey(), PeerKey(9), ShardKey(SpanIDRecord, shard), ShardKey(SpanDesc, shard),
		ShardKey(SpanApplied, shard), ShardKey(SpanSession, shard), StateKey(shard, RaftHard),
		StateKey(shard, RaftTruncated), LogKey(shard, 0x1112), FenceKey(9), RecoveryKey(), TallyKey(9), AccessKey(),
	} {
		all = append(append(all, byte(len(k))), k...)
	}
	checkGolden(t, "keys", all)
}

func TestLogKeysSortByShardThenIndexBetweenTheStates(t *testing.T) {
	order := [][]byte{
		StateKey(1, RaftHard), LogKey(1, 0), LogKey(1, 255), LogKey(1, 256), LogKey(1, 1<<40),
		StateKey(1, RaftTruncated), StateKey(2, RaftHard), LogKey(2, 1), StateKey(1<<33, RaftHard),
	}
	for i := 1; i < len(order); i++ {
		if bytes.Compare(order[i-1], order[i]) >= 0 {
			t.Errorf("key %x is not below %x", order[i-1], order[i])
		}
	}
}

// fuzzDecoder checks that a decoder takes any bytes without a panic, and that what it accepts encodes back to the same
// bytes: one value has one encoding.
func fuzzDecoder(f *testing.F, name string, again func(b []byte) ([]byte, error)) {
	for n, g := range goldenValues() {
		if strings.HasPrefix(n, name) {
			f.Add(g.bytes)
		}
	}
	f.Add([]byte{})
	f.Add([]byte{V1})
	f.Add(bytes.Repeat([]byte{0xff}, 80))
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := again(b)
		if err == nil && !bytes.Equal(got, b) {
			t.Fatalf("%x decodes, but encodes to %x", b, got)
		}
	})
}

func FuzzMark(f *testing.F) {
	fuzzDecoder(f, "mark", func(b []byte) ([]byte, error) {
		m, err := DecodeIDRecord(b)
		return enc(IDRecordLen, func(d []byte) { PutIDRecord(d, m) }), err
	})
}

func FuzzHardState(f *testing.F) {
	fuzzDecoder(f, "hard", func(b []byte) ([]byte, error) {
		h, err := DecodeHard(b)
		return enc(HardLen, func(d []byte) { PutHard(d, h) }), err
	})
}

func FuzzTruncatedState(f *testing.F) {
	fuzzDecoder(f, "truncated", func(b []byte) ([]byte, error) {
		v, err := DecodeTruncated(b)
		if err == nil && b[0] == V1 {
			return truncatedV1(v), nil
		}
		return enc(TruncLen(&v), func(d []byte) { PutTruncated(d, &v) }), err
	})
}

func FuzzAppliedState(f *testing.F) {
	fuzzDecoder(f, "applied", func(b []byte) ([]byte, error) {
		a, err := DecodeApplied(b)
		if err == nil && b[0] == V1 {
			return appliedV1(a), nil
		}
		return enc(AppliedLen(&a), func(d []byte) { PutApplied(d, &a) }), err
	})
}

func FuzzEntry(f *testing.F) {
	fuzzDecoder(f, "entry", func(b []byte) ([]byte, error) {
		e, err := DecodeEntry(3, b)
		return enc(EntryHeaderLen+len(e.Data), func(d []byte) {
			PutEntryHeader(d, e.Type, e.Term)
			copy(d[EntryHeaderLen:], e.Data)
		}), err
	})
}

func FuzzValue(f *testing.F) {
	fuzzDecoder(f, "value", func(b []byte) ([]byte, error) {
		h, v, err := DecodeValue(b)
		return enc(ValueLen(h, len(v)), func(d []byte) { PutValue(d, h, v) }), err
	})
}

// The next six carry a checksum, which a fuzzer does not guess: it is put right before decoding.
func resealed(b []byte) []byte { return SealCRC(bytes.Clone(b[:max(0, len(b)-CRCLen)])) }

func FuzzIdent(f *testing.F) {
	fuzzDecoder(f, "ident", func(b []byte) ([]byte, error) {
		if id, err := DecodeIdent(resealed(b)); err == nil && !bytes.Equal(EncodeIdent(&id), resealed(b)) {
			return nil, nil
		}
		id, err := DecodeIdent(b)
		return EncodeIdent(&id), err
	})
}

func FuzzPeer(f *testing.F) {
	fuzzDecoder(f, "peer", func(b []byte) ([]byte, error) {
		if p, err := DecodePeer(2, resealed(b)); err == nil && !bytes.Equal(EncodePeer(&p), resealed(b)) {
			return nil, nil
		}
		p, err := DecodePeer(2, b)
		return EncodePeer(&p), err
	})
}

func FuzzMeta(f *testing.F) {
	fuzzDecoder(f, "meta", func(b []byte) ([]byte, error) {
		if d, err := DecodeMeta(resealed(b)); err == nil && !bytes.Equal(EncodeMeta(d), resealed(b)) {
			return nil, nil
		}
		d, err := DecodeMeta(b)
		if err != nil {
			return nil, err
		}
		return EncodeMeta(d), nil
	})
}

func FuzzFence(f *testing.F) {
	fuzzDecoder(f, "fence", func(b []byte) ([]byte, error) {
		if v, err := DecodeFence(9, resealed(b)); err == nil && !bytes.Equal(EncodeFence(v), resealed(b)) {
			return nil, nil
		}
		v, err := DecodeFence(9, b)
		return EncodeFence(v), err
	})
}

func FuzzRecovery(f *testing.F) {
	fuzzDecoder(f, "recovery", func(b []byte) ([]byte, error) {
		if r, err := DecodeRecovery(resealed(b)); err == nil && !bytes.Equal(EncodeRecovery(r), resealed(b)) {
			return nil, nil
		}
		r, err := DecodeRecovery(b)
		if err != nil {
			return nil, err
		}
		return EncodeRecovery(r), nil
	})
}

func FuzzMarker(f *testing.F) {
	fuzzDecoder(f, "marker", func(b []byte) ([]byte, error) {
		if m, err := DecodeMarker(resealed(b)); err == nil && !bytes.Equal(EncodeMarker(m), resealed(b)) {
			return nil, nil
		}
		m, err := DecodeMarker(b)
		return EncodeMarker(m), err
	})
}

var update = flag.Bool("update", false, "write the golden files in testdata instead of comparing with them")

func testDesc(shard base.ShardID, lo, hi string) *base.Descriptor {
	d := basetest.Desc(shard, lo, hi, 1, 2, 3)
	d.End, d.Replicas[2].Role = base.UserKey([]byte(hi)), base.RoleLearner
	return d
}

func testIdent() Ident {
	return Ident{
		Cluster: base.ClusterID{1, 2, 3}, Store: 4, Incarnation: 5, LongestPromise: 800 * time.Millisecond,
		Peers: []PeerRecord{{Store: 2, Addr: "b:1", Incarnation: 9}, {Store: 3, Addr: "c:1"}},
		Meta:  testDesc(1, "a", "b"),
	}
}

func testRecovery() *Recovery {
	return &Recovery{
		ID: 0x0102030405060708, Coordinator: 3, Stage: RecoveryShards, Token: [32]byte{1, 2, 31: 9},
		Failed: []base.StoreID{1, 2}, Survivors: []base.StoreID{3, 4, 5},
	}
}

func sessionKey(shard base.ShardID, i int) []byte {
	return binary.BigEndian.AppendUint64(ShardKey(SpanSession, shard), uint64(i))
}
