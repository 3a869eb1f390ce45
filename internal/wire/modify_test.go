package wire

import (
	"testing"
	"time"
)

func TestExtendTTLsChangesOnlyTheTTLs(t *testing.T) {
	longest := uint64(MaxTTL.Milliseconds())
	ops := func(extra uint64) []byte {
		var steps []byte
		for _, s := range []Sub{
			{Code: OpCheckVersion, Arg: 7}, {Code: OpPutUntil, Arg: 7}, {Code: OpPutFor}, {Code: OpPutFor, Arg: 7 + extra},
			{Code: OpTouch, Arg: longest}, {Code: OpAdd, Arg: 9 + extra, Value: Number(1)},
		} {
			s.Key = []byte("k")
			steps = s.Append(steps)
		}
		put, batch := Op{Code: OpPut, Key: []byte("k"), Value: []byte("v")}, Op{Code: OpBatch, Key: []byte("k"), Value: steps}
		return batch.Append(batch.Append(put.Append(nil)))
	}
	got := ops(0)
	ExtendTTLs(got, time.Second)
	if want := ops(1001); string(got) != string(want) {
		t.Errorf("got %x, want %x", got, want)
	}
}
