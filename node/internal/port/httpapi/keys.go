package httpapi

import (
	"cmp"
	"net/http"
	"regexp"
	"strconv"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// key returns the rest of the path, with its percent escapes decoded and nothing else changed.
func (x *exchange) key() []byte {
	key := x.r.URL.Path[len(keyRoot):]
	if key == "" {
		x.params.reject("the key is empty: use /v1/kv/KEY for one key, or /v1/kv?prefix=PREFIX for a range")
	}
	return []byte(key)
}

// condition returns what a write requires of its key.
func (x *exchange) condition() condition {
	c, err := parseCondition(x.r.Header)
	x.params.err = cmp.Or(x.params.err, err)
	return c
}

func (x *exchange) setETag(version uint64) {
	x.w.Header()["ETag"] = []string{`"` + strconv.FormatUint(version, 10) + `"`} // Set would spell it Etag
}

func (x *exchange) get() error {
	req := &pb.GetRequest{Key: x.key(), Read: x.params.readOptions()}
	if x.params.err != nil {
		return x.params.err
	}
	row, err := call[*pb.GetResponse](x, pb.KVService_Get_FullMethodName, req)
	if err != nil {
		return err
	}
	h := x.w.Header()
	x.setETag(row.Version)
	if row.ExpiresUnixMs != 0 {
		h.Set("Shardd-Expires", formatTime(row.ExpiresUnixMs))
	}
	cond, _ := parseCondition(x.r.Header) // a malformed tag matches nothing
	if cond.match.given && !cond.match.match(row.Version) {
		return withStatus(http.StatusPreconditionFailed, notDone(codes.FailedPrecondition, "the key has version %d", row.Version))
	}
	if cond.noneMatch.match(row.Version) {
		x.extendDeadline()
		x.w.WriteHeader(http.StatusNotModified)
		return nil
	}
	h["Content-Type"], h["Content-Length"] = typeBytes, []string{strconv.Itoa(len(row.Value))}
	if x.r.Method == http.MethodHead {
		row.Value = nil
	}
	_ = x.write(row.Value) // it fails only if the client has gone
	return nil
}

func (x *exchange) put() error {
	key, cond, ttl, id := x.key(), x.condition(), x.params.ttl("ttl"), x.requestID()
	if x.params.err != nil {
		return x.params.err
	}
	value, err := x.readBody("the value", base.MaxValueSize)
	if err != nil {
		return err
	}
	var resp interface{ GetVersion() uint64 }
	if c, exact := cond.firstCheck(); ttl != 0 || c.present || !exact { // only a batch can express these
		resp, err = x.writeIf(cond, key, id, modifyStep(&pb.ModifyStep{Key: key, TtlMs: ttl, Operation: &pb.ModifyStep_Put{Put: value}}))
	} else {
		resp, err = call[*pb.PutResponse](x, pb.KVService_Put_FullMethodName,
			&pb.PutRequest{Key: key, Value: value, IfVersion: c.version, RequestId: id})
	}
	if err != nil {
		return keyError(err, cond)
	}
	x.setETag(resp.GetVersion())
	return x.sendVersion(resp.GetVersion())
}

func (x *exchange) delete() (err error) {
	key, cond, id := x.key(), x.condition(), x.requestID()
	if x.params.err != nil {
		return x.params.err
	}
	var resp interface{ GetVersion() uint64 }
	if c, exact := cond.firstCheck(); c.present || !exact {
		resp, err = x.writeIf(cond, key, id, deleteStep(key))
	} else {
		resp, err = call[*pb.DeleteResponse](x, pb.KVService_Delete_FullMethodName,
			&pb.DeleteRequest{Key: key, IfVersion: c.version, RequestId: id})
	}
	if err != nil {
		return keyError(err, cond)
	}
	return x.sendVersion(resp.GetVersion())
}

const modifyHint = "give ?add=N, ?max=N, ?min=N or ?touch=TTL, or store a value with PUT (curl -X PUT)"

// modify changes a counter, or the TTL of a key.
func (x *exchange) modify() error {
	p := &x.params
	key, cond, id, op := x.key(), x.condition(), x.requestID(), p.oneOf("add", "max", "min", "touch")
	step := &pb.ModifyStep{Key: key}
	switch op {
	case "":
		p.reject("POST to a key needs an operation: %s", modifyHint)
	case "touch":
		p.oneOf("touch", "ttl")
		step.TtlMs, step.Operation = p.ttl("touch"), &pb.ModifyStep_Touch{Touch: true}
	default:
		step = numberStep(op, key, p.integer(op), p.ttl("ttl"))
	}
	if p.err != nil {
		return p.err
	}
	resp, err := x.writeIf(cond, key, id, modifyStep(step))
	if op == "touch" && !cond.given() && status.Code(err) == codes.FailedPrecondition {
		return notDone(codes.NotFound, "no key %.64q", key)
	}
	if err != nil {
		return keyError(err, cond)
	}
	x.setETag(resp.Version)
	return x.sendBatch(resp, op != "touch" && !cond.given()) // a batch returns the number only for a step that is alone
}

var stepPrefix = regexp.MustCompile(`^step \d+( does not hold)?: `)

// keyError returns the error of a write to one key. Its caller has sent no batch, so the message names no step.
func keyError(err error, cond condition) error {
	s := status.Convert(err).Proto()
	s.Message = stepPrefix.ReplaceAllString(s.Message, "")
	if err = status.ErrorProto(s); cond.given() && status.Code(err) == codes.FailedPrecondition {
		return withStatus(http.StatusPreconditionFailed, err)
	}
	return err
}

func (x *exchange) sendVersion(version uint64) error {
	return x.sendBatch(&pb.BatchResponse{Version: version}, false)
}

func (x *exchange) sendBatch(resp *pb.BatchResponse, withNumber bool) error {
	out := x.beginJSON()
	out.version(resp.Version)
	if withNumber {
		out.word("number", strconv.FormatInt(resp.Number, 10))
	}
	if len(resp.StampedKeys) > 0 {
		out.name("stamped")
		opening := "["
		for _, key := range resp.StampedKeys {
			out.raw(opening)
			out.beginObject()
			out.bytes("key", key)
			out.endObject()
			opening = ","
		}
		out.raw("]")
	}
	out.endResponse()
	return nil
}
