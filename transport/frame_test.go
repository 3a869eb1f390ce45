package transport

import (
	"bytes"
	"encoding/hex"
	"errors"
	"flag"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"github.com/golang/snappy"
	"go.etcd.io/etcd/raft/v3/raftpb"
	"pgregory.net/rapid"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/clusterversion"
	"github.com/shardd/shardd/internal/raftwire"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/test/golden"
	"github.com/shardd/shardd/internal/test/seeds"
)

var update = flag.Bool("update", false, "rewrite the golden files")

var sendable = []raftpb.MessageType{
	raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgPreVote, raftpb.MsgPreVoteResp,
	raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgTimeoutNow,
}

func drawMessage(t *rapid.T) raftwire.RaftMessage {
	u64 := rapid.Uint64()
	m := raftwire.RaftMessage{
		Shard: base.ShardID(u64.Draw(t, "shard")), From: base.ReplicaID(u64.Draw(t, "from")),
		To: base.ReplicaID(u64.Draw(t, "to")), FromStore: 3, ToStore: 4,
		Msg: raftpb.Message{
			Type: rapid.SampledFrom(sendable).Draw(t, "type"), Term: u64.Draw(t, "term"),
			LogTerm: u64.Draw(t, "log term"), Index: u64.Draw(t, "index"), Commit: u64.Draw(t, "commit"),
			RejectHint: u64.Draw(t, "hint"), Reject: rapid.Bool().Draw(t, "reject"),
		},
	}
	m.Msg.From, m.Msg.To = uint64(m.From), uint64(m.To)
	if ctx := rapid.SliceOfN(rapid.Byte(), 0, 40).Draw(t, "context"); len(ctx) > 0 {
		m.Msg.Context = ctx
	}
	if rapid.Bool().Draw(t, "stamped") {
		m.LeaseAck = raftwire.LeaseAck{Epoch: rapid.Uint64Min(1).Draw(t, "epoch"), Commit: u64.Draw(t, "stamp commit")}
	}
	for range rapid.IntRange(0, 4).Draw(t, "entries") {
		e := raftpb.Entry{Term: u64.Draw(t, "entry term"), Index: u64.Draw(t, "entry index"),
			Type: raftpb.EntryType(rapid.IntRange(0, 2).Draw(t, "entry type"))}
		if d := rapid.SliceOfN(rapid.Byte(), 0, 200).Draw(t, "data"); len(d) > 0 {
			e.Data = d
		}
		m.Msg.Entries = append(m.Msg.Entries, e)
	}
	return m
}

// build encodes as a lane does.
func build(msgs []raftwire.RaftMessage, min int) (frame []byte, packed int) {
	f := newOutgoing(kindMessages)
	for i := range msgs {
		f.add(&msgs[i])
	}
	c := compressor{min: min}
	bufs, packed := c.pack(f)
	return bufs.Materialize(), packed
}

func TestFrameRoundTrip(t *testing.T) {
	rapid.Check(seeds.Rapid(t), func(t *rapid.T) {
		msgs := rapid.SliceOfN(rapid.Custom(drawMessage), 1, 6).Draw(t, "messages")
		plain, err := AppendFrame(nil, msgs)
		if err != nil {
			t.Fatal(err)
		}
		byRef, _ := build(msgs, -1)
		if !bytes.Equal(plain, byRef) && plain[1] == byte(kindMessages) {
			t.Fatalf("contiguous and by-reference encoding differ:\n%x\n%x", plain, byRef)
		}
		packed, _ := build(msgs, 0)
		for _, frame := range [][]byte{plain, byRef, packed} {
			got, refused, err := DecodeFrame(frame, 3, 4, nil)
			if err != nil || refused != 0 {
				t.Fatalf("refused %d: %v", refused, err)
			}
			if !reflect.DeepEqual(got, msgs) {
				t.Fatalf("got  %+v\nwant %+v", got, msgs)
			}
		}
	})
}

