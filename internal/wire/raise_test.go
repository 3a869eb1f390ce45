package wire

import (
	"bytes"
	"errors"
	"fmt"
	"testing"

	"github.com/shardd/shardd/internal/test/golden"
)

// versionSamples is one of each operation that chooses a version or reads at one. The first three enter the log.
func versionSamples() []Op {
	k := []byte("\x02k")
	return []Op{
		RaiseOp(0x21, 0x5152535455565758, 0),
		RaiseOp(0x21, 0x5152535455565758, 0x4142434445464748),
		{Code: OpBatch, Flags: FlagFixedVersion, Shard: 0x21, Arg: 0x4142434445464748, Key: k, Value: batchValue(Sub{Code: OpDelete, Key: k})},
		{Code: OpGet, Flags: FlagTimestamps, Shard: 0x21, Past: ReadAt, At: 0x6162636465666768, Issuer: 3, Key: k},
		{Code: OpScan, Flags: FlagTimestamps, Shard: 0x21, Past: ReadLatest, At: 0x61, Key: k, Value: []byte("\x02l")},
		{Code: OpGet, Past: Timestamp, At: 0x61, Key: TimestampOp().Key},
	}
}

func entryOf(timestamp uint64, ops ...Op) []byte {
	data := (&EntryHeader{Kind: EntryData, Count: uint32(len(ops)), Timestamp: timestamp}).Append(nil)
	for i := range ops {
		data = ops[i].Append(data)
	}
	return data
}

var (
	sampleTime  = NodeTime{Logged: 0x1112131415161718, Trusted: 0x2122232425262728, Wall: 0x3132333435363738, LastPeer: 0x41, Ceiling: 0x51, Visible: 0x61}
	sampleProbe = Probe{Settled: 0x11, High: 0x21, Logged: 0x3132333435363738, Due: 0x41}
)

func TestOperationsWithVersionsRoundTrip(t *testing.T) {
	var file golden.File
	for i, want := range versionSamples() {
		var got Op
		b := want.Append(nil)
		file.Add(fmt.Sprintf("%d %s", i, want.Code), b)
		if _, _, err := DecodeOp(b, &got); err != nil || got.Validate() != nil || !bytes.Equal(got.Append(nil), b) {
			t.Fatalf("%+v decodes to %+v, %v, %v", want, got, err, got.Validate())
		}
		if got.Past != want.Past || got.At != want.At || got.Issuer != want.Issuer || got.Arg != want.Arg {
			t.Errorf("%+v decodes to %+v", want, got)
		}
		for n := range b {
			if _, _, err := DecodeOp(b[:n:n], &got); !errors.Is(err, ErrTruncated) {
				t.Errorf("%d of %d bytes of a %s: %v", n, len(b), want.Code, err)
			}
		}
	}
	file.Add("node time", sampleTime.Encode())
	file.Add("probe", sampleProbe.Encode())
	file.Check(t, "versions.golden")
}

func TestARaiseNamesOneIntentOrNone(t *testing.T) {
	without, with := RaiseOp(1, 5, 0), RaiseOp(1, 5, 4)
	if without.OpenIntent() != 0 || with.OpenIntent() != 4 {
		t.Errorf("the intents are %d and %d", without.OpenIntent(), with.OpenIntent())
	}
	for _, size := range []int{1, 7, 9, 16} {
		if with.Value = make([]byte, size); !errors.Is(with.Validate(), ErrInvalid) {
			t.Errorf("a value of %d bytes is valid", size)
		}
	}
}

func TestOnlyABatchHasAFixedVersion(t *testing.T) {
	for _, code := range []OpCode{OpPut, OpDelete, OpTransact, OpBatch} {
		if o := (Op{Code: code, Flags: FlagFixedVersion}); o.HasFixedVersion() != (code == OpBatch) {
			t.Errorf("the bit gives a %s a fixed version: %t", code, o.HasFixedVersion())
		}
	}
}

func TestARaiseDoesNotHideTheWritesBehindIt(t *testing.T) {
	raise, put := RaiseOp(1, 500, 0), samples()[2]
	if !Blind(entryOf(1, raise, put)) || Blind(entryOf(1, raise, samples()[3])) {
		t.Error("a raise changes which entries are blind")
	}
	if !BeginsFenced(entryOf(1, raise, Op{Code: OpFenced})) || BeginsFenced(entryOf(1, raise, put)) || BeginsFenced(entryOf(1, raise)) {
		t.Error("a raise changes which entries begin with a fenced write")
	}
}

