package wire

import (
	"testing"
)

func TestWritesWithRequestIDsNeedVersion4AndSayWhetherTheyRecordAValue(t *testing.T) {
	key, id := []byte{2, 'k'}, RequestID{}.Session()
	check := (&Sub{Code: OpCheckAbsent, Key: key}).Append(nil)
	primary := Participant{Session: id, Spans: []Span{SpanOf(key)}, Steps: check}
	for name, c := range map[string]struct {
		op           Op
		recordsValue bool
	}{
		"delete":              {Op{Code: OpDelete, Flags: FlagSession, Session: id}, false},
		"batch":               {Op{Code: OpBatch, Flags: FlagSession, Session: id, Value: check}, false},
		"batch with a value":  {Op{Code: OpBatch, Flags: FlagSession | FlagReturnValue, Session: id, Value: check}, true},
		"prepare":             {Op{Code: OpPrepare, Flags: FlagReturnValue, Value: primary.Encode()}, false},
		"settle":              {Op{Code: OpSettle, Flags: FlagSession, Session: id, Value: Failure{}.Encode()}, false},
		"settle with a value": {Op{Code: OpSettle, Flags: FlagSession, Session: id, Value: Failure{Value: key}.Encode()}, true},
	} {
		c.op.Key = key
		if err := c.op.Validate(); err != nil || c.op.RecordsValue() != c.recordsValue {
			t.Errorf("%s records a value: %t; %v", name, c.op.RecordsValue(), err)
		}
	}
}
