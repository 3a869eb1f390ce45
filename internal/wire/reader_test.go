package wire

import (
	"encoding/binary"
	"errors"
	"math"
	"testing"

	"github.com/shardd/shardd/internal/base"
)

func TestAReaderFailsOnEveryTruncation(t *testing.T) {
	record := binary.AppendVarint([]byte("\x01\x02\x03abc"), math.MinInt64)
	read := func(b []byte) (ok bool, err error) {
		r := Reader{Rest: b}
		fixed, text, number := r.Fixed(2), r.Bytes(), r.Varint()
		return fixed == 0x102 && string(text) == "abc" && number == math.MinInt64 && len(r.Rest) == 0, r.Err
	}
	allocs := testing.AllocsPerRun(10, func() {
		if ok, err := read(record); !ok || err != nil {
			t.Errorf("the whole record is misread: %v", err)
		}
	})
	if allocs > 0 {
		t.Errorf("%g allocations", allocs)
	}
	for n := range record {
		if _, err := read(record[:n]); !errors.Is(err, base.ErrCorrupt) {
			t.Errorf("the first %d bytes: %v", n, err)
		}
	}
	if r := (Reader{Rest: binary.AppendUvarint(nil, math.MaxUint64)}); r.Bytes() != nil || r.Err == nil {
		t.Error("a length that overflows an int is accepted")
	}
}
