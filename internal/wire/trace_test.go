package wire

import (
	"errors"
	"testing"

	"github.com/shardd/shardd/internal/test/golden"
)

func TestATraceContextIsARecordThatCannotBeProposed(t *testing.T) {
	c := TraceContext{TraceID: [16]byte{0xa1, 15: 0xaf}, SpanID: [8]byte{0xb1, 7: 0xbf}}
	b := c.Append(nil, 7)
	var g golden.File
	g.Add("trace context", b)
	g.Check(t, "trace.golden")

	var record Op
	if _, _, err := DecodeOp(b, &record); err != nil || len(b) != TraceContextSize {
		t.Fatalf("%d bytes: %v", len(b), err)
	}
	if got := DecodeTraceContext(&record); got == nil || *got != c {
		t.Errorf("decoded %v", got)
	}
	if err := record.Validate(); !errors.Is(err, ErrInvalid) {
		t.Errorf("Validate: %v", err)
	}
	if record.Value = record.Value[1:]; DecodeTraceContext(&record) != nil {
		t.Error("a short context was decoded")
	}
}
