package wire

import (
	"errors"
	"reflect"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestASummaryReplacesTheCodeOfItsScan(t *testing.T) {
	for _, op := range []Op{
		{Summary: OpCount, Due: 7},
		{Summary: OpCount, Due: 7, Past: ReadAt, At: 9, Issuer: 2, Owner: 5, Named: true},
		{Summary: OpCount, Flags: FlagStale, MaxAge: 3},
		{Summary: OpEstimate, Arg: ScanArg(4, 0), Owner: 5},
	} {
		op.Code, op.Key, op.Value = OpScan, base.UserKey([]byte("a")), base.UserKey([]byte("b"))
		b := op.Append(nil)
		if len(b) != op.Size() || OpCode(b[4]&^pastBit) != op.Summary {
			t.Errorf("%+v is encoded as %x", op, b)
		}
		b = op.AppendScanTag(b, 0)
		if op.Named {
			MarkNamed(b)
		}
		var got Op
		raw, _, err := DecodeOp(b, &got)
		got.TakeScanTag()
		got.TakeNamed(raw)
		if err := errors.Join(err, got.Validate()); err != nil || !reflect.DeepEqual(got, op) {
			t.Errorf("got %+v, want %+v: %v", got, op, err)
		}
	}
}

func TestInvalidSummariesAreRefused(t *testing.T) {
	for name, op := range map[string]Op{
		"a count in reverse":           {Summary: OpCount, Flags: FlagReverse},
		"a count that probes":          {Summary: OpCount, Past: PastProbe},
		"an estimate of the past":      {Summary: OpEstimate, Past: ReadAt, At: 1},
		"an estimate across keyspaces": {Summary: OpEstimate, Key: base.UserStart()},
	} {
		op.Code, op.Value = OpScan, base.UserEnd()
		if op.Key == nil {
			op.Key = base.UserKey([]byte("a"))
		}
		if err := op.Validate(); !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: got %v", name, err)
		}
	}
	short := (&Op{Code: OpCount, Key: base.UserStart(), Value: base.UserEnd()}).Append(nil)
	if _, _, err := DecodeOp(short, new(Op)); !errors.Is(err, ErrInvalid) {
		t.Errorf("a count without its time: got %v", err)
	}
}
