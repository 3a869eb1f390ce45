package wire

// TraceContext names a sampled span, as W3C Trace Context does.
//
// In a frame it is a record with the code OpTraceContext, placed before its operation. The record has the header of an operation
// with the same request id, no key, and the value trace id | span id. It gets no response. It is a separate record because the
// bytes of an operation enter the Raft log; Validate rejects it. It is sent only to nodes that have announced support for it.
type TraceContext struct {
	TraceID [16]byte
	SpanID  [8]byte
}

// TraceContextHeader is the header of a stream by which a node asks for trace contexts. A node that does not send it would refuse them.
const TraceContextHeader = "shardd-trace-context"

// TraceContextSize is the encoded size of a TraceContext, in bytes.
const TraceContextSize = HeaderSize + 16 + 8

// Append encodes the record for the operation with the request id req at the end of buf.
func (c *TraceContext) Append(buf []byte, req uint64) []byte {
	record := Op{Code: OpTraceContext, Req: req, Value: append(c.TraceID[:], c.SpanID[:]...)}
	return record.Append(buf)
}

// IsTraceContext reports whether the record at the front of b, which has a whole header, is a trace context.
func IsTraceContext(b []byte) bool { return OpCode(b[4]) == OpTraceContext }

// DecodeTraceContext returns the context in a decoded record, or nil if the record is not a well-formed one.
func DecodeTraceContext(record *Op) *TraceContext {
	if record.Code != OpTraceContext || len(record.Value) != TraceContextSize-HeaderSize {
		return nil
	}
	return &TraceContext{TraceID: [16]byte(record.Value), SpanID: [8]byte(record.Value[16:])}
}