func TestTimestampAfterStartsAtTheHighestOfShardClockAndFloor(t *testing.T) {
	for _, c := range []struct{ before, wall, floor uint64 }{{900, 100, 500}, {100, 900, 500}, {100, 500, 900}} {
		if got := TimestampAfter(c.before, entryOf(c.wall, RaiseOp(1, c.floor, 0), samples()[2])); got < 902 || got > 920 {
			t.Errorf("%+v: %d, want a little more than 901", c, got)
		}
	}
}

func TestTouchesFindsTheKeysThatOperationsMayChange(t *testing.T) {
	key := func(s string) []byte { return []byte("\x02" + s) }
	check := batchValue(Sub{Code: OpCheckPresent, Key: key("d")})
	for i, c := range []struct {
		op   Op
		want bool
	}{
		{Op{Code: OpPut, Key: key("c")}, true},
		{Op{Code: OpDelete, Key: key("e")}, false},
		{Op{Code: OpDeleteRange, Key: key("a"), Value: key("c")}, false},
		{Op{Code: OpDeleteRange, Key: key("a"), Value: key("z")}, true},
		{Op{Code: OpBatch, Key: key("a"), Value: check}, true},
		{Op{Code: OpExpire, Key: key("a"), Value: check}, true},
		{Op{Code: OpReplay, Key: key("a"), Value: (&Replay{Steps: batchValue(Sub{Code: OpDelete, Key: key("d")})}).Append(nil)}, true},
		{Op{Code: OpClaim, Key: key("d"), Value: ClaimValue(MaxClaim, check)}, false},
	} {
		raise := RaiseOp(1, 0, 0)
		if got := Touches(c.op.Append(raise.Append(nil)), Span{key("c"), key("e")}); got != c.want {
			t.Errorf("%d, a %s: %t", i, c.op.Code, got)
		}
	}
}

func TestANodeTimeNeedsAllItsBytesAndNoRefusal(t *testing.T) {
	b := sampleTime.Encode()
	withCeiling := sampleTime
	withCeiling.Ceiling, withCeiling.Visible = 0x51, 0x52
	for want, payload := range map[NodeTime][]byte{sampleTime: b, withCeiling: append(withCeiling.Encode(), "of a later release"...)} {
		if got, ok := NodeTimeOf(&Response{Payload: payload}); !ok || got != want {
			t.Errorf("decoded %+v, %t", got, ok)
		}
	}
	if _, ok := NodeTimeOf(&Response{Code: Busy, Payload: b}); ok {
		t.Error("a refusal is a time")
	}
	for n := range b {
		if _, ok := NodeTimeOf(&Response{Payload: b[:n:n]}); ok {
			t.Errorf("%d of %d bytes are a time", n, len(b))
		}
	}
}

func TestAProbeNeedsAllItsBytes(t *testing.T) {
	b := sampleProbe.Encode()
	if got, ok := ProbeOf(b); !ok || got != sampleProbe {
		t.Errorf("decoded %+v, %t", got, ok)
	}
	for n := range b {
		if got, ok := ProbeOf(b[:n:n]); ok {
			t.Errorf("%d of %d bytes decode to %+v, %t", n, len(b), got, ok)
		}
	}
}

func FuzzDecodeTimes(f *testing.F) {
	f.Add(sampleTime.Encode())
	f.Add(sampleProbe.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if p, ok := ProbeOf(b); ok {
			if again, _ := ProbeOf(p.Encode()); again != p {
				t.Fatalf("%+v comes back as %+v", p, again)
			}
		}
		if time, ok := NodeTimeOf(&Response{Payload: b}); ok {
			if again, _ := NodeTimeOf(&Response{Payload: time.Encode()}); again != time {
				t.Fatalf("%+v comes back as %+v", time, again)
			}
		}
	})
}

// A store looks at entries before it has checked them.
func FuzzTimestampAfter(f *testing.F) {
	data := entryOf(9, versionSamples()[1:3]...)
	for n := range len(data) + 1 {
		f.Add(data[:n:n])
	}
	f.Add((&EntryHeader{Kind: EntryIngest}).Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		_, _ = Blind(b), BeginsFenced(b)
		if floor, _ := RaiseOf(b); floor < 1<<63 && len(b) >= EntryHeaderSize && b[16] < 0x80 && TimestampAfter(7, b) < max(7, floor) {
			t.Fatalf("the timestamp falls to %d", TimestampAfter(7, b))
		}
	})
}
