package wire

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/shardd/shardd/internal/test/golden"
)

// atomicOps returns one valid operation of each kind that sessions and batches over several shards use.
func atomicOps() []Op {
	a, z := []byte("\x02a"), []byte("\x02z")
	session, id := Session{Slot: 0x11, Sequence: 0x12, Born: 0x13}, TxnID{7: 0x21, 15: 0x22}
	check := CheckRange(a, z, 3, 0x31)
	steps := (&Sub{Code: OpPut, Key: a, Value: []byte("v")}).Append(check.Append(nil))
	primary := Participant{
		ID: id, RecoveryTimeout: time.Second, Coordinator: 4, Client: "host:1", Session: session, Spans: []Span{{a, z}, SpanOf(z)}, Steps: steps,
	}
	return []Op{
		{Code: OpPut, Flags: FlagSession, Session: session, Key: a, Value: []byte("v")},
		{Code: OpGet, Flags: FlagTimestamps, Key: a},
		{Code: OpTransact, Flags: FlagSession | FlagResent, Session: session, Arg: 0x41, Key: a, Value: steps},
		{Code: OpClaim, Arg: 0x41, Key: a, Value: ClaimValue(time.Second, steps)},
		{Code: OpPrepare, Flags: FlagNoWait, Key: a, Value: primary.Encode()},
		{Code: OpSeal, Arg: 1, Key: z, Value: id[:]},
		{Code: OpResolve, Arg: 0x51, Key: a, Value: id[:]},
		{Code: OpForget, Key: a, Value: append(id[:], id[:]...)},
		{Code: OpSettle, Flags: FlagSession, Session: session, Arg: 0x61, Key: a, Value: []byte{0, 0, 0, 1}},
	}
}

func TestGoldenBytesOfSessionsAndParticipants(t *testing.T) {
	var f golden.File
	for _, op := range atomicOps() {
		if err := op.Validate(); err != nil {
			t.Errorf("%s: %v", op.Code, err)
		}
		f.Add(op.Code.String(), op.Append(nil))
	}
	f.Add("stamps", Timestamps{Before: 1, Removed: 2}.Append(nil))
	f.Check(t, "atomic.golden")
}

// checkAtomicOp does with any bytes what a node does with an operation that it finds valid.
func checkAtomicOp(t *testing.T, b []byte) {
	var op Op
	raw, _, err := DecodeOp(b, &op)
	if err != nil || op.Validate() != nil {
		return
	}
	if again := op.Append(nil); !bytes.Equal(again, raw) {
		t.Fatalf("%x is encoded again as %x", raw, again)
	}
	f := op.Footprint()
	for _, s := range Steps(op.Steps()) {
		if !f.Reads.Covers(s.Span()) && !f.Writes.Covers(s.Span()) {
			t.Fatalf("%x: the footprint lacks %q", raw, s.Span())
		}
	}
	if p, err := DecodeParticipant(op.Value); op.Code == OpPrepare && (err != nil || !bytes.Equal(p.Encode(), op.Value)) {
		t.Fatalf("%x: the participant changes when it is encoded again: %v", raw, err)
	}
}

func FuzzAtomicOps(f *testing.F) {
	for _, op := range atomicOps() {
		f.Add(op.Append(nil))
	}
	f.Fuzz(checkAtomicOp)
}

func TestDamagedParticipantsAreRefusedOrUnderstood(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for _, op := range atomicOps() {
		for range 5000 {
			cut := op
			cut.Value = op.Value[:len(op.Value)-rng.IntN(2)*rng.IntN(len(op.Value)+1)]
			b := cut.Append(nil)
			b[rng.IntN(len(b))] = byte(rng.IntN(32) << rng.IntN(4))
			checkAtomicOp(t, b)
		}
	}
}

func TestSpansAreSetsOfKeys(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	random := func(n int) (_ Spans, bits uint32) {
		var spans []Span
		for range n {
			from, length := rng.IntN(24), 1+rng.IntN(5)
			spans, bits = append(spans, Span{[]byte{byte(from)}, []byte{byte(from + length)}}), bits|(1<<length-1)<<from
		}
		return Union(spans), bits
	}
	for range 20000 {
		a, aBits := random(rng.IntN(6))
		b, bBits := random(rng.IntN(4))
		if a.Meets(b) != (aBits&bBits != 0) || len(b) == 1 && a.Covers(b[0]) != (aBits&bBits == bBits) {
			t.Fatalf("%v and %v", a, b)
		}
	}
}