func heartbeatMessage(shard base.ShardID, resp bool) raftwire.RaftMessage {
	m := raftwire.RaftMessage{Shard: shard, From: 1, To: 2, FromStore: 3, ToStore: 4, Msg: raftpb.Message{
		Type: raftpb.MsgHeartbeat, From: 1, To: 2, Term: 9, Commit: 77}}
	if resp {
		m.Msg.Type, m.Msg.Commit = raftpb.MsgHeartbeatResp, 0
	}
	return m
}

func TestHeartbeatsTakeFortyOneBytesEach(t *testing.T) {
	msgs := []raftwire.RaftMessage{heartbeatMessage(1, false), heartbeatMessage(2, true), heartbeatMessage(3, false)}
	frame, err := AppendFrame(nil, msgs)
	if err != nil || len(frame) != headerSize+3*41 {
		t.Fatalf("%d bytes, %v", len(frame), err)
	}
	got, _, err := DecodeFrame(frame, 3, 4, nil)
	if err != nil || !reflect.DeepEqual(got, msgs) {
		t.Errorf("got %+v, %v", got, err)
	}
	msgs[1].Msg.Context = []byte("read")
	if frame, err = AppendFrame(nil, msgs); err != nil || frame[1] != byte(kindMessages) {
		t.Errorf("a heartbeat with context went compact: %v", err)
	}
}

func heartbeatWithAck(shard base.ShardID) raftwire.RaftMessage {
	m := heartbeatMessage(shard, true)
	m.LeaseAck = raftwire.LeaseAck{Epoch: 3<<32 | 7, Commit: 76}
	return m
}

