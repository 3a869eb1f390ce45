package httpapi

import (
	"cmp"
	"math"
	"strconv"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// count responds only once it has the whole range, because a script would take a part for the total.
func (x *exchange) count() error {
	p := &x.params
	req := &pb.CountRequest{Read: cmp.Or(p.readOptions(), &pb.ReadOptions{})}
	if req.Start, req.End = p.keyRange(); p.err != nil {
		return p.err
	}
	var rows, size uint64
	for more := true; more; {
		resp, err := call[*pb.CountResponse](x, pb.KVService_Count_FullMethodName, req)
		if err != nil {
			return err
		}
		rows, size = rows+resp.Rows, size+resp.Bytes
		req.Start, req.Read.StateToken, more = resp.Next, resp.StateToken, len(resp.Next) > 0
	}
	out := x.beginJSON()
	out.number("rows", rows)
	out.number("bytes", size)
	out.endResponse()
	return nil
}

func (x *exchange) estimate() error {
	p := &x.params
	req := &pb.EstimateRequest{}
	req.Start, req.End = p.keyRange()
	if p.has("parts") {
		parts := p.integer("parts")
		if parts < 1 {
			p.reject("parts is %d, but must be at least 1", parts)
		}
		req.Parts = uint32(min(parts, math.MaxUint32)) // the service knows the upper limit
	}
	if p.err != nil {
		return p.err
	}
	resp, err := call[*pb.EstimateResponse](x, pb.KVService_Estimate_FullMethodName, req)
	if err != nil {
		return err
	}
	out := x.beginJSON()
	out.number("bytes", resp.Bytes)
	out.name("keys")
	out.raw("[")
	for i, key := range resp.Keys {
		if i > 0 {
			out.raw(",")
		}
		out.beginObject()
		out.bytes("key", key)
		out.endObject()
	}
	out.raw("]")
	out.endResponse()
	return nil
}

func (e *encoder) number(name string, n uint64) {
	e.name(name)
	e.raw(strconv.FormatUint(n, 10))
}