func TestALeaseAckCostsSixteenBytesInAHeartbeatToo(t *testing.T) {
	msgs := []raftwire.RaftMessage{heartbeatMessage(1, true), heartbeatWithAck(2), heartbeatMessage(3, false), heartbeatWithAck(4)}
	frame, err := AppendFrame(nil, msgs)
	if err != nil || frame[1] != byte(kindHeartbeats) || len(frame) != headerSize+4*41+2*16 {
		t.Fatalf("kind %d, %d bytes, %v", frame[1], len(frame), err)
	}
	f := newOutgoing(kindHeartbeats)
	for i := range msgs {
		f.add(&msgs[i])
	}
	if byRef := f.finish().Materialize(); !bytes.Equal(byRef, frame) {
		t.Errorf("contiguous and by-reference encoding differ:\n%x\n%x", frame, byRef)
	}
	if got, _, err := DecodeFrame(frame, 3, 4, nil); err != nil || !reflect.DeepEqual(got, msgs) {
		t.Errorf("got %+v, %v", got, err)
	}
	for name, spoil := range map[string]func([]byte) []byte{
		"epoch 0":    func(b []byte) []byte { clear(b[headerSize+2*41 : headerSize+2*41+8]); return b },
		"cut":        func(b []byte) []byte { return b[:len(b)-16] },
		"no flag":    func(b []byte) []byte { b[headerSize+41+40] = heartbeatResponse; return b },
		"other flag": func(b []byte) []byte { b[headerSize+40] |= 1 << 2; return b },
	} {
		b := spoil(bytes.Clone(frame))
		h := frameHeader{kind: kindHeartbeats, count: 4, records: uint32(len(b) - headerSize), body: uint32(len(b) - headerSize)}
		putHeader(b, h)
		if _, _, err := DecodeFrame(b, 3, 4, nil); !errors.Is(err, ErrFrame) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func goldenMessages() []raftwire.RaftMessage {
	return []raftwire.RaftMessage{
		{Shard: 12, From: 3, To: 5, FromStore: 3, ToStore: 4, Msg: raftpb.Message{Type: raftpb.MsgApp, From: 3, To: 5,
			Term: 7, LogTerm: 6, Index: 100, Commit: 99, Entries: []raftpb.Entry{
				{Term: 6, Index: 101, Data: []byte("first")}, {Term: 7, Index: 102},
				{Term: 7, Index: 103, Type: raftpb.EntryConfChangeV2, Data: []byte("cc")}}}},
		{Shard: 13, From: 1, To: 2, FromStore: 3, ToStore: 4, Msg: raftpb.Message{Type: raftpb.MsgAppResp, From: 1, To: 2,
			Term: 7, Index: 100, Reject: true, RejectHint: 42}},
		{Shard: 14, From: 1, To: 2, FromStore: 3, ToStore: 4, Msg: raftpb.Message{Type: raftpb.MsgHeartbeat, From: 1, To: 2,
			Term: 8, Commit: 5, Context: []byte("ctx")}},
	}
}

func checkGolden(t *testing.T, name string, got []byte) {
	t.Helper()
	golden.Compare(t, "testdata/"+name, hex.Dump(got), *update)
}

func goldenHello() hello {
	return hello{protoMin: 1, protoMax: 2, supported: clusterversion.Range{Least: 2, Greatest: 3}, active: 2,
		cluster: base.ClusterID{1, 2, 15: 16}, store: 4, dest: 5, incarnation: 6, process: 7, addr: "host:1234"}
}

func TestGoldenBytes(t *testing.T) {
	frame, err := AppendFrame(nil, goldenMessages())
	if err != nil {
		t.Fatal(err)
	}
	checkGolden(t, "messages.hex", frame)
	withAck := goldenMessages()
	withAck[1].LeaseAck, withAck[2].LeaseAck = raftwire.LeaseAck{Epoch: 3<<32 | 7, Commit: 99}, raftwire.LeaseAck{Epoch: 1}
	if frame, err = AppendFrame(nil, withAck); err != nil {
		t.Fatal(err)
	}
	checkGolden(t, "stamped-messages.hex", frame)
	heartbeats, err := AppendFrame(nil, []raftwire.RaftMessage{heartbeatMessage(1, false), heartbeatMessage(2, true)})
	if err != nil {
		t.Fatal(err)
	}
	checkGolden(t, "heartbeats.hex", heartbeats)
	if heartbeats, err = AppendFrame(nil, []raftwire.RaftMessage{heartbeatWithAck(1), heartbeatMessage(2, true)}); err != nil {
		t.Fatal(err)
	}
	checkGolden(t, "stamped-heartbeats.hex", heartbeats)
	checkGolden(t, "liveness.hex", livenessFrame([]byte("one store's word")).finish().Materialize())
	h := goldenHello()
	checkGolden(t, "hello-versions.hex", h.append(nil))
	checkGolden(t, "refusal.hex", (&refusal{reason: RefusedStale, cluster: h.cluster, store: 5, text: "too old"}).append(nil))
	checkGolden(t, "ping.hex", smallFrame(kindPing).Materialize())
	checkGolden(t, "ops-preamble.hex", rpc.AppendPreamble(nil))
}

func TestHelloAndRefusalRoundTrip(t *testing.T) {
	want := goldenHello()
	frame := append(want.append(nil), "a later version's field"...)
	h, _ := parseHeader(want.append(nil))
	got, err := parseHello(h, frame[headerSize:])
	if err != nil || got != want {
		t.Errorf("got %+v, %v", got, err)
	}
	ref := refusal{reason: RefusedTwice, cluster: want.cluster, store: 9, text: strings.Repeat("x", 2*maxHello)}
	_, r, err := firstFrame(ref.append(nil))
	if err != nil || r == nil || r.reason != RefusedTwice || r.store != 9 || len(r.text) != maxHello-refusalFixed {
		t.Errorf("got %+v, %v", r, err)
	}
}

func TestTypesOffTheAllowListAreNeitherSentNorTaken(t *testing.T) {
	for n := range raftpb.MessageType_name {
		typ := raftpb.MessageType(n)
		msgs := goldenMessages()
		msgs[0].Msg.Type = typ
		frame, _ := build(msgs, -1) // as a peer without scruples would
		got, refused, err := DecodeFrame(frame, 3, 4, nil)
		_, sendErr := AppendFrame(nil, msgs)
		allowed := raftwire.Sendable(typ)
		if err != nil || (refused == 0) != allowed || (sendErr == nil) != allowed || allowed != (len(got) == 3) {
			t.Errorf("%s: %d messages, %d refused, %v, %v", typ, len(got), refused, err, sendErr)
		}
	}
	for _, typ := range []raftpb.MessageType{raftpb.MsgSnap, raftpb.MsgProp, raftpb.MsgTransferLeader} {
		if raftwire.Sendable(typ) {
			t.Errorf("%s may travel", typ)
		}
	}
}

func TestDecompressionIsBounded(t *testing.T) {
	zeros := snappy.Encode(nil, make([]byte, maxBody))
	claim := func(body uint32, b []byte) []byte {
		frame := make([]byte, headerSize)
		putHeader(frame, frameHeader{kind: kindMessages, flags: flagSnappy, body: body})
		return append(frame, b...)
	}
	huge := snappy.Encode(nil, make([]byte, maxBody+1))
	for name, frame := range map[string][]byte{
		"past the limit":         claim(maxBody+1, huge),
		"more than header says":  claim(100, zeros),
		"claim without bytes":    claim(maxBody, zeros[:100]),
		"length prefix only":     claim(maxBody, zeros[:4]),
		"not snappy":             claim(40, []byte{40, 0xff, 0xff, 0xff}),
		"empty":                  claim(40, nil),
		"impossible compression": claim(maxBody, append(zeros[:4:4], make([]byte, 1000)...)),
	} {
		if _, _, err := DecodeFrame(frame, 1, 2, nil); !errors.Is(err, ErrFrame) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestCompressionStopsTryingWhereItDoesNotPay(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	frame := func(random bool) *outgoing {
		data := make([]byte, 20000)
		if random {
			for i := range data {
				data[i] = byte(rng.Uint32())
			}
		}
		f := newOutgoing(kindMessages)
		f.add(&raftwire.RaftMessage{Msg: raftpb.Message{Type: raftpb.MsgApp, Entries: []raftpb.Entry{{Data: data}}}})
		return f
	}
	c := compressor{min: 10000}
	if bufs, packed := c.pack(frame(false)); packed == 0 || bufs.Len() > 2000 {
		t.Errorf("zeros: %d bytes", bufs.Len())
	}
	tried := 0
	for range 2000 {
		if c.skip == 0 {
			tried++
		}
		if bufs, packed := c.pack(frame(true)); packed != 0 || bufs.Len() < 20000 {
			t.Fatal("random data went compressed")
		}
	}
	if tried > 20 {
		t.Errorf("tried %d of 2000 incompressible frames", tried)
	}
	c.skip = 0
	if _, packed := c.pack(frame(false)); packed == 0 || c.penalty != 0 {
		t.Error("does not recover")
	}
}

func FuzzDecodeFrame(f *testing.F) {
	withAck := goldenMessages()
	withAck[0].LeaseAck = raftwire.LeaseAck{Epoch: 9, Commit: 9}
	frame, _ := AppendFrame(nil, withAck)
	packed, _ := build(append(goldenMessages(), goldenMessages()...), 0)
	heartbeats, _ := AppendFrame(nil, []raftwire.RaftMessage{heartbeatMessage(1, false), heartbeatWithAck(2)})
	for _, b := range [][]byte{frame, packed, heartbeats, smallFrame(kindPing).Materialize(), nil} {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		msgs, _, err := DecodeFrame(bytes.Clone(b), 3, 4, nil)
		if err != nil {
			if !errors.Is(err, ErrFrame) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		again, err := AppendFrame(nil, msgs)
		if err != nil {
			t.Fatal(err)
		}
		got, _, err := DecodeFrame(again, 3, 4, nil)
		if err != nil || len(got) != len(msgs) || len(msgs) > 0 && !reflect.DeepEqual(got, msgs) {
			t.Fatalf("%v\n%+v\n%+v", err, got, msgs)
		}
	})
}

func FuzzFirstFrame(f *testing.F) {
	h := goldenHello()
	f.Add(h.append(nil))
	f.Add((&refusal{reason: RefusedStale, text: "too old"}).append(nil))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		h, ref, err := firstFrame(b)
		switch {
		case err != nil:
			if !errors.Is(err, ErrFrame) {
				t.Fatalf("untyped error %v", err)
			}
		case ref == nil:
			if again, _, err := firstFrame(h.append(nil)); err != nil || again != h {
				t.Fatalf("%+v %+v %v", again, h, err)
			}
		}
	})
}
